//! The anti-entropy sync with the catalog.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tribune_core::reconcile::registration_command;
use tribune_core::{
    AgentCommand, AgentDeregistrationTarget, Authority, Catalog, CheckDefinition, CheckId, HealthStatus,
    ServiceInstance,
};
use tribune_local::{CheckSettings, Config};

use crate::datacenter::{Datacenter, node};
use crate::{check, eventually, instance, memory, service, start, ttl};

fn id(check: &str) -> CheckId {
    CheckId::new(check).unwrap()
}

#[tokio::test(start_paused = true)]
async fn registration_without_leader_succeeds_and_syncs_later() {
    let catalog = Datacenter::new();
    catalog.leaderless.store(true, Ordering::Relaxed);
    let (agent, running) = start(memory(), &catalog).await;
    agent.register_service(service("web"), vec![ttl("c", 600)], false).await.unwrap();
    assert!(!catalog.has_service("web"));
    catalog.leaderless.store(false, Ordering::Relaxed);
    catalog.eventually("web is known", |catalog| catalog.has_service("web")).await;
    assert!(agent.stats().syncs_failed > 0);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_registration_waits_for_the_log_in_a_short_outage_but_not_in_a_long_one() {
    let catalog = Datacenter::new();
    let provisional = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    let target: Arc<dyn Catalog> = provisional.clone();
    agent.set_provisional_targets([(1, Arc::new(target) as _)].into());

    // The second outage is short too, although the provisional catalog is older.
    for name in ["web", "api"] {
        catalog.is_holding.send_replace(true);
        let registration = async {
            agent.register_service(service(name), vec![], false).await.unwrap();
            assert!(catalog.has_service(name));
        };
        let election = async {
            sleep(Duration::from_secs(3)).await;
            assert!(provisional.has_service(name));
            catalog.is_holding.send_replace(false);
        };
        tokio::join!(registration, election);
    }

    catalog.is_holding.send_replace(true);
    sleep(Duration::from_secs(5)).await;
    timeout(Duration::from_secs(1), agent.register_service(service("db"), vec![], false)).await.unwrap().unwrap();
    assert!(provisional.has_service("db") && !catalog.has_service("db"));
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn sync_reverts_external_catalog_changes() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    let open = ServiceInstance { enable_tag_override: true, ..service("open") };
    agent.register_service(service("web"), vec![ttl("c", 600)], false).await.unwrap();
    agent.register_service(open.clone(), vec![], false).await.unwrap();
    catalog.apply(registration_command(&node(), true, Some(service("unknown")), vec![]));
    catalog.apply(registration_command(&node(), true, Some(service("consul")), vec![]));

    let tagged = |instance: ServiceInstance| ServiceInstance { tags: ["x".into()].into(), ..instance };
    catalog.apply(registration_command(&node(), true, Some(tagged(service("web"))), vec![]));
    catalog.apply(registration_command(&node(), true, Some(tagged(open)), vec![]));
    // The periodic full sync needs no trigger.
    catalog.eventually("the unknown service is gone", |catalog| !catalog.has_service("unknown")).await;
    agent.sync_now().await.unwrap();
    assert!(catalog.has_service("consul"));

    let state = catalog.newest();
    let authority = tribune_core::Authority::unrestricted();
    let remote = state.view(&authority).node("n1").unwrap();
    assert!(remote.instance("web").unwrap().service.value.tags.is_empty());
    assert_eq!(remote.instance("open").unwrap().service.value.tags[0], "x");
    assert_eq!(agent.snapshot().service("open").unwrap().instance.tags[0], "x");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn reload_restores_registrations_missing_from_the_catalog() {
    let catalog = Datacenter::new();
    catalog.apply(registration_command(&node(), true, Some(service("unknown")), vec![]));
    let (agent, running) = start(memory(), &catalog).await;
    catalog.eventually("the first full sync has run", |catalog| !catalog.has_service("unknown")).await;
    agent.register_service(service("web"), vec![], false).await.unwrap();
    let target = AgentDeregistrationTarget::Instance(service("web").id);
    catalog.apply(AgentCommand::Deregister { node: node().name, target });
    assert!(!catalog.has_service("web"));

    let began = tokio::time::Instant::now();
    agent.reload(Default::default()).await.unwrap();
    catalog.eventually("web is back", |catalog| catalog.has_service("web")).await;
    assert!(began.elapsed() < memory().checks.ae_interval / 2, "it waited for the periodic full sync");
    running.stop().await;
}

/// The catalog may have lost the service, or not have got it yet.
#[tokio::test(start_paused = true)]
async fn missing_service_is_resent_without_warning() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let writer = Arc::new(log.reopen().unwrap());
    let _log = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(writer).finish());
    // With a single subscriber, tracing caches a callsite as disabled if another thread reaches it first.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default());
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    agent.register_service(service("web"), vec![ttl("c", 600)], false).await.unwrap();

    // Let the initial full sync pass, because it would restore the service. The next one is much later.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let target = AgentDeregistrationTarget::Instance(instance("web"));
    catalog.apply(AgentCommand::Deregister { node: node().name, target });
    agent.update_ttl(&id("c"), HealthStatus::Passing, "").await.unwrap();
    catalog.eventually("c passes", |catalog| catalog.status("c") == Some(HealthStatus::Passing)).await;
    running.stop().await;
    let logged = std::fs::read_to_string(log.path()).unwrap();
    assert!(logged.contains("resending both") && !logged.contains("WARN"), "{logged}");
}

