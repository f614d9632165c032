//! Selects and orders the instances on the page of a service or node: by a link to one of them, a filter, and the page
//! number. The columns are left to those pages.

use maud::{Html, html};
use tribune_api::health::HealthEntry;

use crate::components::{Pages, counted, filter_field, grouped, panel, tag_list_matching};
use crate::health::HealthEntryExt;
use crate::page_request::{PageRequest, with_parameters};

/// Number of rows per page.
const PAGE_LINES: usize = 50;

/// What the instances of a list have in common, and the filter therefore ignores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InstancesOf {
    Service,
    Node,
}

/// The instances that a request selects.
pub(crate) struct InstanceList<'a> {
    request: &'a PageRequest,
    owner: InstancesOf,
    /// The words of the filter, in lowercase. An instance must match each.
    words: Vec<String>,
    /// All instances, the selected ones first.
    instances: &'a [HealthEntry],
    selected: usize,
    pages: Pages,
}

/// How well an instance answers the request, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum InstanceRelevance {
    Linked,
    /// Each word of the filter is a whole field. Otherwise `web-1` could be pages behind `web-10` to `web-199`.
    Exact,
    Partial,
    Unrelated,
}

/// Returns the URL of a service's page that shows one instance first. An ID is unique only on its node.
pub(crate) fn instance_link(request: &PageRequest, service: &str, node: &str, id: &str) -> String {
    instance_link_in(request, &request.api.datacenter, service, node, id)
}

/// Like [`instance_link`], in the given datacenter.
pub(crate) fn instance_link_in(request: &PageRequest, datacenter: &str, service: &str, node: &str, id: &str) -> String {
    with_parameters(&request.link_in(datacenter, &["services", service]), &[("node", node), ("id", id)])
}

impl<'a> InstanceList<'a> {
    /// Moves the selected instances to the front, and otherwise keeps their order. The timeline, which draws only the
    /// first instances, thereby shows them too.
    pub(crate) fn select(request: &'a PageRequest, owner: InstancesOf, instances: &'a mut [HealthEntry]) -> Self {
        let filter = request.query.get("filter").unwrap_or_default();
        let words: Vec<_> = filter.split_whitespace().map(str::to_lowercase).collect();
        let relevance = |instance: &HealthEntry| {
            if is_linked(request, instance) { InstanceRelevance::Linked } else { match_words(instance, owner, &words) }
        };
        instances.sort_by_cached_key(relevance);
        let selected = instances.partition_point(|instance| relevance(instance) != InstanceRelevance::Unrelated);
        Self { request, owner, words, instances, selected, pages: Pages::of(request, selected, PAGE_LINES) }
    }

    /// Returns every instance, selected or not.
    pub(crate) fn all(&self) -> &'a [HealthEntry] {
        self.instances
    }

    /// Returns the instances on the requested page.
    pub(crate) fn shown(&self) -> &'a [HealthEntry] {
        &self.instances[self.pages.range()]
    }

    /// Returns the `aria-current` attribute of an instance's row.
    pub(crate) fn current(&self, instance: &HealthEntry) -> Option<&'static str> {
        is_linked(self.request, instance).then_some("true")
    }

    /// Renders an instance's tags, beginning with those that the filter has found.
    pub(crate) fn tags(&self, instance: &HealthEntry) -> Html {
        tag_list_matching(&instance.service.tags, &self.words)
    }

    /// Renders the panel around the `table` of the instances that are [shown](Self::shown).
    pub(crate) fn section(&self, table: Html) -> Html {
        let all = self.instances.len();
        let is_filtered = !self.words.is_empty();
        let title = if is_filtered {
            format!("{} of {}", grouped(self.selected), counted(all, "instance", "instances"))
        } else {
            "Instances".to_owned()
        };
        let label = match self.owner {
            InstancesOf::Service => "Filter by ID, node, tag, address, port",
            InstancesOf::Node => "Filter by ID, service, tag, address, port",
        };

        let filter = html! {
            @if all > 1 || is_filtered { form.filters { (filter_field(self.request, label, &["range"])) } }
        };
        let body = html! {
            (self.missing_link_target())
            @if self.selected > 0 {
                (table)
            } @else if all > 0 {
                p.note { "No instance matches. " a href=(self.request.link_with("filter", "")) { "View all" } }
            } @else {
                p.note { "No service instances are visible." }
            }
        };
        html! { (panel(&title, filter, body)) (self.pages.links(self.request)) }
    }

    /// Says so if the link was to an instance that is not in the list, which the first row could be mistaken for.
    fn missing_link_target(&self) -> Html {
        let is_found = self.instances.first().is_some_and(|first| is_linked(self.request, first));
        html! {
            @if let Some((node, id)) = link_target(self.request) {
                @if !is_found {
                    p.note { "Your token sees no instance " strong { (id) } " on " (node) " in " (self.request.api.datacenter) "." }
                }
            }
        }
    }
}

/// Returns the node and the ID that [`instance_link`] has put into the URL.
fn link_target(request: &PageRequest) -> Option<(&str, &str)> {
    request.query.get_non_empty("node").zip(request.query.get_non_empty("id"))
}

fn is_linked(request: &PageRequest, instance: &HealthEntry) -> bool {
    let Some((node, id)) = link_target(request) else { return false };
    instance.node.node.eq_ignore_ascii_case(node) && instance.service.id.eq_ignore_ascii_case(id)
}

/// Returns the relevance of the word that matches least.
fn match_words(instance: &HealthEntry, owner: InstancesOf, words: &[String]) -> InstanceRelevance {
    if words.is_empty() {
        return InstanceRelevance::Exact;
    }
    let fields = searched_fields(instance, owner);
    let mut relevance = InstanceRelevance::Exact;
    for word in words {
        if !fields.iter().any(|field| field.contains(word)) {
            return InstanceRelevance::Unrelated;
        }
        if !fields.contains(word) {
            relevance = InstanceRelevance::Partial;
        }
    }
    relevance
}

/// Returns the texts that the filter searches, in lowercase.
fn searched_fields(instance: &HealthEntry, owner: InstancesOf) -> Vec<String> {
    let service = &instance.service;
    let name = match owner {
        InstancesOf::Service => &instance.node.node,
        InstancesOf::Node => &service.service,
    };
    let address = instance.address();
    let mut fields = vec![service.id.as_str(), name, &address, instance.address_without_port()];
    fields.extend(service.tags.iter().map(String::as_str));

    let mut fields: Vec<_> = fields.into_iter().map(str::to_lowercase).collect();
    if service.port != 0 {
        fields.extend([service.port.to_string(), format!(":{}", service.port)]);
    }
    fields
}
