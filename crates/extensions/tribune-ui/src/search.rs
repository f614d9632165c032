//! Search for services, nodes, instances and keys. In other datacenters than the page's and the agent's, it covers only
//! the names of services, which the local servers have a copy of.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::response::Response;
use futures::future::join_all;
use http::StatusCode;
use maud::{Markup, html};
use tribune_api::federation::DatacenterBody;
use tribune_api::summary::{InstanceSummary, NodeSummary, SearchBody, ServiceSummary};

use crate::api::{ApiFailure, ApiSession, ApiTarget, CURRENT_AGE_MAX};
use crate::components::{Condition, StatusCounts, panel};
use crate::federation::{FederationState, two_round_trips};
use crate::health::host_and_port;
use crate::layout::{Content, Tab};
use crate::page_request::{PageRequest, see_other};

/// Maximum number of results shown per kind.
const LINES_MAX: usize = 20;
/// The time that another datacenter has to search, in addition to two round trips, and the limit of that sum.
const SEARCH_TIME: Duration = Duration::from_millis(300);
const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);

/// The results by datacenter, the page's own first.
struct SearchResults<'a> {
    found: Vec<(&'a str, SearchBody)>,
    failed: Vec<(&'a str, ApiFailure)>,
}

/// Redirects to the only match if every datacenter was searched, or lists all matches.
pub(crate) async fn show(request: PageRequest) -> Response {
    let search_term = request.query.get("q").unwrap_or_default().trim();
    let federation = FederationState::load(&request).await;
    let mut members: Vec<_> = federation.members().collect();
    members.sort_by_key(|member| member.name != request.api.datacenter);

    let mut results = SearchResults { found: Vec::new(), failed: Vec::new() };
    for (member, result) in
        members.iter().zip(join_all(members.iter().map(|it| search(&request, it, search_term))).await)
    {
        match result {
            Ok(body) => results.found.push((&member.name, body)),
            Err(failure) => results.failed.push((&member.name, failure)),
        }
    }

    match results.only_link(&request).filter(|_| !search_term.is_empty() && results.failed.is_empty()) {
        Some(link) => see_other(&link),
        None => request.respond(Ok(Content::new(Tab::None, "Search", results.render(&request, search_term)))).await,
    }
}

async fn search(
    request: &PageRequest,
    datacenter: &DatacenterBody,
    search_term: &str,
) -> Result<SearchBody, ApiFailure> {
    if datacenter.is_cut_off() {
        return Err(ApiFailure::new(StatusCode::SERVICE_UNAVAILABLE, format!("it is {}", datacenter.state)));
    }

    let api = request.api_in(&datacenter.name);
    let limit = (LINES_MAX + 1).to_string();
    let fetch = async {
        if api.is_remote && api.datacenter != request.api.datacenter {
            return search_local_copy(&api, search_term).await;
        }
        let path = ApiTarget::new("/v1/tribune/search").parameter("matching", search_term).parameter("limit", &limit);
        api.get_current::<SearchBody>(path).await.map(|response| response.value)
    };
    let limit = SEARCH_TIME.saturating_add(two_round_trips(datacenter)).min(SEARCH_TIME_MAX);
    if api.is_remote { api.within(limit, fetch).await } else { fetch.await }
}

async fn search_local_copy(api: &ApiSession, search_term: &str) -> Result<SearchBody, ApiFailure> {
    let response =
        api.get::<Vec<ServiceSummary>>(ApiTarget::new("/v1/tribune/services").parameter("brief", "")).await?;
    if response.age > Some(CURRENT_AGE_MAX) {
        return Err(ApiFailure::new(StatusCode::SERVICE_UNAVAILABLE, "the copy of its services is outdated"));
    }
    let search_term = search_term.to_lowercase();
    let matching = response.value.into_iter().filter(|service| service.name.to_lowercase().contains(&search_term));
    Ok(SearchBody { services: matching.take(LINES_MAX + 1).collect(), ..SearchBody::default() })
}

impl SearchResults<'_> {
    /// Returns the results of one kind from all datacenters.
    fn all<T>(&self, kind: fn(&SearchBody) -> &Vec<T>) -> Vec<(&str, &T)> {
        self.found.iter().flat_map(|(datacenter, body)| kind(body).iter().map(|it| (*datacenter, it))).collect()
    }

    /// Returns the page of the only match. A service counts once, because its page lists its datacenters. Instances have
    /// no page of their own.
    fn only_link(&self, request: &PageRequest) -> Option<String> {
        let services = self.all(|it| &it.services);
        let nodes = self.all(|it| &it.nodes);
        let keys = self.all(|it| &it.keys);
        let names: BTreeSet<_> = services.iter().map(|(_, service)| &service.name).collect();
        if names.len() + nodes.len() + keys.len() != 1 || !self.all(|it| &it.instances).is_empty() {
            return None;
        }
        let service = services.first().map(|(datacenter, it)| request.link_in(datacenter, &["services", &it.name]));
        let node = nodes.first().map(|(datacenter, it)| request.link_in(datacenter, &["nodes", &it.node]));
        service.or(node).or_else(|| keys.first().map(|(datacenter, key)| request.link_below_in(datacenter, "kv", key)))
    }

    fn render(&self, request: &PageRequest, search_term: &str) -> Markup {
        let mut services: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (datacenter, service) in self.all(|it| &it.services) {
            services.entry(&service.name).or_default().push((datacenter, service));
        }

        let services: Vec<_> = services.into_values().collect();
        let nodes = self.all(|it| &it.nodes);
        let instances = self.all(|it| &it.instances);
        let keys = self.all(|it| &it.keys);

        html! {
            div.heading { h1 { "Results for “" (search_term) "”" } }
            @for (datacenter, failure) in &self.failed {
                p.notice.warn { (Condition::Warning.sign()) strong { (datacenter) " was not searched: " } (failure.text) }
            }
            @if self.found.len() + self.failed.len() > 1 {
                p.muted { "Remote datacenters are searched only by service name. Switch to one to search its nodes and instances too." }
            }
            (section("Services", &["Service", "Datacenters"], &services, |locations| service_line(request, locations)))
            (section("Nodes", &["Node", "Datacenter", "Address"], &nodes, |(datacenter, it)| node_line(request, datacenter, it)))
            (section("Instances", &["Instance", "Datacenter", "Address", "Node"], &instances, |(datacenter, it)| {
                instance_line(request, datacenter, it)
            }))
            (section("Keys", &["Key", "Datacenter"], &keys, |(datacenter, key)| html! {
                td { a.row-link href=(request.link_below_in(datacenter, "kv", key)) { (key) } } td.fill { (datacenter) }
            }))
            @if services.len() + nodes.len() + instances.len() + keys.len() == 0 {
                section.empty { h2 { "No results" } p.muted { "No name, tag or address that your token can read matches." } }
            }
        }
    }
}