#[tokio::test(start_paused = true)]
async fn status_syncs_immediately_and_output_is_deferred() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    agent.register_check(ttl("c", 3600)).await.unwrap();
    agent.update_ttl(&id("c"), HealthStatus::Passing, "one").await.unwrap();
    catalog.eventually("c passes", |catalog| catalog.status("c") == Some(HealthStatus::Passing)).await;

    let output = || {
        let catalog = catalog.clone();
        async move {
            let state = catalog.newest();
            let authority = tribune_core::Authority::unrestricted();
            state.view(&authority).node("n1").unwrap().check("c").unwrap().check.value.output.to_string()
        }
    };

    agent.update_ttl(&id("c"), HealthStatus::Passing, "two").await.unwrap();
    assert_eq!(agent.snapshot().check("c").unwrap().output.as_ref(), "two");
    tokio::time::sleep(Duration::from_secs(140)).await;
    assert_eq!(output().await, "one", "a new output is held back for at least half the interval");

    tokio::time::sleep(Duration::from_secs(320)).await;
    assert_eq!(output().await, "two");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unchanged_ttl_renewals_cause_no_writes() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    for n in 0..1000 {
        agent.register_check(ttl(&format!("c{n}"), 3600)).await.unwrap();
        agent.update_ttl(&id(&format!("c{n}")), HealthStatus::Passing, "ok").await.unwrap();
    }

    catalog.eventually("all pass", |catalog| catalog.status("c999") == Some(HealthStatus::Passing)).await;
    agent.sync_now().await.unwrap();
    let writes = catalog.writes.load(Ordering::Relaxed);
    let before = agent.snapshot();
    for n in 0..10_000 {
        agent.update_ttl(&id(&format!("c{}", n % 1000)), HealthStatus::Passing, "ok").await.unwrap();
    }
    assert_eq!(catalog.writes.load(Ordering::Relaxed), writes);
    assert!(std::sync::Arc::ptr_eq(&before, &agent.snapshot()), "nothing was published");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn ttl_expires_and_critical_service_is_deregistered() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    let mut check = ttl("c", 10);
    check.definition.deregister_critical_service_after = Some(Duration::from_secs(60));
    check.status = HealthStatus::Passing;
    agent.register_service(service("web"), vec![check], false).await.unwrap();
    let start = tokio::time::Instant::now();
    let output = eventually(&agent, "c", |status, _| status == HealthStatus::Critical).await;
    assert_eq!(output, "TTL expired");
    assert!(start.elapsed() >= Duration::from_secs(9), "{:?}", start.elapsed());
    catalog.eventually("web is removed", |catalog| !catalog.has_service("web")).await;
    assert!(agent.snapshot().service("web").is_none());
    assert!(start.elapsed() >= Duration::from_secs(69), "{:?}", start.elapsed());
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn alias_checks_track_local_and_remote_services() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    agent.register_service(service("web"), vec![ttl("c", 3600)], false).await.unwrap();
    let alias = |node: &str| CheckDefinition {
        alias_node: node.into(),
        alias_service: "web".into(),
        ..CheckDefinition::default()
    };

    agent.register_check(check("remote", alias("n2"))).await.unwrap();
    agent.register_service(service("front"), vec![check("local", alias(""))], false).await.unwrap();
    assert_eq!(agent.snapshot().check("local").unwrap().status, HealthStatus::Critical);
    agent.update_ttl(&id("c"), HealthStatus::Passing, "").await.unwrap();
    // The watch of the other node is a check of this node, which counts for each of its services.
    eventually(&agent, "local", |_, output| output.contains("\"remote\" failing")).await;

    let other = tribune_core::Node { name: tribune_core::NodeName::new("n2").unwrap(), id: "".into(), ..node() };
    catalog.apply(registration_command(&other, false, Some(service("web")), vec![]));
    eventually(&agent, "remote", |status, _| status == HealthStatus::Passing).await;
    eventually(&agent, "local", |status, output| status == HealthStatus::Passing && output == "All checks passing.")
        .await;
    agent.deregister_service(&instance("web")).await.unwrap();
    eventually(&agent, "local", |status, _| status == HealthStatus::Critical).await;
    running.stop().await;
}

