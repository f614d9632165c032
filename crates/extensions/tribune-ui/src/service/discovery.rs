//! What DNS and the HTTP API currently return for a service, including where DNS fails over to.

use std::fmt::Write;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use maud::{Markup, html};
use serde::Deserialize;
use tribune_api::health::HealthEntry;
use tribune_api::query_parameters::PercentEncoded;

use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Condition, copyable, counted, panel, shell_word};
use crate::freshness::DataFreshness;
use crate::health::HealthEntryExt;
use crate::page_request::PageRequest;

/// Maximum number of instances in the DNS preview.
const RECORDS_MAX: usize = 8;
/// The time that the page waits for the failover target, which may take a round trip to another datacenter.
const FAILOVER_TIME_MAX: Duration = Duration::from_millis(300);

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct FailoverGroup {
    name: String,
    default_for_failover: bool,
}

/// Renders the section. Also returns whether the failover target is still being looked up.
pub(super) async fn section(
    request: &PageRequest,
    instances: &[HealthEntry],
    freshness: DataFreshness,
) -> (Markup, bool) {
    if freshness == DataFreshness::NoServers {
        let text = "Until it reaches a server, this agent can only repeat its earlier answers. Other lookups fail.";
        return (panel("Discovery", html! {}, html! { p.note { (text) } }), false);
    }

    let failover = search_failover_group(request).await;
    let is_late = failover.as_ref().is_some_and(|(_, found)| found.as_ref().is_err_and(ApiFailure::is_late));
    let (dns_name, curl) = commands(request, freshness);
    let passing = instances.iter().filter(|instance| instance.condition() == Condition::Passing).count();

    let body = html! {
        div.padded {
            @if !freshness.is_current() {
                p.notice {
                    "These lookups return the last known instances, which may be down. Over HTTP, use " code { "stale" }
                    ": a read that needs the leader of " (request.api.datacenter) " fails with status 500."
                }
            }
            div.muted.small {
                "Run these on node " (request.site.config.node)
                @if request.api.token.is_some() { ", with your token in " code { "CONSUL_HTTP_TOKEN" } } ":"
            }
            (copyable(&dns_name))
            @match &failover {
                None => pre.answer { (dns_lines(request, instances)) },
                Some((_, Err(_))) if is_late => pre.answer { "looking up the failover target…" },
                Some((_, Err(failure))) => pre.answer { "unknown: " (failure.text) },
                Some((group, Ok(found))) => {
                    @let target = found.first().map(|it| &it.node.datacenter).filter(|it| **it != request.api.datacenter);
                    @if let Some(target) = target {
                        p.notice { "DNS fails over to " a href=(request.link_elsewhere(target)) { strong { (target) } } " (sameness group " (group) ")." }
                    }
                    pre.answer { (dns_lines(request, found)) }
                },
            }
            (copyable(&curl))
            pre.answer { (counted(passing, "instance", "instances")) @if !freshness.is_current() { " (last known)" } }
        }
    };
    (panel("Discovery", html! {}, body), is_late)
}

/// Searches the group in which plain DNS names fail over, if there is one. Names with a datacenter never fail over.
async fn search_failover_group(request: &PageRequest) -> Option<(String, Result<Vec<HealthEntry>, ApiFailure>)> {
    if request.api.is_remote || request.name() == "consul" {
        return None;
    }
    let groups: Vec<FailoverGroup> = request.api.get_or_default(ApiTarget::new("/v1/config/sameness-group")).await;
    let group = groups.into_iter().find(|group| group.default_for_failover)?.name;
    let path = ApiTarget::new("/v1/health/service").segment(request.name()).parameter("sameness-group", &group);
    let path = if request.site.config.dns_only_passing { path.parameter("passing", "") } else { path };
    Some((group, request.api.within(FAILOVER_TIME_MAX, request.api.get(path)).await.map(|response| response.value)))
}

/// Returns the `dig` and `curl` commands that look the service up on this agent's host. The browser's address is of no
/// use, because it may be a tunnel, and because a server that `init` has set up offers only HTTPS to other hosts.
fn commands(request: &PageRequest, freshness: DataFreshness) -> (String, String) {
    let config = &request.site.config;
    let name = request.name();
    let datacenter = &request.api.datacenter;
    let datacenter_label = if request.api.is_remote { format!("{datacenter}.") } else { String::new() };
    let server = config.dns_address.map(local_destination).map(|it| format!("@{} -p {} ", it.ip(), it.port()));
    let dns_name = shell_word(&format!("{name}.service.{datacenter_label}{}", config.dns_domain));
    let parameter = if request.api.is_remote { format!("&dc={}", PercentEncoded(datacenter)) } else { String::new() };
    let stale = if freshness.is_current() { "" } else { "&stale" };
    // Without a token, the request would return only what the anonymous token may read.
    let token = if request.api.token.is_some() { r#"-H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "# } else { "" };
    let target = format!("/v1/health/service/{}?passing{parameter}{stale}", PercentEncoded(name));
    let url = match config.http_address.map(local_destination) {
        Some(address) => shell_word(&format!("{address}{target}")),
        None => format!(r#""$CONSUL_HTTP_ADDR"{}"#, shell_word(&target)),
    };
    (format!("dig {}{dns_name} SRV", server.unwrap_or_default()), format!("curl {token}{url}"))
}

/// Returns the address at which a program on the same host reaches a listener.
fn local_destination(listener: SocketAddr) -> SocketAddr {
    if !listener.ip().is_unspecified() {
        return listener;
    }
    match listener {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::LOCALHOST, listener.port())),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::LOCALHOST, listener.port())),
    }
}

fn dns_lines(request: &PageRequest, instances: &[HealthEntry]) -> String {
    let is_returned = |instance: &&HealthEntry| match instance.condition() {
        Condition::Passing => true,
        Condition::Warning => !request.site.config.dns_only_passing,
        Condition::Maintenance | Condition::Critical => false,
    };
    let instances: Vec<_> = instances.iter().filter(is_returned).collect();
    let mut text = String::new();
    for instance in instances.iter().take(RECORDS_MAX) {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "{:<6} {}", instance.service.port, instance.address_without_port());
    }

    match instances.len() {
        0 => text.push_str("no usable instance is visible"),
        all if all > RECORDS_MAX => text.push_str(&format!("… and {} more", all - RECORDS_MAX)),
        _ => {}
    }
    text
}
