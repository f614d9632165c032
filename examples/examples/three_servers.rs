//! Like `watch_service`, but with one client for three servers: when a server is down, the client fails over to the
//! next.
//!
//! ```text
//! cargo run -- demo                                               # in one terminal; press l to kill the leader
//! cargo run -p tribune-examples --example three_servers           # in another
//! ```
//!
//! To use other servers, pass their addresses as arguments in order of preference.

use std::time::Duration;

use anyhow::Context;
use tribune_client::{AgentAddress, Client, Config, ResponseSource, health, status};

/// The three servers of the demo's first datacenter.
const DEMO: [&str; 3] = ["127.0.0.1:8500", "127.0.0.1:8510", "127.0.0.1:8520"];
/// Number of queries, sent one second apart.
const QUERIES: u32 = 10;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let named: Vec<String> = std::env::args().skip(1).collect();
    let texts = if named.is_empty() { DEMO.map(str::to_owned).to_vec() } else { named };
    let addresses = texts.iter().map(|text| text.parse()).collect::<Result<Vec<AgentAddress>, _>>()?;
    let client = Client::new(Config { addresses, ..Config::default() })?;
    let peers = client.query(&status::peers()).await.with_context(|| {
        format!("no response from any of {}; start `cargo run -- demo`, or pass server addresses", texts.join(", "))
    })?;
    println!("servers in the datacenter: {}", peers.value.join(", "));

    // The client retries a failed read on the next server, so no failover code is needed here.
    let web = health::service("web").passing();
    let leader = status::leader();
    for _ in 0..QUERIES {
        let found = client.query(&web).await?;
        let leads = client.query(&leader).await.map(|response| response.value).unwrap_or_default();
        let freshness = match found.source {
            ResponseSource::Agent => String::new(),
            ResponseSource::LastKnown { age } => {
                format!(" (no server reachable; cached {} s ago)", age.as_secs())
            }
        };
        println!("{} instances of web at index {}, leader {leads}{freshness}", found.value.len(), found.index);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}
