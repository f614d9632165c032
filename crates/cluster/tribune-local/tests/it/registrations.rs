//! Tests for changing registrations and persisting them across restarts.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use tribune_core::{CheckDefinition, CheckId, CheckSpec, HealthStatus, MeshRole, ServiceInstance};
use tribune_local::{CheckSettings, Config, Error, FileDefinitions, LocalAgent, ScriptPolicy, StoreLocation};

use crate::datacenter::{Datacenter, node};
use crate::{check, instance, memory, service, start, ttl};

pub(crate) fn on_disk(directory: &tempfile::TempDir) -> Config {
    Config::new(node(), StoreLocation::Directory(directory.path().to_owned()))
}

#[tokio::test]
async fn repeated_registration_skips_write_and_keeps_status() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    agent.register_service(service("web"), vec![ttl("c", 60)], false).await.unwrap();
    agent.update_ttl(&CheckId::new("c").unwrap(), HealthStatus::Passing, "fine").await.unwrap();
    catalog.eventually("c passes", |catalog| catalog.status("c") == Some(HealthStatus::Passing)).await;

    let writes = catalog.writes.load(Ordering::Relaxed);
    let before = agent.snapshot();
    agent.register_service(service("web"), vec![ttl("c", 60)], false).await.unwrap();
    assert_eq!(catalog.writes.load(Ordering::Relaxed), writes);
    assert_eq!(agent.snapshot().check("C").unwrap(), before.check("c").unwrap());

    // A redefined check keeps its status too. An omitted check is removed only on request.
    agent.register_service(service("web"), vec![ttl("c", 90), ttl("d", 60)], false).await.unwrap();
    assert_eq!(agent.snapshot().check("c").unwrap().status, HealthStatus::Passing);
    agent.register_service(service("web"), vec![ttl("d", 60)], false).await.unwrap();
    assert_eq!(agent.snapshot().checks_of("web").count(), 2);
    agent.register_service(service("web"), vec![ttl("d", 60)], true).await.unwrap();
    assert!(agent.snapshot().check("c").is_none());
    catalog.eventually("c is gone", |catalog| catalog.status("c").is_none()).await;
    running.stop().await;
}

#[tokio::test]
async fn registrations_survive_restart() {
    let directory = tempfile::tempdir().unwrap();
    let catalog = Datacenter::new();
    let (agent, running) = start(on_disk(&directory), &catalog).await;
    let many =
        (0..64).map(|n| agent.register_service(service(&format!("s{n}")), vec![ttl(&format!("c{n}"), 600)], false));
    join_all(many).await.into_iter().for_each(|done| done.unwrap());
    agent.update_ttl(&CheckId::new("c1").unwrap(), HealthStatus::Warning, "so so").await.unwrap();
    agent.deregister_service(&instance("s2")).await.unwrap();
    agent.set_maintenance(None, true, "disk swap").await.unwrap();

    let before = agent.snapshot();
    // The file as a power cut would leave it: never closed.
    let cut = tempfile::tempdir().unwrap();
    std::fs::copy(directory.path().join("local.redb"), cut.path().join("local.redb")).unwrap();
    running.stop().await;

    let (agent, running) = start(on_disk(&cut), &catalog).await;
    let after = agent.snapshot();
    assert_eq!(after.services().len(), 63);
    assert!(after.services().eq(before.services()));
    assert!(after.checks().map(|check| &check.spec).eq(before.checks().map(|check| &check.spec)));
    let restored = after.check("c1").unwrap();
    assert_eq!((restored.status, &*restored.output), (HealthStatus::Warning, "so so"));
    assert_eq!(after.check("_node_maintenance").unwrap().kind.as_str(), "maintenance");
    running.stop().await;
}

#[tokio::test]
async fn corrupt_store_fails_startup_and_is_preserved() {
    let directory = tempfile::tempdir().unwrap();
    let catalog = Datacenter::new();
    let (agent, running) = start(on_disk(&directory), &catalog).await;
    agent.register_service(service("web"), vec![ttl("c", 60)], false).await.unwrap();
    running.stop().await;

    let path = directory.path().join("local.redb");
    let whole = std::fs::read(&path).unwrap();
    let mut flipped = whole.clone();
    let names = whole.windows(3).enumerate().filter(|(_, bytes)| bytes == b"web");
    names.for_each(|(at, _)| flipped[at] ^= 1);

    let damages = [Vec::new(), b"not a database at all".to_vec(), whole[..5000].to_vec(), flipped];
    for damage in damages {
        std::fs::write(&path, &damage).unwrap();
        let started = LocalAgent::start(on_disk(&directory), catalog.clone(), || 1, FileDefinitions::default()).await;
        let error = started.map(|_| ()).unwrap_err();
        assert!(matches!(error, Error::DamagedStore { .. }), "{error}");
        assert!(error.to_string().contains("local.redb"), "{error}");
        assert!(!std::fs::read(&path).unwrap().is_empty() || damage.is_empty());
    }

    std::fs::write(&path, &whole).unwrap();
    let (agent, running) = start(on_disk(&directory), &catalog).await;
    assert!(agent.snapshot().service("web").is_some());
    running.stop().await;
}

