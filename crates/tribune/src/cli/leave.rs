//! `tribune leave`: gracefully removes the agent from its datacenter and stops it.

use std::time::Duration;

use tokio::time::timeout;
use tribune_client::{Client, agent, ca};

use super::connection::ConnectionArguments;
use super::output::{CommandResult, replace_controls, succeed_with};

/// How long the question about the CA may delay a leave, which must also work without a leader.
const CA_STATUS_WAIT: Duration = Duration::from_secs(2);

pub(super) fn run(connection: &ConnectionArguments) -> CommandResult {
    connection.require_chosen_agent()?;
    let advice = connection.send("Error leaving", async |client| {
        client.resolve_agents().await;
        let advice = timeout(CA_STATUS_WAIT, Box::pin(signing_key_advice(&client))).await;
        client.leave_datacenter().await?;
        Ok(advice.ok().flatten().unwrap_or_default())
    })?;
    succeed_with(format!("Graceful leave complete\n{advice}"))
}

/// Says how to end the agent's signing key, if it is known to be a server with the built-in CA.
async fn signing_key_advice(client: &Client) -> Option<String> {
    let own = client.query(&agent::info()).await.ok()?.value.config;
    if !own.server {
        return None;
    }
    client.query(&ca::status()).await.ok()?;
    let node = replace_controls(&own.node_name);
    Some(format!(
        "This server keeps its keys, and returns when it is started. To retire it, run `tribune reset` on it.\nTo lock it out, run on another host: tribune expel {node}\n"
    ))
}
