//! The rate at which each service is looked up, and the callers of one service in all datacenters.

use std::collections::HashMap;

use maud::{Html, html};
use tribune_api::callers::{CallerBody, CallersBody};
use tribune_api::clients::ClientsBody;

use crate::api::{ApiSession, ApiTarget};
use crate::components::{counted, lasting, panel, unavailable};
use crate::page_request::PageRequest;

const ROUTE: &str = "/v1/tribune/clients";
/// Maximum number of callers shown on a page.
const SHOWN_MAX: usize = 12;
/// How long a page waits for the callers in other datacenters.
const CALLERS_TIMEOUT: &str = "1s";

/// Returns queries per second by lowercase service name. Omits data that the user cannot read.
pub(crate) async fn rates(api: &ApiSession) -> HashMap<String, f64> {
    let all: ClientsBody = api.get_or_default(ApiTarget::new(ROUTE)).await;
    all.services.into_iter().map(|service| (service.service, service.per_second)).collect()
}

/// Renders the callers of a service.
pub(crate) async fn section(request: &PageRequest, name: &str) -> Html {
    let target = ApiTarget::new("/v1/tribune/callers").parameter("service", name).parameter("timeout", CALLERS_TIMEOUT);
    let response = request.api.get::<CallersBody>(target).await;
    let body = response.map_or_else(|failure| unavailable(&failure), |response| list(request, &response.value));
    panel("Callers", html! {}, body)
}

fn list(request: &PageRequest, body: &CallersBody) -> Html {
    let callers = &body.callers;
    html! {
        @if !callers.is_empty() {
            table.list {
                thead { tr { th { "Host" } th.number { "Last lookup" } } }
                tbody { @for caller in callers.iter().take(SHOWN_MAX) { (line(request, caller)) } }
            }
        }
        @if callers.len() > SHOWN_MAX {
            p.note { (callers.len() - SHOWN_MAX) " more, which " code { "tribune callers" } " lists." }
        }
        @if let Ok(since) = body.counted_since.parse() {
            p.note {
                @if callers.is_empty() { "None recorded. " }
                "Lookups have been counted for " (lasting(since, request.now)) "."
            }
        }
        @for datacenter in &body.datacenters {
            @for gap in &datacenter.gaps { p.note { "Callers may be missing: " (datacenter.name) " " (gap.to_string()) } }
        }
    }
}

fn line(request: &PageRequest, caller: &CallerBody) -> Html {
    html! {
        tr {
            td {
                @if !caller.node.is_empty() { (caller.node) " " }
                @if !caller.address.is_empty() { code.muted { (caller.address) } " " }
                span.muted {
                    "in " (caller.datacenter) ", " (caller.describe_protocol())
                    @if !caller.asked_for.is_empty() { ", for " (caller.describe_target()) }
                }
            }
            td.number {
                @if caller.open > 0 { (counted(caller.open as usize, "watcher", "watchers")) }
                @else if let Ok(last) = caller.last_lookup.parse() { span.muted { (lasting(last, request.now)) " ago" } }
            }
        }
    }
}

/// Formats a rate for display. Returns an empty string below one per minute.
pub(crate) fn rate_text(per_second: f64) -> String {
    match per_second {
        rate if rate >= 10.0 => format!("{rate:.0}/s"),
        rate if rate >= 1.0 => format!("{rate:.1}/s"),
        rate if rate * 60.0 >= 1.0 => format!("{:.0}/min", rate * 60.0),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_precision_and_unit_depend_on_magnitude() {
        let formatted = [1234.4, 2.25, 0.5, 0.001].map(rate_text);
        assert_eq!(formatted, ["1234/s", "2.2/s", "30/min", ""]);
    }
}
