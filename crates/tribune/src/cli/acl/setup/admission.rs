//! Admits a secondary datacenter to ACL replication. Until then its agents cannot resolve any token, including the
//! operator's.

use std::time::Duration;

use anyhow::{Context, bail};
use tokio::time::{Instant, sleep};
use tribune_client::acl::TokenEntry;
use tribune_client::{Client, acl, catalog, operator};

use crate::cli::output::{print, request_failed};

/// Maximum time to wait for replication. A rejected secondary retries every five seconds.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between replication status checks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Admits the agent's datacenter if it is a secondary that does not replicate, and waits until it does.
pub(super) async fn admit_own_datacenter(manager: &Client) -> anyhow::Result<()> {
    let Some((primary, _)) = replication_problem(manager).await? else { return Ok(()) };
    let datacenters = manager.query(&catalog::datacenters()).await;
    let datacenters = datacenters.map_err(|error| request_failed("Error listing datacenters", &error))?.value;
    // The list is sorted by distance, so the local datacenter is first.
    let own = datacenters.first().context("the agent returned no datacenters")?;
    let admitted = manager.admit_datacenter(own, Some(&primary)).await;
    admitted.map_err(|error| request_failed(&format!("Failed to admit datacenter {own} in {primary}"), &error))?;
    print(format!("Datacenter {own} is admitted to replicate ACLs from {primary}.\n"))?;

    let deadline = Instant::now() + REPLICATION_TIMEOUT;
    while let Some((_, error)) = replication_problem(manager).await? {
        if Instant::now() > deadline {
            bail!(
                "{own} is not replicating ACLs from {primary} yet ({error}): check tribune status, then run this \
                 command again"
            );
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until a new token has been replicated to the agent's datacenter. An agent that received the token earlier
/// would cache it as unknown.
pub(super) async fn wait_for_token(manager: &Client, accessor: &str) -> anyhow::Result<()> {
    let deadline = Instant::now() + REPLICATION_TIMEOUT;
    while let Err(error) = manager.query(&acl::read::<TokenEntry>(accessor)).await {
        if Instant::now() > deadline {
            return Err(request_failed(&format!("Token {accessor} has not been replicated"), &error));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Lists the other datacenters that are not admitted. They are not admitted automatically, because any server with a
/// certificate can appear in this list.
pub(super) async fn describe_unadmitted(manager: &Client, own: &str) -> String {
    let (Ok(known), Ok(admitted)) =
        (manager.query(&catalog::datacenters()).await, manager.query(&acl::admissions()).await)
    else {
        return String::new();
    };
    let is_missing = |name: &&String| *name != own && !admitted.value.iter().any(|it| it.datacenter == **name);
    let describe =
        |name| format!("Datacenter {name} is not admitted. If it is yours, run tribune acl setup there too.\n");
    known.value.iter().filter(is_missing).map(describe).collect()
}

/// Returns the primary datacenter and the last error, if this is a secondary that is not in sync.
async fn replication_problem(manager: &Client) -> anyhow::Result<Option<(String, String)>> {
    let status = manager.query(&operator::acl_replication()).await;
    let status = status.map_err(|error| request_failed("Error reading the ACL replication status", &error))?.value;
    let time = |text: &str| text.parse::<jiff::Timestamp>().ok();
    let is_in_sync = status.replicated_index > 0 && time(&status.last_success) >= time(&status.last_error);
    Ok((status.enabled && !is_in_sync).then_some((status.source_datacenter, status.last_error_message)))
}
