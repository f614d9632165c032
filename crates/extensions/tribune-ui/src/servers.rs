//! The servers page: Raft roles, replication lag, failure tolerance, disk usage and certificate expiry.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::response::Response;
use maud::{Html, html};
use serde::Deserialize;
use tribune_api::diagnosis::ClusterStatus;
use tribune_api::health::HealthCheck;
use tribune_api::operator::{AutopilotRole, AutopilotState, KeyringPool};
use tribune_api::servers::{DiskUsageBody, ServerBody, ServersBody};

use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Condition, copyable, counted, panel, shell_word};
use crate::federation::datacenters::expiry;
use crate::health::{FailingSince, LIVENESS_CHECK};
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;

/// Maximum wait for the parts that need the leader or every member.
pub(crate) const DETAIL_WAIT_MAX: Duration = Duration::from_secs(2);
/// A disk with a smaller share of free space is highlighted.
const FREE_PERCENT_MIN: u64 = 10;

/// The relevant part of `/v1/agent/self`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct OwnAgent {
    debug_config: OwnAgentSettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct OwnAgentSettings {
    node_name: String,
    logging: LogSettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct LogSettings {
    log_level: String,
}

pub(crate) async fn show(request: PageRequest) -> Response {
    let content = content(&request).await;
    request.respond(content).await
}

async fn content(request: &PageRequest) -> Result<Content, ApiFailure> {
    let api = &request.api;
    let (response, state, pools, since, log) = tokio::join!(
        api.get::<ServersBody>(ApiTarget::new("/v1/tribune/servers")),
        api.within(DETAIL_WAIT_MAX, api.get::<AutopilotState>(ApiTarget::new("/v1/operator/autopilot/state"))),
        api.within(DETAIL_WAIT_MAX, api.get::<Vec<KeyringPool>>(ApiTarget::new("/v1/operator/keyring"))),
        FailingSince::load(api),
        log(request),
    );
    let response = response?;
    let pools = pools.map(|response| response.value).unwrap_or_default();
    let ServersBody { servers, versions } = &response.value;
    let autopilot = state.as_ref().ok().map(|it| &it.value);

    let failures = autopilot.filter(|state| !state.servers.is_empty()).map(|state| state.failure_tolerance);

    let body = html! {
        div.heading { h1 { "Servers" } p.muted { (tolerance(failures, servers.len())) } }
        section.panel {
            table.list.stacked.servers {
                thead { tr {
                    th { "Server" } th { "Address" } th { "Role" } th.wide { "Lag" } th { "Disk" } th.wide { "Version" }
                    th.wide { "Certificate expires" }
                } }
                tbody { @for server in servers { (line(request, server, autopilot, &since)) } }
            }
            // The autopilot state requires a leader and read access.
            @if let Err(failure) = &state { p.note { "Roles are unavailable: " (failure.text) } }
        }
        div.columns.even {
            div { (version_counts(versions)) (gossip_keys(&pools)) (log) }
            div { (backup(&api.datacenter, autopilot)) }
        }
    };
    Ok(Content::new(Tab::Servers, "Servers", body).following("", response.age).polled())
}

/// Renders the servers for the overview. It uses the facts of the diagnosis, and so needs no request to each server.
pub(crate) fn section(request: &PageRequest, status: &ClusterStatus) -> Html {
    let servers = &status.servers;
    let has_zones = servers.iter().any(|server| server.zone.is_some());
    let body = html! {
        @if servers.is_empty() {
            p.note { "The servers are unknown: your token may not read them, or they did not respond." }
        } @else {
            table.list {
                thead { tr { th { "Server" } th { "Role" } @if has_zones { th { "Zone" } } th.wide { "Version" } } }
                tbody { @for server in servers {
                    tr data-key={ "server " (server.name) } {
                        td.name {
                            (condition_of(server.is_alive, server.is_healthy).sign())
                            // Raft may list a former server, of which it knows only the address.
                            @if server.name.is_empty() { (server.address) }
                            @else { a.row-link href=(request.link(&["nodes", &server.name])) { (server.name) } }
                        }
                        td.one-piece { @if server.is_alive { (raft_role(Some(&server.role))) } @else { span.state.bad { "Down" } } }
                        @if has_zones { td { (server.zone.as_deref().unwrap_or_default()) } }
                        td.wide { (server.version) }
                    }
                } }
            }
            // The problem of a failed server says how many more may fail.
            @if status.failure_tolerance.is_some() && servers.iter().all(|server| server.is_alive) {
                p.note { (tolerance(status.failure_tolerance, servers.len())) }
            }
        }
    };
    panel("Servers", html! { a href=(request.link(&["servers"])) { "Details" } }, body)
}

/// Recommends a snapshot only if the datacenter may have no built-in CA, because a snapshot would lack that.
fn backup(datacenter: &str, state: Option<&AutopilotState>) -> Html {
    let has_builtin_ca = state.map(|state| state.gossip_key.is_some());
    let snapshot = format!("tribune snapshot save {} backup.snap", shell_word(&format!("-datacenter={datacenter}")));
    let body = html! {
        div.padded {
            @if has_builtin_ca != Some(false) {
                p { "To save the state and the CA to an encrypted file, run this on a server of " (datacenter) ":" }
                (copyable("sudo tribune backup save"))
            }
            @if has_builtin_ca.is_none() { p { "Use a snapshot only if it was set up without init or join." } }
            @if has_builtin_ca != Some(true) {
                p { "To save the servers' entire state to a file:" }
                (copyable(&snapshot))
            }
        }
    };
    panel("Backup", html! {}, body)
}

fn tolerance(failures: Option<usize>, servers: usize) -> String {
    let all = counted(servers, "server", "servers");
    match failures {
        None if servers == 0 => "No servers are visible to your token".to_owned(),
        None => all,
        Some(0) if servers == 1 => format!("{all}; writes fail if it goes down"),
        Some(0) => format!("{all}; cannot tolerate a failure"),
        Some(more) => format!("{all}; can tolerate the failure of {more}"),
    }
}

fn line(request: &PageRequest, server: &ServerBody, state: Option<&AutopilotState>, since: &FailingSince) -> Html {
    let reports = || state.into_iter().flat_map(|state| state.servers.values());
    let report = reports().find(|it| it.name == server.name);
    let lag = report
        .filter(|it| it.status != AutopilotRole::Leader)
        .map(|it| reports().map(|it| it.last_index).max().unwrap_or_default() - it.last_index);

    let condition = condition_of(server.alive, report.is_none_or(|report| report.healthy));
    let liveness =
        HealthCheck { node: server.name.clone(), check_id: LIVENESS_CHECK.to_owned(), ..HealthCheck::default() };

    html! {
        tr data-key={ "server " (server.name) } {
            td.name { (condition.sign()) a.row-link href=(request.link(&["nodes", &server.name])) { (server.name) } }
            td.one-piece { code.muted { (server.address) } }
            td.one-piece {
                @if server.alive { (raft_role(report.map(|report| &report.status))) }
                @else { (condition.since("Down", since.of(&liveness), request.now)) }
            }
            td.wide { @if let Some(lag) = lag { (counted(usize::try_from(lag).unwrap_or(usize::MAX), "entry", "entries")) } }
            td { @if let Some(disk) = &server.disk { (disk_usage(disk)) } }
            td.wide { (server.version) }
            td.wide.one-piece {
                @match server.certificate_expires.as_deref().and_then(|end| end.parse().ok()) {
                    Some(end) => (expiry(end, request.now)),
                    None => span.muted { "no TLS" },
                }
            }
        }
    }
}

fn condition_of(is_alive: bool, is_healthy: bool) -> Condition {
    match (is_alive, is_healthy) {
        (false, _) => Condition::Critical,
        (true, false) => Condition::Warning,
        (true, true) => Condition::Passing,
    }
}

fn raft_role(role: Option<&AutopilotRole>) -> Html {
    html! {
        @match role {
            Some(AutopilotRole::Leader) => strong { "Leader" },
            Some(AutopilotRole::Voter) => "Follower",
            Some(AutopilotRole::NonVoter) => "Non-voter",
            Some(AutopilotRole::Other(role)) => (role),
            Some(AutopilotRole::Unknown) | None => span.muted { "unknown" },
        }
    }
}

fn disk_usage(disk: &DiskUsageBody) -> Html {
    let is_low = disk.available_bytes < disk.total_bytes / 100 * FREE_PERCENT_MIN;
    html! {
        (bytes_text(disk.data_bytes)) " used, "
        span.(if is_low { "warn" } else { "muted" }) { (bytes_text(disk.available_bytes)) " of " (bytes_text(disk.total_bytes)) " free" }
    }
}

fn bytes_text(bytes: u64) -> String {
    let units = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB")];
    let (size, unit) = units.into_iter().find(|(size, _)| bytes as f64 >= *size).unwrap_or((1e3, "kB"));
    format!("{:.1} {unit}", bytes as f64 / size)
}

/// Renders the number of agents per version, if versions differ.
fn version_counts(versions: &BTreeMap<String, usize>) -> Html {
    let body = html! {
        div.padded {
            p.muted { "Agents run different versions. An upgrade is in progress or incomplete." }
            dl.pairs { @for (version, count) in versions { dt { (version) } dd { (counted(*count, "agent", "agents")) } } }
        }
    };
    html! { @if versions.len() > 1 { (panel("Versions", html! {}, body)) } }
}

/// Renders the serving agent's log level and the command for streaming more detail. That agent has no part in another
/// datacenter.
async fn log(request: &PageRequest) -> Html {
    let own: OwnAgent = if request.api.is_remote {
        OwnAgent::default()
    } else {
        request.api.get_or_default(ApiTarget::new("/v1/agent/self")).await
    };
    let OwnAgentSettings { node_name, logging } = &own.debug_config;
    let body = html! {
        div.padded {
            p { (node_name) " logs at level " (logging.log_level) ". To stream debug logs without a restart:" }
            (copyable("tribune monitor -log-level=debug"))
        }
    };
    html! { @if !logging.log_level.is_empty() { (panel("Log", html! {}, body)) } }
}

/// Lists the keys of the LAN pool. The WAN entry only repeats them.
fn gossip_keys(pools: &[KeyringPool]) -> Html {
    let rows: Vec<_> = pools
        .iter()
        .filter(|pool| !pool.wan)
        .flat_map(|pool| pool.keys.iter().map(move |(key, count)| (pool, key, count)))
        .collect();

    let table = html! {
        table.list {
            thead { tr { th { "Key" } th { "Pool" } th { "Installed on" } } }
            tbody { @for (pool, key, count) in &rows { tr {
                // A short prefix identifies a key without disclosing it.
                td { code { (key.chars().take(6).collect::<String>()) "…" } @if pool.primary_keys.contains_key(*key) { " " span.tag { "primary" } } }
                td { (pool.datacenter) }
                td { (count) " of " (counted(pool.num_nodes, "node", "nodes")) }
            } } }
        }
    };
    html! { @if !rows.is_empty() { (panel("Gossip keys", html! {}, table)) } }
}
