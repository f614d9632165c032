//! The traffic rule of a service: the share that each tag should get, and the one that it gets.

use maud::{Html, html};
use tribune_api::traffic::{TagShareBody, TrafficRuleBody};

use crate::api::ApiTarget;
use crate::components::panel;
use crate::freshness::DataFreshness;
use crate::history;
use crate::page_request::PageRequest;

/// Returns the rule of the page's service, with the health that this agent's DNS applies.
pub(super) async fn load_rule(request: &PageRequest) -> Option<TrafficRuleBody> {
    let mut path = ApiTarget::new("/v1/tribune/traffic").parameter("service", request.name());
    if request.site.config.dns_only_passing {
        path = path.parameter("passing", "");
    }
    request.api.get_or_default::<Vec<TrafficRuleBody>>(path).await.pop()
}

pub(super) fn section(request: &PageRequest, rule: &TrafficRuleBody, freshness: DataFreshness) -> Html {
    let body = html! {
        table.list.traffic {
            thead { tr { th { "Tag" } th.number { "Wanted" } th.number { "Effective" } th.number { "Healthy" } } }
            tbody { @for row in rule.rows() { (line(rule, row)) } }
        }
        p.note {
            @if !freshness.is_current() { "These are the last known shares. " }
            "DNS, xDS and Nacos follow this rule. Consul's HTTP API lists the instances as registered."
        }
    };
    let changes = history::link(request, &[("service", request.name()), ("kind", "config")]);
    panel("Traffic", html! { a href=(changes) { "Changes" } }, body)
}

fn line(rule: &TrafficRuleBody, row: &TagShareBody) -> Html {
    let reason = rule.explain(row);
    html! {
        tr data-key={ "share " (row.tag) } {
            td {
                strong { (row.label()) }
                @if !reason.is_empty() { div.small.warn[row.is_unserved()].muted[!row.is_unserved()] { (reason) } }
            }
            @for cell in row.cells() { td.number { (cell) } }
        }
    }
}
