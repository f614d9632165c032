//! The clients that query each service: their programs, query rates and watches.

use std::collections::HashMap;

use maud::{Html, html};
use tribune_api::clients::{ClientsBody, ServiceClientBody};

use crate::api::{ApiSession, ApiTarget};
use crate::components::{counted, lasting, panel, unavailable};
use crate::page_request::PageRequest;

const ROUTE: &str = "/v1/tribune/clients";
/// Maximum number of clients shown on a page.
const SHOWN_MAX: usize = 12;

/// Returns queries per second by lowercase service name. Omits data that the user cannot read.
pub(crate) async fn rates(api: &ApiSession) -> HashMap<String, f64> {
    let all: ClientsBody = api.get_or_default(ApiTarget::new(ROUTE)).await;
    all.services.into_iter().map(|service| (service.service, service.per_second)).collect()
}

/// Renders the clients that query a service.
pub(crate) async fn section(request: &PageRequest, name: &str) -> Html {
    let response = request.api.get::<ClientsBody>(ApiTarget::new(ROUTE).parameter("service", name)).await;
    let body = response.map_or_else(|failure| unavailable(&failure), |response| list(request, &response.value));
    panel("Clients", html! {}, body)
}

fn list(request: &PageRequest, body: &ClientsBody) -> Html {
    let clients: Vec<_> = body.services.iter().flat_map(|service| &service.clients).collect();
    html! {
        @if clients.is_empty() { p.note { "The servers have recorded no queries since they started." } } @else {
            table.list {
                thead { tr { th { "Client" } th.number { "Queries" } } }
                tbody { @for client in clients.iter().take(SHOWN_MAX) { (line(request, client)) } }
            }
            @if clients.len() > SHOWN_MAX { p.note { (clients.len() - SHOWN_MAX) " more" } }
        }
        @for server in &body.unanswered { p.note { "This list lacks the clients of server " (server) } }
    }
}

fn line(request: &PageRequest, client: &ServiceClientBody) -> Html {
    let rate = rate_text(client.per_second);
    html! {
        tr {
            td {
                @if client.program.is_empty() { span.muted { "unnamed" } } @else { (client.program) }
                " " code.muted { (client.address) }
            }
            td.number {
                @if client.waiting > 0 { (counted(client.waiting as usize, "watcher", "watchers")) }
                @else if !rate.is_empty() { (rate) }
                @else if let Ok(last) = client.last_asked.parse() { span.muted { (lasting(last, request.now)) " ago" } }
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