#[tokio::test]
async fn file_definitions_override_registrations_until_removed() {
    let directory = tempfile::tempdir().unwrap();
    let catalog = Datacenter::new();
    let (agent, running) = start(on_disk(&directory), &catalog).await;
    agent.register_service(service("web"), vec![], false).await.unwrap();
    agent.register_service(service("kept"), vec![], false).await.unwrap();

    let web = tribune_core::ServiceInstance { port: 8080, ..service("web") };
    let file = FileDefinitions {
        services: vec![(web, vec![ttl("c", 600)])],
        checks: vec![ttl("mem", 600)],
        ..Default::default()
    };

    agent.reload(file.clone()).await.unwrap();
    agent.update_ttl(&CheckId::new("c").unwrap(), HealthStatus::Passing, "").await.unwrap();
    agent.reload(file).await.unwrap();
    let snapshot = agent.snapshot();
    assert_eq!(snapshot.service("web").unwrap().instance.port, 8080);
    assert_eq!(snapshot.check("c").unwrap().status, HealthStatus::Passing);
    catalog.eventually("mem is known", |catalog| catalog.status("mem").is_some()).await;

    agent.reload(FileDefinitions::default()).await.unwrap();
    let names: Vec<_> = agent.snapshot().services().map(|service| service.instance.id.to_string()).collect();
    assert_eq!(names, ["kept"]);
    catalog.eventually("web is gone", |catalog| !catalog.has_service("web")).await;
    catalog.eventually("mem is gone", |catalog| catalog.status("mem").is_none()).await;
    running.stop().await;
    let (agent, running) = start(on_disk(&directory), &catalog).await;
    assert_eq!(agent.snapshot().services().len(), 1);
    running.stop().await;
}

#[tokio::test]
async fn invalid_operations_return_specific_errors() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    let script = CheckDefinition {
        script_args: ["true".into()].into(),
        interval: Some(Duration::from_secs(1)),
        ..CheckDefinition::default()
    };

    let docker = CheckDefinition { docker_container_id: "c".into(), ..script.clone() };
    let refused = agent.register_check(check("s", script.clone())).await;
    assert!(matches!(refused, Err(Error::RemoteScriptsDisabled)));
    assert!(matches!(agent.register_check(check("d", docker)).await, Err(Error::RemoteScriptsDisabled)));

    let refused = agent.register_check(check("x", CheckDefinition::default())).await;
    assert!(matches!(refused, Err(Error::InvalidCheck { .. })));
    let mut orphan = ttl("o", 10);
    orphan.service_id = Some(instance("none"));
    assert!(matches!(agent.register_check(orphan).await, Err(Error::UnknownService(_))));
    assert!(matches!(agent.deregister_service(&instance("none")).await, Err(Error::UnknownService(_))));

    let id = CheckId::new("none").unwrap();
    assert!(matches!(agent.deregister_check(&id).await, Err(Error::UnknownCheck(_))));
    assert!(matches!(agent.update_ttl(&id, HealthStatus::Passing, "").await, Err(Error::UnknownCheck(_))));
    assert_eq!(agent.snapshot().checks().len(), 0);
    running.stop().await;

    let checks = CheckSettings { scripts: ScriptPolicy::Files, ..CheckSettings::default() };
    let (agent, running) = start(Config { checks, ..memory() }, &catalog).await;
    let file = FileDefinitions { services: vec![], checks: vec![check("s", script.clone())], ..Default::default() };
    agent.reload(file).await.unwrap();
    assert!(matches!(agent.register_check(check("t", script)).await, Err(Error::RemoteScriptsDisabled)));
    let not_ttl = agent.update_ttl(&CheckId::new("s").unwrap(), HealthStatus::Passing, "").await;
    assert!(matches!(not_ttl, Err(Error::NotTtl(_))));
    running.stop().await;
}

#[tokio::test]
async fn invalid_check_in_file_does_not_block_other_definitions() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    let script = CheckDefinition {
        script_args: ["true".into()].into(),
        interval: Some(Duration::from_secs(3600)),
        ..CheckDefinition::default()
    };

    let mut optimistic = check("s", script);
    optimistic.status = HealthStatus::Passing;
    let mut orphan = ttl("o", 10);
    orphan.service_id = Some(instance("none"));

    let services = vec![(service("web"), vec![optimistic]), (service("api"), vec![ttl("a", 60)])];
    agent.reload(FileDefinitions { services, checks: vec![orphan, ttl("n", 60)], ..Default::default() }).await.unwrap();
    let snapshot = agent.snapshot();
    let refused = snapshot.check("s").unwrap();
    assert_eq!(refused.status, HealthStatus::Critical);
    assert!(refused.output.contains("set enable_local_script_checks"), "{}", refused.output);
    assert!(snapshot.check("o").is_none() && snapshot.check("n").is_some() && snapshot.service("api").is_some());

    catalog
        .eventually("the catalog has both", |catalog| catalog.has_service("web") && catalog.has_service("api"))
        .await;
    running.stop().await;
}

