//! The agent's node and the datacenters that it knows, for commands whose token may be that of one service.

use std::time::Duration;

use anyhow::ensure;
use tribune_client::{Client, Error, agent, catalog};

/// The list of datacenters only improves an error, so no command waits long for it.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the name of the agent's node. Any visible check has it, and only without one is `agent:read` needed.
pub(in crate::cli) async fn read_agent_node(client: &Client) -> Result<String, Error> {
    if let Some(check) = client.query(&agent::checks()).await?.value.into_values().next() {
        return Ok(check.node);
    }
    Ok(client.query(&agent::info()).await?.value.config.node_name)
}

/// Fails for a misspelled datacenter, which a command that outlasts outages would otherwise wait for.
pub(in crate::cli) async fn refuse_unknown_datacenter(client: &Client, name: Option<&str>) -> anyhow::Result<()> {
    let Some(name) = name else { return Ok(()) };
    let Ok(Ok(known)) = tokio::time::timeout(LIST_TIMEOUT, client.query(&catalog::datacenters())).await else {
        return Ok(());
    };
    let is_known = known.value.iter().any(|it| it.eq_ignore_ascii_case(name));
    ensure!(is_known, "No such datacenter {name:?}. The agent knows: {}", known.value.join(", "));
    Ok(())
}
