//! The servers page: Raft roles, replication lag, failure tolerance and certificate expiry.

use axum::response::Response;
use jiff::Timestamp;
use maud::{Markup, html};
use serde::Deserialize;
use tribune_api::agent::MemberBody;
use tribune_api::operator::{AutopilotServer, AutopilotState, KeyringPool};

use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Condition, copyable, counted, lasting};
use crate::duration_text::{duration_text, elapsed};
use crate::health::LIVENESS_CHECK;
use crate::health::{CheckEntry, FailingSince};
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;

/// Gossip tag with the expiry of a member's certificate, in seconds since the Unix epoch.
const CERTIFICATE_END_TAG: &str = "tls_ends";
/// Gossip tag with a member's Tribune version.
const VERSION_TAG: &str = "tribune";
/// The gossip status of a live member.
const ALIVE: u8 = 1;
const LEFT: u8 = 3;
/// Certificates that expire in fewer days than this are highlighted.
const CERTIFICATE_DAYS_MIN: i64 = 14;

/// The relevant part of `/v1/agent/self`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct OwnAgent {
    debug_config: LogSettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct LogSettings {
    node_name: String,
    log_level: String,
}

pub(crate) async fn show(visit: PageRequest) -> Response {
    let content = content(&visit).await;
    visit.respond(content).await
}

async fn content(visit: &PageRequest) -> Result<Content, ApiFailure> {
    let (state, members, pools, own, since) = tokio::join!(
        visit.api.get::<AutopilotState>(ApiTarget::new("/v1/operator/autopilot/state")),
        visit.api.get_or_default::<Vec<MemberBody>>(ApiTarget::new("/v1/agent/members")),
        visit.api.get_or_default::<Vec<KeyringPool>>(ApiTarget::new("/v1/operator/keyring")),
        visit.api.get_or_default::<OwnAgent>(ApiTarget::new("/v1/agent/self")),
        FailingSince::load(&visit.api),
    );
    // The autopilot state requires a leader and read access. Show the error if it is unavailable.
    let (state, refused) = match state {
        Ok(answer) => (answer.value, None),
        Err(failure) => (AutopilotState::default(), Some(failure)),
    };
    let agents: Vec<_> = members.iter().filter(|member| member.status != LEFT).collect();
    let servers: Vec<_> = agents.iter().filter(|it| it.tags.get("role").is_some_and(|role| role == "consul")).collect();
    let body = html! {
        div.heading {
            h1 { "Servers" }
            p.muted { (tolerance(&state, servers.len())) }
        }
        table.list {
            thead { tr {
                th.sign-column { span.hidden { "Status" } }
                th { "Server" }
                th { "Role" }
                th.wide { "Lag" }
                th.wide { "Version" }
                th.wide { "Certificate expires" }
            } }
            tbody { @for server in &servers { (line(visit, server, &state, &since)) } }
        }
        @if let Some(refused) = refused { p.muted { "Roles are unavailable: " (refused.text) } }
        (versions(&agents))
        (gossip_keys(&pools))
        (log(&own))
        section {
            h2 { "Snapshot" }
            p { "To back up the servers' entire state to a file:" }
            (copyable("tribune snapshot save backup.snap"))
        }
    };
    Ok(Content::new(Tab::Servers, "Servers", body).polled())
}

fn tolerance(state: &AutopilotState, servers: usize) -> String {
    let all = counted(servers, "server", "servers");
    match state.failure_tolerance {
        _ if state.servers.is_empty() => all,
        0 if servers == 1 => format!("{all}; writes fail if it goes down"),
        0 => format!("{all}; cannot tolerate a failure"),
        more => format!("{all}; failure tolerance: {more}"),
    }
}

