//! Like `watch_service`, but across datacenters: prefers local instances and fails over to another datacenter while
//! none of them is healthy. Exits after making a few changes of its own; given a service name as an argument, watches
//! that service until interrupted.
//!
//! ```text
//! cargo run -- demo                                               # in one terminal
//! cargo run -p tribune-examples --example two_datacenters         # in another
//! ```

use futures::StreamExt;
use tribune_client::agent::ServiceDefinition;
use tribune_client::{Client, Error, Watch, agent, catalog, health};
use tribune_examples::connect;

type Instances = Vec<health::HealthEntry>;

/// A demo service that runs only in the second datacenter.
const BILLING: &str = "billing";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = connect().await?;
    if let Some(name) = std::env::args().nth(1) {
        let mut local = client.watch(health::service(&name).passing());
        loop {
            follow(&client, &name, &mut local).await?;
        }
    }
    let mut local = client.watch(health::service(BILLING).passing());
    follow(&client, BILLING, &mut local).await?;

    println!("registering a local instance");
    let nearby = ServiceDefinition {
        name: BILLING.into(),
        id: "billing-nearby".into(),
        port: 9099,
        ..ServiceDefinition::default()
    };
    client.register_service(&nearby).await?;
    follow(&client, BILLING, &mut local).await?;

    println!("deregistering the local instance");
    client.deregister_service("billing-nearby").await?;
    follow(&client, BILLING, &mut local).await
}

/// Waits for the next local change and prints the instances to use from now on.
async fn follow(client: &Client, name: &str, local: &mut Watch<Instances>) -> anyhow::Result<()> {
    let Some(change) = local.next().await else { return Ok(()) };
    let own = match change {
        Ok(response) => response.value,
        // The local agents are unreachable, so other datacenters cannot be queried through them either.
        Err(error) => {
            println!("watch failed: {error}");
            return Ok(());
        }
    };
    if !own.is_empty() {
        print_instances("this datacenter", &own);
        return Ok(());
    }
    match find_elsewhere(client, name).await? {
        Some((datacenter, found)) => print_instances(&datacenter, &found),
        None => println!("{name} has no healthy instance anywhere"),
    }
    Ok(())
}

/// Returns the nearest remote datacenter that has healthy instances.
async fn find_elsewhere(client: &Client, name: &str) -> Result<Option<(String, Instances)>, Error> {
    let own = client.query(&agent::info()).await?.value.config.datacenter;
    // The agent sorts datacenters nearest first.
    for datacenter in client.query(&catalog::datacenters()).await?.value {
        if datacenter == own {
            continue;
        }
        let query = health::service(name).passing().datacenter(&datacenter);
        match client.query(&query).await.and_then(tribune_client::ApiQueryResponse::require_fresh) {
            Ok(found) if found.is_empty() => println!("{datacenter} has no healthy instance either"),
            Ok(found) => return Ok(Some((datacenter, found))),
            Err(error) => println!("failed to query {datacenter}: {error}"),
        }
    }
    Ok(None)
}

fn print_instances(location: &str, instances: &[health::HealthEntry]) {
    for health::HealthEntry { node, service, .. } in instances {
        let address = if service.address.is_empty() { &node.address } else { &service.address };
        println!("use {} at {address}:{} in {location}", service.id, service.port);
    }
}
