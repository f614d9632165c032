//! The matches of a search in all datacenters: the page that lists them, or the page of the only one.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Html, html};
use tribune_api::summary::{InstanceSummary, NodeSummary, SearchBody, ServiceSummary};

use super::LINES_MAX;
use crate::api::{ApiFailure, DecodedResponse};
use crate::components::{Condition, StatusCounts, panel};
use crate::health::host_and_port;
use crate::page_request::PageRequest;
use crate::permissions::HiddenEntries;
use crate::service::instance_link_in;
use crate::services::link_to_match;

/// The results by datacenter, the page's own first.
pub(super) struct SearchResults<'a> {
    pub(super) search_term: &'a str,
    pub(super) found: Vec<(&'a str, DatacenterMatches)>,
    pub(super) failed: Vec<(&'a str, ApiFailure)>,
}

/// What a search has found in one datacenter.
pub(super) struct DatacenterMatches {
    pub(super) response: DecodedResponse<SearchBody>,
    /// Why only the names of services were searched.
    pub(super) limitation: Option<ApiFailure>,
}

impl SearchResults<'_> {
    /// Returns the results of one kind from all datacenters.
    fn all<T>(&self, kind: fn(&SearchBody) -> &Vec<T>) -> Vec<(&str, &T)> {
        let mut all = Vec::new();
        for (datacenter, matches) in &self.found {
            all.extend(kind(&matches.response.value).iter().map(|it| (*datacenter, it)));
        }
        all
    }

    /// Returns the page of the only match. A service counts once, because its page lists its datacenters.
    pub(super) fn only_link(&self, request: &PageRequest) -> Option<String> {
        if self.search_term.is_empty() || !self.failed.is_empty() {
            return None;
        }
        let services = self.all(|it| &it.services);
        let instances = self.all(|it| &it.instances);
        let keys = self.all(|it| &it.keys);
        let mut nodes = self.all(|it| &it.nodes);
        // An address with a port also finds the node, but means the instance.
        if instances.iter().any(|(_, it)| self.is_exactly(&host_and_port(&it.address, it.port))) {
            nodes.clear();
        }

        let names: BTreeSet<_> = services.iter().map(|(_, service)| &service.name).collect();
        if names.len() + nodes.len() + instances.len() + keys.len() != 1 {
            return None;
        }
        if let Some((datacenter, service)) = services.first() {
            return Some(link_to_match(request, datacenter, service, self.search_term));
        }
        if let Some((datacenter, node)) = nodes.first() {
            return Some(request.link_in(datacenter, &["nodes", &node.node]));
        }
        if let Some((datacenter, it)) = instances.first() {
            return Some(instance_link_in(request, datacenter, &it.service, &it.node, &it.service_id));
        }
        keys.first().map(|(datacenter, key)| request.link_below_in(datacenter, "kv", key))
    }

    fn is_exactly(&self, text: &str) -> bool {
        text.eq_ignore_ascii_case(self.search_term)
    }

    pub(super) fn render(&self, request: &PageRequest, hidden: HiddenEntries) -> Html {
        let mut services: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (datacenter, service) in self.all(|it| &it.services) {
            services.entry(&service.name).or_default().push((datacenter, service));
        }
        let mut services: Vec<_> = services.into_values().collect();
        let mut nodes = self.all(|it| &it.nodes);
        let mut instances = self.all(|it| &it.instances);
        let keys = self.all(|it| &it.keys);

        // The partial matches of one datacenter must not push the exact match of another off the page.
        services.sort_by_key(|locations| !locations.iter().any(|(_, it)| self.is_exact_service(it)));
        nodes.sort_by_key(|(_, it)| !self.is_exactly(&it.node) && !self.is_exactly(&it.address));
        instances.sort_by_key(|(_, it)| !self.is_exact_instance(it));

        html! {
            div.heading { h1 { "Results for “" (self.search_term) "”" } }
            (self.gaps())
            (hidden.catalog_notice("matches"))
            (section("Services", &["Service", "Datacenters"], &services, |locations| self.service_line(request, locations)))
            (section("Nodes", &["Node", "Datacenter", "Address"], &nodes, |(datacenter, it)| node_line(request, datacenter, it)))
            (section("Instances", &["Instance", "Datacenter", "Address", "Node"], &instances, |(datacenter, it)| {
                instance_line(request, datacenter, it)
            }))
            (section("Keys", &["Key", "Datacenter"], &keys, |(datacenter, key)| html! {
                td { a.row-link href=(request.link_below_in(datacenter, "kv", key)) { (key) } } td.fill { (datacenter) }
            }))
            @if services.len() + nodes.len() + instances.len() + keys.len() == 0 {
                section.empty { h2 { "No results" } p.muted { "No name, ID, tag, address or port that your token can read matches." } }
            }
        }
    }

    fn is_exact_service(&self, service: &ServiceSummary) -> bool {
        self.is_exactly(&service.name) || service.tags.iter().any(|tag| self.is_exactly(tag))
    }

    fn is_exact_instance(&self, instance: &InstanceSummary) -> bool {
        let InstanceSummary { service_id, address, port, .. } = instance;
        let endpoint = host_and_port(address, *port);
        [service_id, address, &endpoint, &port.to_string(), &format!(":{port}")].iter().any(|it| self.is_exactly(it))
    }

    /// Names the datacenters that were searched in part or not at all.
    fn gaps(&self) -> Html {
        html! {
            @for (datacenter, failure) in &self.failed {
                p.notice.warn { (Condition::Warning.sign()) strong { (datacenter) " was not searched: " } (failure.text) }
            }
            @for (datacenter, matches) in &self.found {
                @if let Some(reason) = &matches.limitation {
                    p.notice { strong { (datacenter) " was searched only by service name: " } (reason.text) }
                }
            }
        }
    }

    fn service_line(&self, request: &PageRequest, locations: &[(&str, &ServiceSummary)]) -> Html {
        let link = |datacenter, service| link_to_match(request, datacenter, service, self.search_term);
        html! {
            td { @if let Some((datacenter, service)) = locations.first() { a.row-link href=(link(datacenter, service)) { (service.name) } } }
            td.fill { span.tags { @for (datacenter, service) in locations {
                a.tag href=(link(datacenter, service)) {
                    @if service.instances() == 0 { (Condition::optional_sign(None)) (datacenter) } @else {
                        (StatusCounts::of(service).condition().sign()) (datacenter) " " (service.passing) "/" (service.instances())
                    }
                }
            } } }
        }
    }
}