#[tokio::test]
async fn sync_resumes_after_pause() {
    let catalog = Datacenter::new();
    let checks = CheckSettings { ae_interval: Duration::from_secs(3600), ..CheckSettings::default() };
    let (agent, running) = start(Config { checks, ..memory() }, &catalog).await;
    let pause = agent.pause_sync();
    agent.register_service(service("web"), vec![], false).await.unwrap();
    assert!(!catalog.has_service("web"));
    drop(pause);
    catalog.eventually("web is known", |catalog| catalog.has_service("web")).await;
    running.stop().await;
}

/// All agents compare with the same few servers.
#[tokio::test(start_paused = true)]
async fn sync_interval_scales_with_cluster_size() {
    let compared = async |nodes| {
        let catalog = Datacenter::new();
        catalog.nodes.store(nodes, Ordering::Relaxed);
        let (_agent, running) = start(memory(), &catalog).await;
        tokio::time::sleep(Duration::from_secs(2 * 3600)).await;
        running.stop().await;
        catalog.reads.load(Ordering::Relaxed)
    };
    // One full sync every one to two minutes. Eight times as many nodes quadruple the interval.
    assert!((60..=121).contains(&compared(128).await));
    assert!((15..=31).contains(&compared(1024).await));
}

#[tokio::test(start_paused = true)]
async fn a_full_sync_is_repeated_after_a_pause_that_interrupted_it() {
    let catalog = Datacenter::new();
    catalog.is_holding.send_replace(true);
    let (agent, running) = start(memory(), &catalog).await;
    sleep(Duration::from_secs(1)).await;
    let pause = agent.pause_sync();
    catalog.is_holding.send_replace(false);
    sleep(Duration::from_secs(1)).await;
    assert!(!agent.sync_progress().has_synced);

    drop(pause);
    sleep(Duration::from_secs(1)).await;
    assert!(agent.sync_progress().has_synced);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_agent_stalls_until_its_results_are_delivered() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    agent.register_check(ttl("c", 3600)).await.unwrap();
    sleep(Duration::from_secs(30)).await;
    assert!(agent.sync_progress().has_synced && !agent.sync_progress().is_stalled());

    catalog.leaderless.store(true, Ordering::Relaxed);
    sleep(Duration::from_secs(130)).await;
    assert!(agent.sync_progress().is_stalled());

    agent.update_ttl(&id("c"), HealthStatus::Passing, "").await.unwrap();
    sleep(Duration::from_secs(30)).await;
    catalog.is_holding.send_replace(true);
    catalog.leaderless.store(false, Ordering::Relaxed);
    sleep(Duration::from_secs(30)).await;
    assert!(agent.sync_progress().is_stalled(), "only the read has succeeded");

    catalog.is_holding.send_replace(false);
    agent.wait_for_sync().await;
    assert!(!agent.sync_progress().is_stalled());
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_held_write_is_overtaken_only_by_those_of_other_services() {
    for held in [3, 20].map(Duration::from_secs) {
        let catalog = Datacenter::new();
        let (agent, running) = start(memory(), &catalog).await;
        let deploy = async |port| {
            agent.register_service(ServiceInstance { port, ..service("web") }, vec![], false).await.unwrap();
        };
        let port =
            || catalog.newest().view(&Authority::Unrestricted).instances("web").next().unwrap().service.value.port;
        deploy(1).await;
        sleep(Duration::from_secs(1)).await;

        *catalog.next_write_delay.lock().unwrap() = Some(held);
        let later = async {
            sleep(Duration::from_secs(1)).await;
            timeout(Duration::from_secs(10), deploy(3)).await.expect("the wait is bounded");
        };
        let meanwhile = async {
            sleep(Duration::from_secs(2)).await;
            agent.register_service(service("db"), vec![], false).await.unwrap();
            assert!(catalog.has_service("db"));
            assert_eq!(port(), 1, "the held write would revert this one");
        };
        tokio::join!(deploy(2), later, meanwhile);
        catalog.eventually("the last deployment has arrived", |_| port() == 3).await;
        running.stop().await;
    }
}
