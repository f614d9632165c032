//! Shared setup for the examples: connects to the agent, or explains how to start one.

use anyhow::Context;
use tribune_client::{Client, Config, agent};

/// Returns a client for the agent at `CONSUL_HTTP_ADDR`, or for the local agent if that is unset. Fails if the agent
/// does not respond.
pub async fn connect() -> anyhow::Result<Client> {
    let mut config = Config::default();
    if let Ok(address) = std::env::var("CONSUL_HTTP_ADDR") {
        config.addresses = vec![address.parse()?];
    }
    let client = Client::new(config)?;
    let info = client.query(&agent::info()).await.context(
        "no agent responded; start one in another terminal with `cargo run -- agent -dev`, or set \
         CONSUL_HTTP_ADDR to another agent's address",
    )?;
    println!("agent {} in datacenter {}", info.value.config.node_name, info.value.config.datacenter);
    Ok(client)
}