/// Renders the first results of one kind.
fn section<T>(title: &str, columns: &[&str], found: &[T], cells: impl Fn(&T) -> Html) -> Html {
    let table = html! {
        table.list.stacked.results {
            thead { tr { @for column in columns { th { (column) } } } }
            tbody { @for it in found.iter().take(LINES_MAX) { tr { (cells(it)) } } }
        }
        @if found.len() > LINES_MAX { p.note { "There are more. Refine the search to see them." } }
    };
    html! { @if !found.is_empty() { (panel(title, html! {}, table)) } }
}

fn node_line(request: &PageRequest, datacenter: &str, node: &NodeSummary) -> Html {
    html! {
        td.name { (Condition::of_status(&node.status).sign()) a.row-link href=(request.link_in(datacenter, &["nodes", &node.node])) { (node.node) } }
        td { (datacenter) }
        td.fill { code { (node.address) } }
    }
}

fn instance_line(request: &PageRequest, datacenter: &str, instance: &InstanceSummary) -> Html {
    let link = instance_link_in(request, datacenter, &instance.service, &instance.node, &instance.service_id);
    html! {
        td.name { (Condition::of_status(&instance.status).sign()) a.row-link href=(link) { (instance.service_id) } }
        td { (datacenter) }
        td.one-piece { code { (host_and_port(&instance.address, instance.port)) } }
        td.fill { a href=(request.link_in(datacenter, &["nodes", &instance.node])) { (instance.node) } }
    }
}