#[tokio::test]
async fn ttl_expired_during_downtime_is_critical_at_startup() {
    let directory = tempfile::tempdir().unwrap();
    let catalog = Datacenter::new();
    let (agent, running) = start(on_disk(&directory), &catalog).await;
    let passing = |mut check: CheckSpec| {
        check.status = HealthStatus::Passing;
        check
    };
    let short = CheckDefinition { ttl: Some(Duration::from_millis(1)), ..CheckDefinition::default() };
    let checks = vec![passing(check("short", short)), passing(ttl("long", 600)), passing(ttl("never", 600))];
    agent.register_service(service("web"), checks, false).await.unwrap();
    agent.update_ttl(&CheckId::new("long").unwrap(), HealthStatus::Warning, "so so").await.unwrap();
    agent.update_ttl(&CheckId::new("short").unwrap(), HealthStatus::Warning, "fine").await.unwrap();
    running.stop().await;

    let (agent, running) = start(on_disk(&directory), &catalog).await;
    let snapshot = agent.snapshot();
    let state = |id: &str| snapshot.check(id).map(|check| (check.status, check.output.to_string())).unwrap();
    let expired = "TTL expired (last output before timeout follows): fine".to_owned();
    assert_eq!(state("short"), (HealthStatus::Critical, expired));
    assert_eq!(state("long"), (HealthStatus::Warning, "so so".to_owned()));
    assert_eq!(state("never").0, HealthStatus::Passing);
    running.stop().await;
}

#[tokio::test]
async fn sidecar_gets_port_and_is_removed_with_service() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    let sidecar = |id: &str| {
        let role = MeshRole { is_sidecar: true, ..MeshRole::default() };
        let tcp = "127.0.0.1:0".into();
        let interval = Some(Duration::from_secs(10));
        let listening =
            check(&format!("{id}-listening"), CheckDefinition { tcp, interval, ..CheckDefinition::default() });
        let instance = service(&format!("{id}-sidecar-proxy"));
        (ServiceInstance { port: 0, mesh: Some(Arc::new(role)), ..instance }, vec![listening])
    };

    for id in ["web", "api", "web"] {
        agent.register_service(service(id), vec![], false).await.unwrap();
        let (instance, checks) = sidecar(id);
        agent.register_service(instance, checks, false).await.unwrap();
    }

    let snapshot = agent.snapshot();
    let port = |id: &str| snapshot.service(id).unwrap().instance.port;
    assert_eq!((port("web-sidecar-proxy"), port("api-sidecar-proxy")), (21000, 21001));
    assert_eq!(snapshot.check("api-listening").unwrap().spec.definition.tcp, "127.0.0.1:21001");

    agent.deregister_service(&instance("web")).await.unwrap();
    let left: Vec<_> = agent.snapshot().services().map(|service| service.instance.id.to_string()).collect();
    assert_eq!(left, ["api", "api-sidecar-proxy"]);
    catalog.eventually("the sidecar is gone", |catalog| !catalog.has_service("web-sidecar-proxy")).await;
    running.stop().await;
}

#[tokio::test]
async fn service_wait_ignores_unrelated_changes() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    agent.register_service(service("web"), vec![ttl("c", 60)], false).await.unwrap();
    let seen = agent.snapshot().service("web").unwrap().clone();
    let waiter = {
        let agent = agent.clone();
        let seen = seen.clone();
        let until = Instant::now() + Duration::from_secs(30);
        tokio::spawn(async move { agent.wait_for_service_change(&instance("web"), Some(&seen), until).await })
    };

    agent.update_ttl(&CheckId::new("c").unwrap(), HealthStatus::Passing, "").await.unwrap();
    agent.register_service(service("api"), vec![], false).await.unwrap();
    assert!(!waiter.is_finished());
    let web = tribune_core::ServiceInstance { port: 81, ..service("web") };
    agent.register_service(web, vec![], false).await.unwrap();
    assert_eq!(waiter.await.unwrap().unwrap().instance.port, 81);

    let soon = Instant::now() + Duration::from_millis(1);
    let current = agent.snapshot().service("web").unwrap().clone();
    assert_eq!(agent.wait_for_service_change(&instance("web"), Some(&current), soon).await, Some(current));
    running.stop().await;
}
