//! Decodes the requests to `/v1/tribune/takeover` that are for a leader. Pure: the parent module sends them.

use axum::extract::Request;
use http::{Method, StatusCode};
use tribune_api::QueryParameters;
use tribune_api::takeover::{TakeoverAction, TakeoverBarrier, TakeoverPlan};
use tribune_core::DatacenterName;

use crate::messages::OperatorCall;
use crate::operator::requester_of;

/// Returns the datacenter that a request names, and its call. `path` is what follows the common prefix.
pub(super) fn parse_operator_request(
    path: &str,
    request: &Request,
) -> Result<(Option<DatacenterName>, OperatorCall), (StatusCode, String)> {
    let bad_request = |reason: String| (StatusCode::BAD_REQUEST, reason);
    let query = QueryParameters::parse(request.uri().query().unwrap_or_default());
    let query = query.map_err(|error| bad_request(error.message))?;
    let datacenter = query.get_non_empty("dc").map(|name| DatacenterName::new(name.to_lowercase())).transpose();
    let datacenter = datacenter.map_err(|error| bad_request(format!("dc: {error}")))?;

    let action = TakeoverAction::ALL.into_iter().find(|action| path.strip_prefix('/') == Some(action.as_str()));
    let job = path.strip_prefix("/jobs/").map(str::to_owned);
    let call = match (request.method().clone(), action, job) {
        (Method::GET, ..) if path == "/site" => OperatorCall::Describe,
        (Method::GET, _, Some(id)) => OperatorCall::ReadJob { id },
        (Method::DELETE, _, Some(id)) => OperatorCall::CancelJob { id },
        (Method::PUT, _, Some(id)) => {
            let barrier = TakeoverBarrier::ALL.into_iter().find(|it| query.get("release") == Some(it.as_str()));
            let barrier = barrier.ok_or_else(|| bad_request("release must be prepared or announced".to_owned()))?;
            OperatorCall::ReleaseJob { id, barrier }
        }
        (Method::PUT, Some(action), _) => {
            let accepted = query.get_all("accept").map(str::parse).collect::<Result<_, _>>().map_err(bad_request)?;
            let names = |parameter| query.get_all(parameter).map(str::to_owned).collect();
            let plan = TakeoverPlan { together: names("together"), covered: names("covered") };
            OperatorCall::Start { action, accepted, token: requester_of(request), plan }
        }
        _ => return Err((StatusCode::NOT_FOUND, "no such takeover endpoint".to_owned())),
    };
    Ok((datacenter, call))
}