/// Renders the first results of one kind.
fn section<T>(title: &str, columns: &[&str], found: &[T], cells: impl Fn(&T) -> Markup) -> Markup {
    let table = html! {
        table.list.stacked.results {
            thead { tr { @for column in columns { th { (column) } } } }
            tbody { @for it in found.iter().take(LINES_MAX) { tr { (cells(it)) } } }
        }
        @if found.len() > LINES_MAX { p.note { "There are more. Refine the search to see them." } }
    };
    html! { @if !found.is_empty() { (panel(title, html! {}, table)) } }
}

fn service_line(request: &PageRequest, locations: &[(&str, &ServiceSummary)]) -> Markup {
    let link =
        |(datacenter, service): &(&str, &ServiceSummary)| request.link_in(datacenter, &["services", &service.name]);
    html! {
        td { @if let Some(first) = locations.first() { a.row-link href=(link(first)) { (first.1.name) } } }
        td.fill { span.tags { @for location @ (datacenter, service) in locations {
            a.tag href=(link(location)) {
                @if service.instances() == 0 { (Condition::optional_sign(None)) (datacenter) } @else {
                    (StatusCounts::of(service).condition().sign()) (datacenter) " " (service.passing) "/" (service.instances())
                }
            }
        } } }
    }
}

fn node_line(request: &PageRequest, datacenter: &str, node: &NodeSummary) -> Markup {
    html! {
        td.name { (Condition::of_status(&node.status).sign()) a.row-link href=(request.link_in(datacenter, &["nodes", &node.node])) { (node.node) } }
        td { (datacenter) }
        td.fill { code { (node.address) } }
    }
}

fn instance_line(request: &PageRequest, datacenter: &str, instance: &InstanceSummary) -> Markup {
    html! {
        td.name {
            (Condition::of_status(&instance.status).sign())
            a.row-link href=(request.link_in(datacenter, &["services", &instance.service])) { (instance.service_id) }
        }
        td { (datacenter) }
        td.one-piece { code { (host_and_port(&instance.address, instance.port)) } }
        td.fill { a href=(request.link_in(datacenter, &["nodes", &instance.node])) { (instance.node) } }
    }
}
