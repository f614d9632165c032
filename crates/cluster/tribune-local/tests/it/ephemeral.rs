//! Ephemeral services, which are not saved but outlast a restart in the catalog.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;
use tribune_core::ephemeral::{EPHEMERAL_KEY, FAILOVER_GRACE};
use tribune_core::{Catalog, CheckDefinition, HealthStatus, ServiceInstance};
use tribune_local::Error;

use crate::datacenter::Datacenter;
use crate::{check, memory, service, start};

fn ephemeral(name: &str) -> ServiceInstance {
    ServiceInstance { meta: [(EPHEMERAL_KEY.into(), "true".into())].into_iter().collect(), ..service(name) }
}

/// Returns a catalog in which an agent has left the ephemeral services `back` and `gone`, and the ordinary one `old`.
async fn left_behind() -> Arc<Datacenter> {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    ["back", "gone"].into_iter().try_for_each(|name| agent.register_ephemeral(&ephemeral(name), vec![])).unwrap();
    agent.register_service(service("old"), vec![], false).await.unwrap();
    catalog.eventually("all are synced", |catalog| catalog.has_service("back") && catalog.has_service("gone")).await;
    running.stop().await;
    catalog
}

fn services(catalog: &Datacenter) -> Vec<&'static str> {
    ["back", "gone", "old"].into_iter().filter(|name| catalog.has_service(name)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_restarted_agent_removes_ephemeral_services_only_after_the_grace_period() {
    let catalog = left_behind().await;
    let provisional = left_behind().await;
    let (agent, running) = start(memory(), &catalog).await;
    let target: Arc<dyn Catalog> = provisional.clone();
    agent.set_provisional_targets([(1, Arc::new(target) as _)].into());
    sleep(FAILOVER_GRACE - Duration::from_secs(1)).await;
    assert_eq!([services(&catalog), services(&provisional)], [["back", "gone"]; 2]);
    agent.register_ephemeral(&ephemeral("back"), vec![]).unwrap();
    sleep(Duration::from_secs(2)).await;
    assert_eq!([services(&catalog), services(&provisional)], [["back"]; 2]);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_grace_period_starts_when_there_is_a_leader() {
    let catalog = left_behind().await;
    catalog.leaderless.store(true, Ordering::Relaxed);
    let (_agent, running) = start(memory(), &catalog).await;
    sleep(2 * FAILOVER_GRACE).await;
    catalog.leaderless.store(false, Ordering::Relaxed);
    catalog.eventually("the full sync has run", |catalog| !catalog.has_service("old")).await;
    sleep(FAILOVER_GRACE / 2).await;
    assert_eq!(services(&catalog), ["back", "gone"]);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_service_that_returns_at_once_loses_its_failing_checks() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    agent.register_ephemeral(&ephemeral("web"), vec![check("off", CheckDefinition::default())]).unwrap();
    agent.wait_for_sync().await;
    assert_eq!(catalog.status("off"), Some(HealthStatus::Critical));
    agent.deregister_ephemeral(&service("web").id);
    agent.register_ephemeral(&ephemeral("web"), vec![]).unwrap();
    agent.wait_for_sync().await;
    assert_eq!((catalog.has_service("web"), catalog.status("off")), (true, None));
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn ephemeral_changes_do_not_touch_a_saved_service() {
    let (agent, running) = start(memory(), &Datacenter::new()).await;
    agent.register_ephemeral(&ephemeral("web"), vec![check("alive", CheckDefinition::default())]).unwrap();
    agent.register_service(service("web"), vec![], false).await.unwrap();
    assert!(matches!(agent.register_ephemeral(&ephemeral("web"), vec![]), Err(Error::NotEphemeral(_))));
    agent.deregister_ephemeral(&service("web").id);
    let snapshot = agent.snapshot();
    assert_eq!((&snapshot.service("web").unwrap().instance, snapshot.checks().len()), (&service("web"), 0));
    running.stop().await;
}
