//! The datacenters that serve the services that are down in the page's datacenter.
//!
//! As for an alert, a service is looked up as its clients do: in the sameness group of plain DNS names, and through the
//! prepared queries that fail over. The requests have the reader's token, and do not count as those of a client.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use maud::{Html, html};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tribune_api::health::HealthEntry;
use tribune_api::prepared_query::{PreparedQueryJson, QueryFailoverJson};

use crate::api::{ApiFailure, ApiTarget, CURRENT_AGE_MAX, DecodedResponse};
use crate::components::Condition;
use crate::federation::FederationState;
use crate::health::HealthEntryExt;
use crate::page_request::PageRequest;

/// The time that the page waits for one request, which may take a round trip to another datacenter.
const LOOKUP_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of prepared queries that are tried for one service.
const QUERIES_MAX: usize = 3;

/// The failovers of some services, by name.
#[derive(Debug, Default)]
pub(super) struct ServiceFailovers(BTreeMap<String, ServiceFailover>);

/// Where the clients of a service are sent instead.
#[derive(Debug)]
pub(super) struct ServiceFailover {
    pub(super) datacenter: String,
    /// Whether that datacenter has not confirmed its instances, so that they may have failed too.
    pub(super) is_cached: bool,
    /// Whether only the clients of a prepared query are.
    pub(super) is_by_query: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct FailoverGroup {
    name: String,
    default_for_failover: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExecutedQuery {
    service: String,
    nodes: Vec<HealthEntry>,
}

/// The ways in which the services of a datacenter can fail over.
struct FailoverRoutes<'a> {
    request: &'a PageRequest,
    federation: &'a FederationState,
    group: Option<String>,
    queries: Vec<PreparedQueryJson>,
}

impl ServiceFailovers {
    /// Omits a service whose lookups fail, so that the page says no more than that it is down.
    pub(super) async fn load(request: &PageRequest, federation: &FederationState, services: &[&str]) -> Self {
        if services.is_empty() || !federation.is_federated() {
            return Self::default();
        }
        let routes = FailoverRoutes::load(request, federation).await;
        let found = join_all(services.iter().map(|service| routes.find(service))).await;
        Self(services.iter().zip(found).filter_map(|(name, found)| Some(((*name).to_owned(), found?))).collect())
    }

    pub(super) fn of(&self, service: &str) -> Option<&ServiceFailover> {
        self.0.get(service)
    }
}

impl ServiceFailover {
    /// Renders what follows "served" in a sentence about `service`.
    pub(super) fn render(&self, request: &PageRequest, service: &str) -> Html {
        html! {
            "from " a href=(request.link_in(&self.datacenter, &["services", service])) { (self.datacenter) }
            @if self.is_by_query { " through a prepared query" }
            @if self.is_cached { ", whose instances are cached and may be down too" }
        }
    }
}

impl<'a> FailoverRoutes<'a> {
    async fn load(request: &'a PageRequest, federation: &'a FederationState) -> Self {
        let (groups, queries) = tokio::join!(
            read::<Vec<FailoverGroup>>(request, ApiTarget::new("/v1/config/sameness-group")),
            read::<Vec<PreparedQueryJson>>(request, ApiTarget::new("/v1/query")),
        );
        let groups = groups.map(|response| response.value).unwrap_or_default();
        let group = groups.into_iter().find(|group| group.default_for_failover).map(|group| group.name);
        let mut queries = queries.map(|response| response.value).unwrap_or_default();
        queries
            .retain(|it| it.service.failover != QueryFailoverJson::default() || !it.service.sameness_group.is_empty());
        Self { request, federation, group, queries }
    }

    async fn find(&self, service: &str) -> Option<ServiceFailover> {
        if let Some(failover) = self.search_group(service).await {
            return Some(failover);
        }
        for name in self.queries_for(service) {
            let path = ApiTarget::new("/v1/query").segment(name).segment("execute").parameter("limit", "1");
            let Ok(response) = read::<ExecutedQuery>(self.request, path).await else { continue };
            // A template can map the name to any service.
            if response.value.service.eq_ignore_ascii_case(service)
                && let Some(failover) = self.to_failover(response.map(|result| result.nodes))
            {
                return Some(ServiceFailover { is_by_query: true, ..failover });
            }
        }
        None
    }

    async fn search_group(&self, service: &str) -> Option<ServiceFailover> {
        let request = self.request;
        let mut path =
            ApiTarget::new("/v1/health/service").segment(service).parameter("sameness-group", self.group.as_ref()?);
        if request.site.config.dns_only_passing && !request.api.is_remote {
            path = path.parameter("passing", "");
        }
        self.to_failover(read(request, path).await.ok()?)
    }

    /// Returns the names under which prepared queries may look the service up.
    fn queries_for<'s>(&'s self, service: &'s str) -> Vec<&'s str> {
        let mut names = Vec::new();
        for query in &self.queries {
            if query.template.kind.is_empty() && query.service.service.eq_ignore_ascii_case(service) {
                names.push(query.id.as_str());
            }
        }
        if self.queries.iter().any(|query| !query.template.kind.is_empty()) {
            names.insert(0, service);
        }
        names.truncate(QUERIES_MAX);
        names
    }

    fn to_failover(&self, response: DecodedResponse<Vec<HealthEntry>>) -> Option<ServiceFailover> {
        let is_usable = |it: &&HealthEntry| matches!(it.condition(), Condition::Passing | Condition::Warning);
        let datacenter = response.value.iter().find(is_usable)?.node.datacenter.clone();
        if datacenter == self.request.api.datacenter {
            return None;
        }
        // This agent knows only the links of its own datacenter.
        let is_cut_off =
            !self.request.api.is_remote && self.federation.datacenter(&datacenter).is_some_and(|it| it.is_cut_off());
        let is_cached = is_cut_off || response.age > Some(CURRENT_AGE_MAX);
        Some(ServiceFailover { datacenter, is_cached, is_by_query: false })
    }
}

async fn read<T: DeserializeOwned>(request: &PageRequest, path: ApiTarget) -> Result<DecodedResponse<T>, ApiFailure> {
    let api = &request.api;
    // Only another datacenter itself knows where it fails over to, and a stale read would go to its local copy.
    if api.is_remote {
        api.within(LOOKUP_WAIT, api.get_current(path)).await
    } else {
        api.within(LOOKUP_WAIT, api.get(path)).await
    }
}
