//! Tests for the status of checks across restarts, crashes and reloads.

use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use tokio::net::TcpListener;
use tribune_core::HealthStatus::{Critical, Passing};
use tribune_core::reconcile::registration_command;
use tribune_core::state::LIVENESS_CHECK;
use tribune_core::{Check, CheckDefinition, CheckId, CheckSpec, ServiceInstance};
use tribune_local::{Config, FileDefinitions, LocalAgent, LocalAgentTasks};

use crate::datacenter::{Datacenter, NODE, node};
use crate::registrations::on_disk;
use crate::{check, eventually, instance, memory, service, start, ttl};

const CHECKS: [&str; 3] = ["tcp", "local-alias", "remote-alias"];

/// Starts an agent with a probed service and two aliases of it, all from files.
async fn start_probing(directory: &TempDir, catalog: &Arc<Datacenter>, target: &str) -> (LocalAgent, LocalAgentTasks) {
    let tcp = CheckDefinition { tcp: target.into(), interval: Some(Duration::from_secs(1)), ..Default::default() };
    let tcp = CheckSpec { success_before_passing: 2, ..check("tcp", tcp) };
    let local = CheckDefinition { alias_service: "web".into(), ..Default::default() };
    let remote = CheckDefinition { alias_node: NODE.into(), ..local.clone() };
    let aliases = vec![check("local-alias", local), check("remote-alias", remote)];
    let services = vec![(service("proxy"), aliases), (service("web"), vec![tcp])];
    let files = FileDefinitions { services, ..Default::default() };
    LocalAgent::start(on_disk(directory), catalog.clone(), || 1, files).await.unwrap()
}

/// Returns the directory as a crash would leave it once the queued writes are done.
async fn crashed_copy(agent: &LocalAgent, directory: &TempDir) -> TempDir {
    agent.register_service(service("barrier"), vec![], false).await.unwrap();
    // The store's thread may still write saves that followed the barrier. No more are queued until the next await.
    let read = || std::fs::read(directory.path().join("local.redb")).unwrap();
    let stable = std::iter::repeat_with(read).find(|content| *content == read()).unwrap();
    let copy = tempfile::tempdir().unwrap();
    std::fs::write(copy.path().join("local.redb"), stable).unwrap();
    copy
}

#[tokio::test]
async fn probed_checks_resume_their_status_unless_the_node_left() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = listener.local_addr().unwrap().to_string();
    let stopped = tempfile::tempdir().unwrap();
    let catalog = Datacenter::new();
    let (agent, running) = start_probing(&stopped, &catalog, &target).await;
    catalog.eventually("all pass", |catalog| CHECKS.iter().all(|id| catalog.status(id) == Some(Passing))).await;
    let crashed = crashed_copy(&agent, &stopped).await;
    running.stop().await;

    for directory in [&stopped, &crashed] {
        let (agent, running) = start_probing(directory, &catalog, &target).await;
        agent.sync_now().await.unwrap();
        assert_eq!(CHECKS.map(|id| catalog.status(id)), [Some(Passing); 3]);
        running.stop().await;
    }

    start_probing(&stopped, &catalog, &target).await.1.stop_after_leave().await;
    let (agent, running) = start_probing(&stopped, &catalog, &target).await;
    assert_eq!(agent.snapshot().check("tcp").unwrap().status, Critical);
    running.stop().await;

    drop(listener);
    let (agent, running) = start_probing(&crashed, &catalog, &target).await;
    eventually(&agent, "tcp", |status, _| status == Critical).await;
    running.stop().await;
}

/// Returns a service whose checks start as passing. The probed one keeps that status although its probes fail.
fn tolerant_service() -> FileDefinitions {
    let interval = Some(Duration::from_secs(600));
    let tcp = check("tcp", CheckDefinition { tcp: "127.0.0.1:1".into(), interval, ..Default::default() });
    let checks = [CheckSpec { failures_before_critical: 3, ..tcp }, ttl("ttl", 600)];
    let checks = Vec::from(checks.map(|spec| CheckSpec { status: Passing, ..spec }));
    FileDefinitions { services: vec![(service("web"), checks)], ..Default::default() }
}

#[tokio::test]
async fn saved_status_is_discarded_after_a_reboot_or_a_failure_of_the_node() {
    let cases = [
        ("first", Passing, [Passing, Passing]),
        ("first", Critical, [Critical, Passing]),
        ("second", Passing, [Critical, Critical]),
    ];
    for (boot, liveness, expected) in cases {
        let directory = tempfile::tempdir().unwrap();
        let catalog = Datacenter::new();
        let start_in = |boot: &str| {
            let config = Config { boot_id: Some(boot.to_owned()), ..on_disk(&directory) };
            LocalAgent::start(config, catalog.clone(), || 1, tolerant_service())
        };
        start_in("first").await.unwrap().1.stop().await;
        let mark = Check::new(CheckId::new(LIVENESS_CHECK).unwrap(), "alive", liveness);
        catalog.apply(registration_command(&node(), true, None, vec![mark]));

        let (agent, running) = start_in(boot).await.unwrap();
        agent.wait_for_sync().await;
        assert_eq!(["tcp", "ttl"].map(|id| catalog.status(id).unwrap()), expected, "{boot} boot, {liveness} node");
        assert_eq!(agent.has_resumed_states(), expected[0] == Passing, "{boot} boot, {liveness} node");
        running.stop().await;
    }
}

