//! Search for services, nodes, instances and keys in all datacenters. One that is not trusted, or that does not answer,
//! is searched only for the names of services, which the local servers have a copy of.

mod results;

use std::time::Duration;

use axum::response::Response;
use futures::future::join_all;
use http::StatusCode;
use tribune_api::federation::DatacenterBody;
use tribune_api::summary::{SearchBody, ServiceSummary};

use self::results::{DatacenterMatches, SearchResults};
use crate::api::{ApiFailure, ApiSession, ApiTarget, CURRENT_AGE_MAX, DecodedResponse};
use crate::federation::{FederationState, two_round_trips};
use crate::layout::{Content, Tab};
use crate::page_request::{PageRequest, see_other};
use crate::permissions::HiddenEntries;

/// Maximum number of results shown per kind.
const LINES_MAX: usize = 20;
/// The time that another datacenter has to search, in addition to two round trips, and the limit of that sum.
const SEARCH_TIME: Duration = Duration::from_secs(1);
const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);

/// Redirects to the only match if every datacenter was searched, or lists all matches.
pub(crate) async fn show(request: PageRequest) -> Response {
    let search_term = request.query.get("q").unwrap_or_default().trim();
    let federation = FederationState::load(&request).await;
    let mut members: Vec<_> = federation.members().collect();
    members.sort_by_key(|member| member.name != request.api.datacenter);

    let mut results = SearchResults { search_term, found: Vec::new(), failed: Vec::new() };
    let searches = join_all(members.iter().map(|member| search(&request, member, search_term))).await;
    for (member, result) in members.iter().zip(searches) {
        match result {
            Ok(matches) => results.found.push((&member.name, matches)),
            Err(failure) => results.failed.push((&member.name, failure)),
        }
    }
    if let Some(link) = results.only_link(&request) {
        return see_other(&link);
    }

    // The mark of a search follows the token's rules, whether or not anything that they hide would match.
    let is_filtered = results.found.iter().any(|(_, matches)| matches.response.is_filtered);
    let hidden = if is_filtered {
        HiddenEntries::Possible
    } else {
        HiddenEntries::find(&request, false, &["service", "node"]).await
    };
    request.respond(Ok(Content::new(Tab::None, "Search", results.render(&request, hidden)))).await
}

async fn search(
    request: &PageRequest,
    datacenter: &DatacenterBody,
    search_term: &str,
) -> Result<DatacenterMatches, ApiFailure> {
    if datacenter.is_cut_off() {
        return Err(ApiFailure::new(StatusCode::SERVICE_UNAVAILABLE, format!("it is {}", datacenter.state)));
    }
    let api = request.api_in(&datacenter.name);
    if !api.is_remote {
        return Ok(DatacenterMatches { response: search_everything(&api, search_term).await?, limitation: None });
    }

    let limit = SEARCH_TIME.saturating_add(two_round_trips(datacenter)).min(SEARCH_TIME_MAX);
    let everything = async {
        // What users type may be confidential, so it goes elsewhere only if they have opened that datacenter's page.
        let is_trusted = datacenter.trust.is_some() && datacenter.limited_trust().is_none();
        if !is_trusted && api.datacenter != request.api.datacenter {
            return Err(ApiFailure::new(
                StatusCode::FORBIDDEN,
                "it is not known to be trusted. Switch to it to search there",
            ));
        }
        api.within(limit, search_everything(&api, search_term)).await
    };
    // Both run at once, so that a datacenter that hangs delays the page only once.
    match tokio::join!(everything, api.within(limit, search_local_copy(&api, search_term))) {
        (Ok(response), _) => Ok(DatacenterMatches { response, limitation: None }),
        (Err(failure), names) => Ok(DatacenterMatches { response: names?, limitation: Some(failure) }),
    }
}

/// Lets a datacenter search its own state. Another one receives the token's rules, and not its secret.
async fn search_everything(api: &ApiSession, search_term: &str) -> Result<DecodedResponse<SearchBody>, ApiFailure> {
    let limit = (LINES_MAX + 1).to_string();
    let path = ApiTarget::new("/v1/tribune/search").parameter("matching", search_term).parameter("limit", &limit);
    api.get_current(path).await
}

async fn search_local_copy(api: &ApiSession, search_term: &str) -> Result<DecodedResponse<SearchBody>, ApiFailure> {
    let response =
        api.get::<Vec<ServiceSummary>>(ApiTarget::new("/v1/tribune/services").parameter("brief", "")).await?;
    if response.age > Some(CURRENT_AGE_MAX) {
        return Err(ApiFailure::new(StatusCode::SERVICE_UNAVAILABLE, "the copy of its services is outdated"));
    }
    let search_term = search_term.to_lowercase();
    Ok(response.map(|mut services| {
        services.retain(|service| service.name.to_lowercase().contains(&search_term));
        SearchBody { services, ..SearchBody::default() }
    }))
}