fn line(visit: &PageRequest, member: &MemberBody, state: &AutopilotState, since: &FailingSince) -> Markup {
    let report = state.servers.values().find(|it| it.name == member.name);
    let furthest = state.servers.values().map(|it| it.last_index).max().unwrap_or_default();
    let condition = match (member.status == ALIVE, report.is_none_or(|report| report.healthy)) {
        (false, _) => Condition::Critical,
        (true, false) => Condition::Warning,
        (true, true) => Condition::Passing,
    };
    html! {
        tr data-key={ "server " (member.name) } {
            td.sign-column { (condition.sign()) }
            td { a.row-link href=(visit.link(&["nodes", &member.name])) { (member.name) } " " code { (member.addr) } }
            td {
                @match report.map(|report| report.status.as_str()) {
                    _ if condition == Condition::Critical => span.bad { (gone(visit, &member.name, since)) },
                    Some("leader") => strong { "leader" },
                    Some("voter") => "voter",
                    Some(_) => "non-voter",
                    None => "–",
                }
            }
            td.wide { (behind(report, furthest)) }
            td.wide { (version(member)) }
            td.wide { (certificate_end(member, visit.now)) }
        }
    }
}

/// Renders that a server is down, and for how long if the catalog records it.
fn gone(visit: &PageRequest, node: &str, since: &FailingSince) -> Markup {
    let check = CheckEntry { node: node.to_owned(), check_id: LIVENESS_CHECK.to_owned(), ..CheckEntry::default() };
    html! { "down" @if let Some(since) = since.of(&check) { " for " (lasting(since, visit.now)) } }
}

fn behind(report: Option<&AutopilotServer>, furthest: u64) -> Markup {
    html! {
        @match report {
            Some(report) if report.status == "leader" => "",
            Some(report) => {
                @match furthest.saturating_sub(report.last_index) { 0 => "none", lag => (entries(lag)) }
            },
            None => "",
        }
    }
}

fn entries(count: u64) -> String {
    counted(usize::try_from(count).unwrap_or(usize::MAX), "entry", "entries")
}

fn version(member: &MemberBody) -> &str {
    member.tags.get(VERSION_TAG).or_else(|| member.tags.get("build")).map_or("", String::as_str)
}

fn certificate_end(member: &MemberBody, now: Timestamp) -> Markup {
    let end = member.tags.get(CERTIFICATE_END_TAG).and_then(|text| Timestamp::from_second(text.parse().ok()?).ok());
    html! {
        @match end {
            None => span.muted { "no TLS" },
            Some(end) if end < now => span.bad { "expired " (lasting(end, now)) " ago" },
            Some(end) => {
                @let is_soon = end.as_second() - now.as_second() < CERTIFICATE_DAYS_MIN * 86_400;
                span.warn[is_soon] title=(end) { "in " (duration_text(elapsed(now, end))) }
            }
        }
    }
}

/// Renders the number of agents per version, if versions differ.
fn versions(agents: &[&MemberBody]) -> Markup {
    let mut all: Vec<&str> = agents.iter().map(|agent| version(agent)).collect();
    all.sort_unstable();
    let groups: Vec<_> = all.chunk_by(|a, b| a == b).map(|group| (group[0], group.len())).collect();
    html! {
        @if groups.len() > 1 {
            section {
                h2 { "Versions" }
                p.muted { "Agents run different versions. An upgrade is in progress or incomplete." }
                dl.pairs { @for (version, count) in groups { dt { (version) } dd { (counted(count, "agent", "agents")) } } }
            }
        }
    }
}

/// Renders the serving agent's log level and the command for streaming more detail.
fn log(own: &OwnAgent) -> Markup {
    let LogSettings { node_name, log_level } = &own.debug_config;
    html! {
        @if !log_level.is_empty() {
            section {
                h2 { "Log" }
                p { (node_name) " logs at level " (log_level) ". To stream debug logs without a restart:" }
                (copyable("tribune monitor -log-level=debug"))
            }
        }
    }
}

fn gossip_keys(pools: &[KeyringPool]) -> Markup {
    let rows: Vec<_> =
        pools.iter().flat_map(|pool| pool.keys.iter().map(move |(key, count)| (pool, key, count))).collect();
    html! {
        @if !rows.is_empty() {
            section {
                h2 { "Gossip keys" }
                table.list { tbody {
                    @for (pool, key, count) in rows {
                        // A short prefix identifies a key without disclosing it.
                        tr {
                            td.one-piece { code { (key.chars().take(6).collect::<String>()) "…" } }
                            td.one-piece { @if pool.wan { "WAN" } @else { (pool.datacenter) } }
                            td.one-piece { "on " (count) " of " (counted(pool.num_nodes, "node", "nodes")) }
                            td.rest { @if pool.primary_keys.contains_key(key) { "primary" } }
                        }
                    }
                } }
            }
        }
    }
}
