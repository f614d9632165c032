//! Registers a service with one agent, renews its check, discovers it and deregisters it. Start here.
//!
//! ```text
//! cargo run -- agent -dev                                         # in one terminal
//! cargo run -p tribune-examples --example single_node             # in another
//! ```

use std::time::Duration;

use futures::StreamExt;
use tribune_client::agent::{AgentCheckDefinition, HealthStatus, ServiceDefinition};
use tribune_client::health;
use tribune_examples::connect;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = connect().await?;

    // A TTL check: the service must renew it, or it turns critical after ten seconds.
    let mut alive = AgentCheckDefinition { id: "hello-alive".into(), ..AgentCheckDefinition::default() };
    alive.probe.ttl = Some(Duration::from_secs(10));
    let hello = ServiceDefinition {
        name: "hello".into(),
        port: 8080,
        tags: vec!["example".into()],
        checks: vec![alive],
        ..ServiceDefinition::default()
    };
    client.register_service(&hello).await?;
    println!("registered {} on port {}", hello.name, hello.port);

    // Clients only discover the instance once its check passes. The watch reports when the catalog has the result.
    let mut changes = client.watch(health::service("hello").passing());
    client.update_ttl_check("hello-alive", HealthStatus::Passing, "all is well").await?;
    while let Some(change) = changes.next().await {
        let found = change?;
        println!("passing instances at index {}: {}", found.index, found.value.len());
        for health::HealthEntry { node, service, .. } in &found.value {
            println!("  {} on {} at {}:{}", service.id, node.node, node.address, service.port);
        }
        if !found.value.is_empty() {
            break;
        }
    }

    client.deregister_service("hello").await?;
    println!("deregistered");
    Ok(())
}
