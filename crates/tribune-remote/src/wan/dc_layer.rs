//! Routing by datacenter. Requests with no `?dc` or the local one pass through unchanged; all others are forwarded.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::IntoResponse;
use http::{Method, Response, StatusCode, request};
use tribune_api::query_parameters::{decode_path_segment, may_name};
use tribune_api::{Layout, QueryParameters};
use tribune_core::acl::{Access, Resource, TokenSecret};
use tribune_core::{AuthorizeError, Authorizer, DatacenterName};

use crate::forward::error::ForwardError;
use crate::forward::request::request_token;
use crate::forward::response_body::RemoteBody;
use crate::forward::target::ApiPath;
use crate::wan::forwarder::Forwarder;
use crate::wan::service_summary::ServiceSummaries;

/// Endpoints that ignore `?dc`: agent state, received events, and datacenter lists.
const LOCAL_PREFIXES: [&str; 4] =
    ["/v1/agent/", "/v1/event/list", "/v1/catalog/datacenters", "/v1/coordinate/datacenters"];
/// Path prefix of the endpoint that lists the datacenters where a service is healthy.
const SUMMARY_PREFIX: &str = "/v1/tribune/services/";
/// Path suffix of that endpoint.
const SUMMARY_SUFFIX: &str = "/datacenters";

/// A layer in front of a node's single-datacenter routes.
pub struct DcLayer {
    own: DatacenterName,
    forwarder: Option<Forwarder>,
    summaries: Option<ServiceSummaries>,
    authorizer: Arc<dyn Authorizer>,
}

impl DcLayer {
    /// Creates a layer for a node in datacenter `own`. Without a forwarder, all other datacenters are unknown. With
    /// summaries, it serves `GET /v1/tribune/services/<name>/datacenters`, which shows authorized callers where a
    /// service is healthy.
    pub fn new(
        own: DatacenterName,
        forwarder: Option<Forwarder>,
        summaries: Option<ServiceSummaries>,
        authorizer: Arc<dyn Authorizer>,
    ) -> Self {
        Self { own, forwarder, summaries, authorizer }
    }

    /// Returns whether a request concerns other datacenters and must go to [`DcLayer::answer`].
    pub fn is_remote(&self, request: &Request) -> bool {
        let is_summary = self.summaries.is_some() && summarized_service(request).is_some();
        is_summary || remote_datacenter(&self.own, request.uri()).is_some()
    }

    /// Handles a request that concerns other datacenters.
    pub async fn answer(&self, request: Request) -> axum::response::Response {
        if let Some(summaries) = &self.summaries
            && let Some(service) = summarized_service(&request)
        {
            let answered = Box::pin(self.answer_summary(summaries, &service, request.into_parts().0)).await;
            return answered.unwrap_or_else(|failure| failure.to_response()).into_response();
        }
        let named = remote_datacenter(&self.own, request.uri());
        match (named.and_then(|name| DatacenterName::new(name.to_lowercase()).ok()), &self.forwarder) {
            (Some(datacenter), Some(forwarder)) => forwarder.answer(&datacenter, request).await.into_response(),
            _ => ForwardError::UnknownDatacenter.to_response().into_response(),
        }
    }
}

impl DcLayer {
    /// Serves a service summary. Checks ACLs here, because no later layer does.
    async fn answer_summary(
        &self,
        summaries: &ServiceSummaries,
        service: &str,
        request: request::Parts,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let query = QueryParameters::parse(request.uri.query().unwrap_or_default())?;
        let layout = if query.is_pretty() { Layout::Pretty } else { Layout::Compact };
        let forbidden = |text: String| ForwardError::refused(StatusCode::FORBIDDEN, text);
        let secret = request_token(&query, &request.headers);
        let caller = match self.authorizer.authorize(&secret.map_or(TokenSecret::ANONYMOUS, TokenSecret::new)).await {
            Ok(caller) => caller,
            Err(AuthorizeError::UnknownToken) => return Err(forbidden(AuthorizeError::UnknownToken.to_string())),
            Err(AuthorizeError::Call(error)) => {
                return Err(ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, error.reason()));
            }
        };
        let required = caller.require(Resource::Service, service, Access::Read);
        required.map_err(|denied| forbidden(denied.to_string()))?;
        let default = self.authorizer.default_policy().unwrap_or_default();
        Ok(summaries.respond(service, &caller, default, layout))
    }
}

/// Returns the service named in a summary request.
fn summarized_service(request: &Request) -> Option<String> {
    let name = request.uri().path().strip_prefix(SUMMARY_PREFIX)?.strip_suffix(SUMMARY_SUFFIX)?;
    let is_one_name = request.method() == Method::GET && !name.is_empty() && !name.contains('/');
    is_one_name.then(|| decode_path_segment(name).ok()).flatten()
}

/// Returns the remote datacenter that an API request targets. A request with a malformed query stays local, where it is
/// rejected with the reason.
pub(crate) fn remote_datacenter(own: &DatacenterName, uri: &http::Uri) -> Option<String> {
    let raw = uri.query().filter(|raw| may_name(raw, "dc"))?;
    let path = ApiPath::new(uri.path())?;
    let path = path.routed();
    if LOCAL_PREFIXES.iter().any(|prefix| path.starts_with(prefix)) {
        return None;
    }
    let query = QueryParameters::parse(raw).ok()?;
    query.get_non_empty("dc").filter(|dc| !dc.eq_ignore_ascii_case(own.as_str())).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, to_bytes};
    use tribune_core::NoAccessControl;

    use super::*;

    async fn ask(uri: &str) -> (u16, String) {
        let layer = DcLayer::new(DatacenterName::new("dc1").unwrap(), None, None, Arc::new(NoAccessControl));
        let request = Request::get(uri).body(Body::empty()).unwrap();
        let response = match layer.is_remote(&request) {
            false => request.uri().to_string().into_response(),
            true => layer.answer(request).await,
        };
        let (head, body) = response.into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        (head.status.as_u16(), String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn own_requests_pass_untouched() {
        for uri in [
            "/v1/catalog/nodes",
            "/v1/catalog/nodes?dc=dc1&a=b",
            "/v1/catalog/nodes?dc=DC1",
            "/v1/catalog/nodes?dc=&stale",
            "/v1/catalog/nodes?dc=dc1&dc=dc2",
            "/v1/catalog/nodes?filter=dc",
            "/v1/catalog/nodes?dc=%zz",
            "/v1/agent/self?dc=dc2",
            "/v1/%61gent/self?dc=dc2",
            "/v1/event/list?dc=dc2",
            "/v1/catalog/datacenters?dc=dc2",
            "/rpc/propose?dc=dc2",
            "/gossip/packet?dc=dc2",
            "/?dc=dc2",
        ] {
            assert_eq!(ask(uri).await, (200, uri.to_owned()));
        }
    }

    #[tokio::test]
    async fn without_a_forwarder_there_is_no_path_elsewhere() {
        for uri in [
            "/v1/catalog/nodes?dc=dc2",
            "/v1/catalog/nodes?%64%63=x",
            "/v1/health/service/web?passing&dc=%64c2",
            "/v1/status/leader?dc=x",
            "/v1/event/fire/deploy?dc=dc2",
        ] {
            assert_eq!(ask(uri).await, (500, "No path to datacenter".to_owned()));
        }
    }
}
