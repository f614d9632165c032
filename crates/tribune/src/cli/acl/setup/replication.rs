//! Waits for ACL replication in a secondary datacenter, whose agents cannot resolve a token before it has arrived.

use std::time::Duration;

use anyhow::bail;
use tokio::time::{Instant, sleep};
use tribune_client::acl::TokenEntry;
use tribune_client::{Client, acl, operator};

use crate::cli::output::request_failed;

/// Maximum time to wait for replication. A rejected secondary retries every five seconds.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between replication status checks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until the agent's datacenter replicates, if it is a secondary. It may have been admitted a moment ago.
pub(super) async fn wait_until_in_sync(manager: &Client) -> anyhow::Result<()> {
    let Some(problem) = replication_problem(manager).await? else { return Ok(()) };
    eprintln!("Waiting up to {} s: {problem}", REPLICATION_TIMEOUT.as_secs());

    let deadline = Instant::now() + REPLICATION_TIMEOUT;
    while let Some(problem) = replication_problem(manager).await? {
        if Instant::now() > deadline {
            bail!(
                "{problem}\nJoin this datacenter to the primary, run `tribune federation add NAME` there with the \
                 name of this one, and run this command again."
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

/// Describes the problem, if this is a secondary that is not in sync.
async fn replication_problem(manager: &Client) -> anyhow::Result<Option<String>> {
    let status = manager.query(&operator::acl_replication()).await;
    let status = status.map_err(|error| request_failed("Error reading the ACL replication status", &error))?.value;
    let time = |text: &str| text.parse::<jiff::Timestamp>().ok();
    let is_in_sync = status.replicated_index > 0 && time(&status.last_success) >= time(&status.last_error);
    let message = status.last_error_message.as_str();
    let reason = if message.is_empty() { "no response yet" } else { message };
    let problem = format!("ACLs are not being replicated from {}: {reason}", status.source_datacenter);
    Ok((status.enabled && !is_in_sync).then_some(problem))
}
