//! Integration tests for the local agent: registration, TTL renewal, probes, sync and restarts.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod datacenter;
mod ephemeral;
mod external_probes;
mod maintenance;
mod probes;
mod redirects;
mod registrations;
mod restarts;
mod sync;
mod tokens;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use tribune_core::{CheckDefinition, CheckId, CheckSpec, HealthStatus, InstanceId, ServiceInstance, ServiceName};
use tribune_local::{Config, FileDefinitions, LocalAgent, LocalAgentTasks, StoreLocation};

use datacenter::{Datacenter, node};

fn memory() -> Config {
    Config::new(node(), StoreLocation::Memory)
}

async fn start(config: Config, catalog: &Arc<Datacenter>) -> (LocalAgent, LocalAgentTasks) {
    let nodes = catalog.clone();
    let node_count = move || nodes.nodes.load(Ordering::Relaxed);
    LocalAgent::start(config, catalog.clone(), node_count, FileDefinitions::default()).await.unwrap()
}

fn instance(id: &str) -> InstanceId {
    InstanceId::new(id).unwrap()
}

fn service(id: &str) -> ServiceInstance {
    ServiceInstance { port: 80, ..ServiceInstance::new(instance(id), ServiceName::new(id).unwrap()) }
}

fn check(id: &str, definition: CheckDefinition) -> CheckSpec {
    CheckSpec::new(CheckId::new(id).unwrap(), id, definition)
}

fn ttl(id: &str, seconds: u64) -> CheckSpec {
    let ttl = Some(Duration::from_secs(seconds));
    check(id, CheckDefinition { ttl, ..CheckDefinition::default() })
}

/// Waits until a check of the agent reaches the expected state, and returns its output.
async fn eventually(agent: &LocalAgent, id: &str, is_expected: impl Fn(HealthStatus, &str) -> bool) -> String {
    let until = Instant::now() + Duration::from_secs(300);
    loop {
        let snapshot = agent.snapshot();
        let Some(check) = snapshot.check(id) else { panic!("there is no check {id}") };
        if is_expected(check.status, &check.output) {
            return check.output.to_string();
        }
        assert!(Instant::now() < until, "{id} stayed {} ({})", check.status, check.output);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
