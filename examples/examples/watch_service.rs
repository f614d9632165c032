//! The consumer side of `single_node`: watches a service and prints every change. Exits after making a few changes of
//! its own; given a service name as an argument, watches that service until interrupted.
//!
//! ```text
//! cargo run -p tribune-examples --example watch_service -- web
//! ```

use futures::StreamExt;
use tribune_client::agent::ServiceDefinition;
use tribune_client::{Client, Watch, health};
use tribune_examples::connect;

type Instances = Vec<health::HealthEntry>;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = connect().await?;
    if let Some(name) = std::env::args().nth(1) {
        let mut changes = client.watch(health::service(&name).passing());
        loop {
            print_instances(&name, &mut changes).await;
        }
    }

    let mut changes = client.watch(health::service("stall").passing());
    print_instances("stall", &mut changes).await;
    register_stall(&client, 7001).await?;
    print_instances("stall", &mut changes).await;
    register_stall(&client, 7002).await?;
    print_instances("stall", &mut changes).await;
    for port in [7001, 7002] {
        client.deregister_service(&format!("stall-{port}")).await?;
        print_instances("stall", &mut changes).await;
    }
    Ok(())
}

/// Waits for the next change and prints it.
async fn print_instances(name: &str, changes: &mut Watch<Instances>) {
    match changes.next().await {
        Some(Ok(response)) => {
            let ports: Vec<u16> = response.value.iter().map(|entry| entry.service.port).collect();
            println!("index {}: {name} is available on ports {ports:?}", response.index);
        }
        Some(Err(error)) => println!("watch failed, keeping the last result: {error}"),
        None => {}
    }
}

async fn register_stall(client: &Client, port: u16) -> anyhow::Result<()> {
    let id = format!("stall-{port}");
    let stall = ServiceDefinition { name: "stall".into(), id, port, ..ServiceDefinition::default() };
    Ok(client.register_service(&stall).await?)
}