/// Lets time pass for the running agent. The next one starts at the wall-clock time again.
async fn skip_seconds(seconds: u64) {
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn ttl_does_not_expire_early_after_a_restart() {
    let stopped = tempfile::tempdir().unwrap();
    let catalog = Datacenter::new();
    let id = CheckId::new("c").unwrap();
    // A longer TTL after the restart reveals the saved expiry, which is otherwise capped at one TTL from the start.
    let files = |seconds| FileDefinitions { checks: vec![ttl("c", seconds)], ..Default::default() };
    let (agent, running) = LocalAgent::start(on_disk(&stopped), catalog.clone(), || 1, files(1000)).await.unwrap();
    agent.update_ttl(&id, Passing, "").await.unwrap();
    skip_seconds(400).await;
    agent.update_ttl(&id, Passing, "").await.unwrap();
    let crashed = crashed_copy(&agent, &stopped).await;
    running.stop().await;

    for (directory, latest) in [(&stopped, 1500), (&crashed, 2400)] {
        let (agent, running) = LocalAgent::start(on_disk(directory), catalog.clone(), || 1, files(9000)).await.unwrap();
        skip_seconds(1300).await;
        assert_eq!(agent.snapshot().check("c").unwrap().status, Passing);
        skip_seconds(latest - 1300).await;
        assert_eq!(agent.snapshot().check("c").unwrap().status, Critical);
        running.stop().await;
    }
}

#[tokio::test]
async fn reload_keeps_the_status_of_a_check_defined_apart_from_its_service() {
    let (agent, running) = start(memory(), &Datacenter::new()).await;
    let checks = vec![CheckSpec { service_id: Some(instance("web")), ..ttl("c", 600) }];
    let files = FileDefinitions { services: vec![(service("web"), vec![])], checks, ..Default::default() };
    agent.reload(files.clone()).await.unwrap();
    agent.update_ttl(&CheckId::new("c").unwrap(), Passing, "").await.unwrap();
    agent.reload(files).await.unwrap();
    assert_eq!(agent.snapshot().check("c").unwrap().status, Passing);
    running.stop().await;
}

/// Returns `web` at a listener's port, with a check that probes it and a TTL check.
fn web_at(listener: &TcpListener, interval_seconds: u64) -> (ServiceInstance, Vec<CheckSpec>) {
    let address = listener.local_addr().unwrap();
    let interval = Some(Duration::from_secs(interval_seconds));
    let tcp = check("tcp", CheckDefinition { tcp: address.to_string().into(), interval, ..Default::default() });
    (ServiceInstance { port: address.port(), ..service("web") }, vec![tcp, ttl("ttl", 600)])
}

#[tokio::test]
async fn a_status_is_not_carried_over_to_another_target() {
    for way in ["request", "reload", "restart"] {
        let first = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let second = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let directory = tempfile::tempdir().unwrap();
        let catalog = Datacenter::new();
        let files = |web| FileDefinitions { services: vec![web], ..Default::default() };
        let start_with = |web| LocalAgent::start(on_disk(&directory), catalog.clone(), || 1, files(web));
        let (mut agent, mut running) = start_with(web_at(&first, 1)).await.unwrap();
        agent.update_ttl(&CheckId::new("ttl").unwrap(), Passing, "").await.unwrap();
        catalog.eventually("both pass", |it| ["tcp", "ttl"].map(|id| it.status(id)) == [Some(Passing); 2]).await;

        let moved = web_at(&second, 86_400);
        drop(second);
        for (web, expected) in [(web_at(&first, 86_400), Passing), (moved, Critical)] {
            match way {
                // The TTL check stays although the request omits it.
                "request" => agent.register_service(web.0, web.1[..1].to_vec(), false).await.unwrap(),
                "reload" => agent.reload(files(web)).await.unwrap(),
                _ => {
                    running.stop().await;
                    (agent, running) = start_with(web).await.unwrap();
                }
            }
            assert_eq!(["tcp", "ttl"].map(|id| agent.snapshot().check(id).unwrap().status), [expected; 2], "{way}");
            agent.sync_now().await.unwrap();
            assert_eq!(["tcp", "ttl"].map(|id| catalog.status(id)), [Some(expected); 2], "{way}");
        }
        // The probe does not wait for the interval.
        eventually(&agent, "tcp", |_, output| output.contains("refused")).await;
        running.stop().await;
    }
}
