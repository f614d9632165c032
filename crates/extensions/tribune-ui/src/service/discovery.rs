//! The commands that look a service up over DNS and HTTP, and what they currently return.

mod dns_answer;

use std::fmt::Write;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use maud::{Html, html};
use tribune_api::health::HealthEntry;
use tribune_api::query_parameters::PercentEncoded;
use tribune_api::traffic::TrafficRuleBody;

use crate::components::{Condition, copyable, counted, panel, shell_word};
use crate::freshness::DataFreshness;
use crate::health::HealthEntryExt;
use crate::page_request::PageRequest;

/// Maximum length of a DNS name without its final dot, and of one of its labels (RFC 1035, 2.3.4).
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// A rendered part of the section, or all of it.
pub(super) struct DiscoveryPart {
    pub(super) markup: Html,
    /// Whether the DNS answer is about to change, which no blocking query would report.
    pub(super) is_pending: bool,
}

impl DiscoveryPart {
    fn settled(markup: Html) -> Self {
        Self { markup, is_pending: false }
    }
}

/// Renders the section.
pub(super) async fn section(
    request: &PageRequest,
    instances: &[HealthEntry],
    freshness: DataFreshness,
    rule: Option<&TrafficRuleBody>,
) -> DiscoveryPart {
    let DiscoveryPart { markup: dns, is_pending } = dns_part(request, instances, freshness, rule).await;
    let passing = instances.iter().filter(|instance| instance.condition() == Condition::Passing).count();

    let body = html! {
        div.padded.discovery {
            div.muted.small {
                "Run these on node " (request.site.config.node)
                @if request.api.token.is_some() { ", with your token in " code { "CONSUL_HTTP_TOKEN" } } ":"
            }
            (dns)
            @if freshness == DataFreshness::NoServers {
                p.remark { "Until it reaches a server, this agent can only repeat its earlier answers. Other lookups fail." }
            } @else {
                (copyable(&curl_command(request, freshness)))
                pre.answer { (counted(passing, "instance", "instances")) @if !freshness.is_current() { " (last known)" } }
                @if !freshness.is_current() {
                    p.remark {
                        "Without " code { "stale" } ", the request needs the leader of " (request.api.datacenter)
                        " and fails with status 500."
                    }
                }
            }
        }
    };
    DiscoveryPart { markup: panel("Discovery", html! {}, body), is_pending }
}

/// Renders the `dig` command with its answer, or why there is none.
async fn dns_part(
    request: &PageRequest,
    instances: &[HealthEntry],
    freshness: DataFreshness,
    rule: Option<&TrafficRuleBody>,
) -> DiscoveryPart {
    let config = &request.site.config;
    let Some(dns) = &config.dns else {
        let reason = "This agent has no DNS port. Query one that has, or use HTTP.";
        return DiscoveryPart::settled(html! { p.remark { (reason) } });
    };
    let datacenter_label = if request.api.is_remote { format!("{}.", request.api.datacenter) } else { String::new() };
    let name = format!("{}.service.{datacenter_label}{}", request.name(), config.dns_domain);
    if name.len() > NAME_BYTES_MAX || name.split('.').any(|label| label.is_empty() || label.len() > LABEL_BYTES_MAX) {
        let reason = "DNS cannot look this service up: its name is too long, or has an empty part between dots.";
        return DiscoveryPart::settled(html! { p.remark { (reason) } });
    }

    let server = local_destination(dns.address);
    let command = format!("dig @{} -p {} {} SRV", server.ip(), server.port(), shell_word(&escape_for_dig(&name)));
    let answer = dns_answer::render(request, (dns.resolve)(&name), instances, freshness, rule).await;
    DiscoveryPart { markup: html! { (copyable(&command)) (answer.markup) }, is_pending: answer.is_pending }
}

/// Escapes a name as in a zone file, so that `dig` sends its bytes unchanged and takes none of them for an option.
fn escape_for_dig(name: &str) -> String {
    let mut text = String::new();
    for (at, byte) in name.bytes().enumerate() {
        if byte.is_ascii_alphanumeric() || b"._".contains(&byte) || (byte == b'-' && at > 0) {
            text.push(char::from(byte));
        } else {
            // Writing to a `String` cannot fail.
            let _ = write!(text, "\\{byte:03}");
        }
    }
    text
}

/// Returns the command that looks the service up on this agent's host. The browser's address is of no use, because it
/// may be a tunnel, and because a server that `init` has set up offers only HTTPS to other hosts.
fn curl_command(request: &PageRequest, freshness: DataFreshness) -> String {
    let datacenter = &request.api.datacenter;
    let parameter = if request.api.is_remote { format!("&dc={}", PercentEncoded(datacenter)) } else { String::new() };
    let stale = if freshness.is_current() { "" } else { "&stale" };
    // Without a token, the request would return only what the anonymous token may read.
    let token = if request.api.token.is_some() { r#"-H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "# } else { "" };
    let target = format!("/v1/health/service/{}?passing{parameter}{stale}", PercentEncoded(request.name()));
    let url = match request.site.config.http_address.map(local_destination) {
        Some(address) => shell_word(&format!("{address}{target}")),
        None => format!(r#""$CONSUL_HTTP_ADDR"{}"#, shell_word(&target)),
    };
    format!("curl {token}{url}")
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
