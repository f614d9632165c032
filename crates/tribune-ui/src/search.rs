//! Global search across services, instances, nodes and keys.

use axum::response::Response;
use maud::{Markup, html};
use serde::Deserialize;
use tribune_api::summary::{NodeSummary, ServiceSummary};

use crate::api::ApiTarget;
use crate::components::Condition;
use crate::health::{InstanceEntry, ServiceEntry};
use crate::layout::{Content, Tab};
use crate::nodes::{self, NodeTroubles};
use crate::page_request::{PageRequest, see_other};
use crate::services;

/// Maximum number of results shown per kind.
const LINES_MAX: usize = 20;
/// Number of instances to request. It exceeds the number shown, because instances of matching services are omitted.
const INSTANCES_MAX: &str = "50";

/// Redirects to the only match, or lists all matches. Instances have no page of their own, so they are always listed.
pub(crate) async fn show(visit: PageRequest) -> Response {
    let wanted = visit.query.get("q").unwrap_or_default().trim().to_lowercase();
    let found = search(&visit, &wanted).await;
    if let [only] = &found.links()[..]
        && found.instances.is_empty()
        && !wanted.is_empty()
    {
        return see_other(&only.link(&visit));
    }
    let troubles = NodeTroubles::load(&visit.api).await;
    let page = page(&visit, &wanted, &found, &troubles);
    visit.respond(Ok(Content::new(Tab::None, "Search", page))).await
}

/// An instance whose ID or address matches the search.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct FoundInstance {
    service: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    node: String,
    address: String,
    port: u16,
    status: String,
}

impl FoundInstance {
    fn line(&self, visit: &PageRequest) -> Markup {
        let service = ServiceEntry { address: self.address.clone(), port: self.port, ..ServiceEntry::default() };
        let address = InstanceEntry { service, ..InstanceEntry::default() }.address();
        html! {
            tr data-key={ "instance " (self.node) " " (self.service_id) } {
                td.sign-column { (Condition::of_status(&self.status).sign()) }
                td { a.row-link href=(visit.link(&["services", &self.service])) { (self.service_id) } }
                td.one-piece { code { (address) } }
                td.fill { "on " a href=(visit.link(&["nodes", &self.node])) { (self.node) } }
            }
        }
    }
}

struct Found {
    services: Vec<ServiceSummary>,
    instances: Vec<FoundInstance>,
    nodes: Vec<NodeSummary>,
    keys: Vec<String>,
}

enum FoundLink<'a> {
    Service(&'a str),
    Node(&'a str),
    Key(&'a str),
}

impl FoundLink<'_> {
    fn link(&self, visit: &PageRequest) -> String {
        match self {
            Self::Service(name) => visit.link(&["services", name]),
            Self::Node(name) => visit.link(&["nodes", name]),
            Self::Key(name) => visit.link_below("kv", name),
        }
    }
}

impl Found {
    fn links(&self) -> Vec<FoundLink<'_>> {
        let services = self.services.iter().map(|service| FoundLink::Service(&service.name));
        let nodes = self.nodes.iter().map(|node| FoundLink::Node(&node.node));
        services.chain(nodes).chain(self.keys.iter().map(|key| FoundLink::Key(key))).take(2).collect()
    }
}

async fn search(visit: &PageRequest, wanted: &str) -> Found {
    let by_address =
        ApiTarget::new("/v1/tribune/instances").parameter("matching", wanted).parameter("limit", INSTANCES_MAX);
    let (mut services, mut instances, mut nodes, mut keys) = tokio::join!(
        visit.api.get_or_default::<Vec<ServiceSummary>>(ApiTarget::new("/v1/tribune/services")),
        visit.api.get_or_default::<Vec<FoundInstance>>(by_address),
        visit.api.get_or_default::<Vec<NodeSummary>>(ApiTarget::new("/v1/tribune/nodes")),
        visit.api.get_or_default::<Vec<String>>(ApiTarget::new("/v1/kv/").parameter("keys", "")),
    );
    let holds = |text: &str| text.to_lowercase().contains(wanted);
    services.retain(|service| holds(&service.name) || service.tags.iter().any(|tag| holds(tag)));
    nodes.retain(|node| holds(&node.node) || has_address(&node.address, wanted));
    // Omit an instance if its service matches, or if its node matches by address.
    let is_on =
        |node: &NodeSummary, instance: &FoundInstance| node.node == instance.node && node.address.starts_with(wanted);
    instances.retain(|it| !holds(&it.service) && !nodes.iter().any(|node| is_on(node, it)));
    keys.retain(|key| holds(key));
    Found { services, instances, nodes, keys }
}

/// Returns whether `typed` is a prefix of `address`. Input with a port must match the whole host.
fn has_address(address: &str, typed: &str) -> bool {
    let is_host = |(host, _): (&str, &str)| host.trim_matches(['[', ']']) == address;
    address.starts_with(typed) || typed.rsplit_once(':').is_some_and(is_host)
}

fn page(visit: &PageRequest, wanted: &str, found: &Found, troubles: &NodeTroubles) -> Markup {
    let Found { services, instances, nodes, keys } = found;
    let is_empty = services.is_empty() && instances.is_empty() && nodes.is_empty() && keys.is_empty();
    html! {
        div.heading { h1 { "Results for “" (wanted) "”" } }
        (section("Services", services, |shown| lines(shown, |it| services::line(visit, it, &html! {}))))
        (section("Nodes", nodes, |shown| nodes::table(visit, &shown.iter().collect::<Vec<_>>(), troubles)))
        (section("Instances", instances, |shown| lines(shown, |it| it.line(visit))))
        (section("Keys", keys, |shown| lines(shown, |key| {
            html! { tr { td { a.row-link href=(visit.link_below("kv", key)) { (key) } } } }
        })))
        @if is_empty {
            section.empty {
                h2 { "No results" }
                p.muted { "No service, node or key name matches, and no instance or node address." }
            }
        }
    }
}

/// Renders the first results of one kind.
fn section<T>(name: &str, found: &[T], table: impl Fn(&[T]) -> Markup) -> Markup {
    html! {
        @if !found.is_empty() {
            section {
                h2 { (name) }
                (table(&found[..found.len().min(LINES_MAX)]))
                @if found.len() > LINES_MAX { p.muted { (found.len() - LINES_MAX) " more. Refine the search to see them." } }
            }
        }
    }
}

fn lines<T>(found: &[T], line: impl Fn(&T) -> Markup) -> Markup {
    html! { table.list.stacked { tbody { @for it in found { (line(it)) } } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_found_as_people_have_them() {
        for typed in ["10.0.2", "10.0.2.7", "10.0.2.7:8000"] {
            assert!(has_address("10.0.2.7", typed), "{typed}");
        }
        for typed in ["0.2.7", "10.0.2.70", "10.0.2:8000"] {
            assert!(!has_address("10.0.2.7", typed), "{typed}");
        }
        assert!(has_address("fd00::7", "fd00:") && has_address("fd00::7", "[fd00::7]:8000"));
    }
}
