//! Verifies that the catalog has every agent's registrations and that DNS resolves every catalog entry.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, stream};
use hickory_proto::op::ResponseCode;
use serde::de::DeserializeOwned;
use tribune_client::agent::{self, NodeService};
use tribune_client::{ApiQuery, Client, catalog, health};

use super::agent_access::{AgentAccess, AgentDns, Agents};
use crate::cli::output::request_failed;
use crate::dns_client;

/// Maximum time to wait for agents to re-register after receiving their tokens. Some cache a token for 30 s
/// (`acl.token_ttl`).
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(45);
/// Interval between checks.
const PAUSE: Duration = Duration::from_millis(500);
/// Timeout for one DNS query.
const DNS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of concurrent DNS queries.
const QUERIES_MAX: usize = 16;
/// Maximum number of names queried per agent. A wrong token already shows with the first one.
const NAMES_MAX: usize = 100;

/// Delay before progress messages are printed.
const SILENT_WAIT: Duration = Duration::from_secs(2);
/// Time that an agent may take to retry a registration that was denied before it had its tokens.
const RETRY_TIME: Duration = Duration::from_secs(5);

/// An entry that is missing from the catalog or DNS.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MissingAnswer {
    /// A description of the entry and the fix.
    text: String,
    /// Whether ACLs deny the registration, in which case waiting does not help.
    is_refused: bool,
}

/// Waits until nothing is missing, printing progress. Returns the entries that are still missing.
pub(super) async fn wait_until_complete(manager: &Client, agents: &Agents) -> anyhow::Result<Vec<String>> {
    let started = Instant::now();
    let mut reported = BTreeSet::new();
    loop {
        let missing = find_missing(manager, agents).await?;
        if is_settled(&missing, started.elapsed()) {
            return Ok(missing.into_iter().map(|missing| missing.text).collect());
        }
        if started.elapsed() > SILENT_WAIT {
            for MissingAnswer { text, .. } in missing {
                if reported.insert(text.clone()) {
                    eprintln!("Waiting up to {} s: {text}", COMPLETE_TIMEOUT.as_secs());
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Lists the agents whose DNS cannot be queried from this host. Returns `None` if there are none.
pub(super) fn describe_unverified_dns(agents: &Agents) -> Option<String> {
    let describe = |agent: &AgentAccess| match &agent.dns {
        Some(AgentDns::Unreachable { listener }) => Some(format!("   {} (listens on {listener})\n", agent.node)),
        Some(AgentDns::Reachable { .. }) | None => None,
    };
    let lines: String = agents.reached.iter().filter_map(describe).collect();
    (!lines.is_empty()).then(|| format!("DNS was not verified on these agents; query it on their own hosts:\n{lines}"))
}

/// Returns whether to stop waiting.
fn is_settled(missing: &[MissingAnswer], waited: Duration) -> bool {
    waited > COMPLETE_TIMEOUT || (missing.iter().all(|it| it.is_refused) && (missing.is_empty() || waited > RETRY_TIME))
}

async fn find_missing(manager: &Client, agents: &Agents) -> anyhow::Result<Vec<MissingAnswer>> {
    let mut missing = Vec::new();
    for agent in &agents.reached {
        missing.extend(missing_in_catalog(manager, agent).await?);
    }
    let names = names_in_catalog(manager, &agents.datacenter).await?;
    for agent in &agents.reached {
        if let Some(AgentDns::Reachable { server, domain }) = &agent.dns {
            let unanswered = missing_in_dns(&agent.node, *server, domain, &names).await;
            missing.extend(unanswered.into_iter().map(|text| MissingAnswer { text, is_refused: false }));
        }
    }
    Ok(missing)
}

/// Returns the agent's registrations that are missing from the catalog.
async fn missing_in_catalog(manager: &Client, agent: &AgentAccess) -> anyhow::Result<Vec<MissingAnswer>> {
    let node = &agent.node;
    let services = fetch(&agent.client, agent::services()).await?;
    let Some(registered) = fetch(manager, catalog::node(node)).await? else {
        let text = format!("the catalog has no node {node}");
        return Ok(vec![MissingAnswer { text, is_refused: false }]);
    };
    let missing: Vec<_> = services.into_iter().filter(|(id, _)| !registered.services.contains_key(id)).collect();
    if missing.is_empty() {
        return Ok(Vec::new());
    }

    // Only Tribune agents report the reason.
    let blocked = fetch(&agent.client, agent::info()).await?.stats.remove("blocked_by_acls").unwrap_or_default();
    let describe = |(id, service): (String, NodeService)| {
        let reason = blocked.get(&format!("service {id}"));
        let cause = reason.map(|reason| format!(" ({})", reason.trim_end_matches('.'))).unwrap_or_default();
        let text = format!(
            "the catalog has no service {id:?} on {node}{cause}: register it with a token that has write access \
             (tribune acl token create -service-identity={})",
            service.service
        );
        MissingAnswer { text, is_refused: reason.is_some() }
    };
    Ok(missing.into_iter().map(describe).collect())
}

/// Returns the names that must resolve: all nodes, and services with a non-critical instance.
async fn names_in_catalog(manager: &Client, datacenter: &str) -> anyhow::Result<BTreeSet<String>> {
    let nodes = fetch(manager, catalog::nodes()).await?;
    let mut names: BTreeSet<String> = nodes.iter().map(|node| format!("{}.node.{datacenter}", node.node)).collect();
    for service in fetch(manager, catalog::services()).await?.into_keys().take(NAMES_MAX) {
        let instances = fetch(manager, health::service(&service)).await?;
        if instances.iter().any(|entry| entry.checks.iter().all(|check| check.status != "critical")) {
            names.insert(format!("{service}.service.{datacenter}"));
        }
    }
    Ok(names)
}

/// Returns the names that an agent fails to resolve.
async fn missing_in_dns(node: &str, server: SocketAddr, domain: &str, names: &BTreeSet<String>) -> Vec<String> {
    let query =
        async |name: &String| match dns_client::query_code(server, &format!("{name}.{domain}."), DNS_TIMEOUT).await {
            Ok(ResponseCode::NoError) => None,
            Ok(code) => Some(format!("DNS on {node}: {name}.{domain} returned {code}")),
            Err(error) => Some(format!("DNS on {node}: {name}.{domain}: {error:#}")),
        };
    stream::iter(names.iter().take(NAMES_MAX))
        .map(query)
        .buffered(QUERIES_MAX)
        .filter_map(async |found| found)
        .collect()
        .await
}

async fn fetch<T: DeserializeOwned>(client: &Client, query: ApiQuery<T>) -> anyhow::Result<T> {
    client
        .query(&query)
        .await
        .map(|response| response.value)
        .map_err(|error| request_failed("Error querying agent", &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verification_stops_early_if_all_lookups_are_denied() {
        let missing = |refused: &[bool]| -> Vec<MissingAnswer> {
            refused.iter().map(|&is_refused| MissingAnswer { text: String::new(), is_refused }).collect()
        };
        let soon = Duration::from_secs(1);
        let late = RETRY_TIME + Duration::from_secs(1);
        assert!(is_settled(&[], soon));
        assert!(!is_settled(&missing(&[true]), soon) && is_settled(&missing(&[true, true]), late));
        assert!(!is_settled(&missing(&[true, false]), late));
        assert!(is_settled(&missing(&[false]), COMPLETE_TIMEOUT + soon));
    }
}
