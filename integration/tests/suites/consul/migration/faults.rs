//! Faults during a pause. Requests resume, no acknowledged write is lost, and all agents use the same registry.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{SIGINT, kill};
use nix::unistd::Pid;
use serde_json::json;
use tribune_integration::{TestCluster, eventually};

use super::workload::Workload;
use crate::consul::lab::{ROOT, Site, route};
use crate::fixtures::token_api::{Api, LIMIT};

/// Runs a takeover command, and calls `fault` during its pause. A request to join a peer that never responds keeps the
/// client agent from confirming the pause until `fault` closes the peer's connection, or for two seconds.
pub(super) fn with_fault_in_pause(
    tribune: &TestCluster,
    command: &str,
    fault: impl FnOnce(TcpStream),
) -> Result<String, String> {
    let client = tribune.clients().start;
    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut caller = TcpStream::connect(tribune.http(client)).unwrap();
    let address = peer.local_addr().unwrap();
    write!(caller, "PUT /v1/agent/join/{address}?token={ROOT} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let (write, _) = peer.accept().unwrap();
    drop(peer);
    std::thread::scope(|scope| {
        let run = scope.spawn(|| Api(tribune.http(client), ROOT).cli(&["takeover", command]));
        eventually("all agents hold requests", LIMIT, || Ok((0..=client).all(|host| route(tribune, host).is_paused)))
            .unwrap();
        // The join is then the only write in flight.
        Api(tribune.http(client), "").wait_for("/v1/tribune/takeover", |route| route["Draining"] == 1);
        fault(write);
        run.join().unwrap()
    })
}

/// Returns the server that has most recently logged that it leads.
fn leader(tribune: &TestCluster) -> usize {
    let leads = |server: &usize| {
        let log = tribune.node(*server).log();
        log.rfind("cluster leadership acquired") > log.rfind("this server is not the leader")
    };
    tribune.servers().find(leads).unwrap()
}

fn wait_until_all_use(tribune: &TestCluster, registry: &str) {
    for host in 0..tribune.clients().end {
        Api(tribune.http(host), "")
            .wait_for("/v1/tribune/takeover", |it| *it == json!({"Registry": registry, "Paused": false}));
    }
}

/// Repeats a command until it succeeds, which takes a moment after a fault.
fn when_ready(root: Api, command: &str) {
    eventually("the takeover succeeds", LIMIT, || Ok(root.cli(&["takeover", command]).is_ok())).unwrap();
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn the_registry_in_charge_stays_when_tribune_fails_in_the_pause() {
    let site = Site::start(3);
    let client = site.client();
    let mut tribune = site.start_proxies(&json!({}));
    let root = Api(tribune.http(client), ROOT);
    let workload = Workload::prepare(tribune.http(client));
    let failures = workload.run_during(tribune.http(client), tribune.node(client).dns(), || {
        for (command, in_charge) in [("run", "Consul"), ("undo", "Tribune")] {
            let still = format!("{in_charge} is still in charge");
            let mut kept = None;
            let text = with_fault_in_pause(&tribune, command, |write| kept = Some(write)).unwrap_err();
            assert!(text.contains("a write had no response after 2 s") && text.contains(&still), "{text}");
            drop(kept);

            let killed = leader(&tribune);
            let kill = |_write| tribune.node(killed).signal(nix::sys::signal::SIGKILL).unwrap();
            assert!(with_fault_in_pause(&tribune, command, kill).unwrap_err().contains(&still));
            workload.wait_for_progress();
            tribune.kill(killed).unwrap();
            tribune.restart(killed).unwrap();
            wait_until_all_use(&tribune, in_charge);
            when_ready(root, command);
            workload.wait_for_progress();
        }
    });
    assert_eq!(failures, [""; 0]);
    wait_until_all_use(&tribune, "Consul");
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn consul_stays_when_an_agent_or_consul_does_not_respond() {
    let site = Site::start(3);
    let client = site.client();
    let tribune = site.start_proxies(&json!({}));
    let root = Api(tribune.http(client), ROOT);
    // Nothing can be renewed while Consul is stopped, which lasts 50 s: the pause, then the timeouts of the cleanup.
    let workload = Workload::prepare_with_ttls(tribune.http(client), "600s", "600s");
    let failures = workload.run_during(tribune.http(client), tribune.node(client).dns(), || {
        let stopped = (leader(&tribune) + 1) % 3;
        tribune.pause(stopped).unwrap();
        let text = root.cli(&["takeover", "run"]).unwrap_err();
        assert!(text.contains(&tribune.name(stopped)) && text.contains("Consul is still in charge"), "{text}");
        tribune.resume(stopped).unwrap();
        when_ready(root, "check");

        let bypass = |_write| drop(site.consul_api(0).put("/v1/session/create", &json!({})));
        with_fault_in_pause(&tribune, "run", bypass).unwrap();
        assert_eq!(root.get("/v1/session/list").as_array().unwrap().len(), 3, "a write before the snapshot is copied");
        root.cli(&["takeover", "undo"]).unwrap();
    });
    assert_eq!(failures, [""; 0]);

    // Without load, so that no write is still in flight when Consul stops.
    let stop_consul = |_write| site.consul.servers().for_each(|server| site.consul.pause(server).unwrap());
    let text = with_fault_in_pause(&tribune, "run", stop_consul).unwrap_err();
    site.consul.servers().for_each(|server| site.consul.resume(server).unwrap());
    assert!(text.contains("exceeded 10 s") && text.contains("Consul is still in charge"), "{text}");

    wait_until_all_use(&tribune, "Consul");
    // Requests may fail until Consul has recovered, but the counter and the lock must be intact.
    workload.run_during(tribune.http(client), tribune.node(client).dns(), || {});
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn an_agent_that_cannot_learn_the_outcome_holds_requests_even_after_a_restart() {
    let site = Site::start(3);
    let client = site.client();
    let mut tribune = site.start_proxies(&json!({}));
    let root = Api(tribune.http(client), ROOT);
    let lose_quorum = |_write| {
        tribune.servers().for_each(|server| tribune.pause(server).unwrap());
        assert_eq!(root.try_send("PUT", "/v1/kv/held", "").unwrap().status, 503);
        tribune.node(client).signal(nix::sys::signal::SIGKILL).unwrap();
    };
    let text = with_fault_in_pause(&tribune, "run", lose_quorum).unwrap_err();
    assert!(text.contains("the outcome is unknown"), "{text}");

    tribune.kill(client).unwrap();
    tribune.node_mut(client).relaunch().unwrap();
    root.wait_for("/v1/tribune/takeover", |route| route["Paused"] == true);
    assert_eq!(root.try_send("PUT", "/v1/kv/held", "").unwrap().status, 503);

    tribune.servers().for_each(|server| tribune.resume(server).unwrap());
    wait_until_all_use(&tribune, "Consul");
    assert_eq!(root.try_send("GET", "/v1/kv/held", "").unwrap().status, 404);
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn reads_are_answered_in_the_pause_only_while_the_leader_confirms_it() {
    let site = Site::start(1);
    let tribune = site.start_proxies(&json!({}));
    let root = Api(tribune.http(1), ROOT);
    root.put("/v1/kv/key", &json!(1));
    let is_paused = || route(&tribune, 1).is_paused;
    let _ = with_fault_in_pause(&tribune, "run", |write| {
        assert_eq!(root.get("/v1/kv/key?raw&consistent"), 1);
        assert!(is_paused(), "the read was held");

        tribune.pause(0).unwrap();
        let mut held = TcpStream::connect(root.0).unwrap();
        write!(held, "GET /v1/kv/key?token={ROOT} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        held.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        assert!(held.peek(&mut [0]).is_err(), "the read was answered without the leader");
        tribune.resume(0).unwrap();
        drop(write);
    });
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn an_interrupt_cancels_the_switch() {
    let site = Site::start(1);
    let tribune = site.start_proxies(&json!({}));
    let root = Api(tribune.http(0), ROOT);
    for (command, in_charge) in [("run", "Consul"), ("undo", "Tribune")] {
        // The survey waits for this agent.
        site.consul.pause(site.client()).unwrap();
        let mut process = root.command(&["takeover", command]).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stderr.take().unwrap()).lines().map(Result::unwrap);
        lines.next().unwrap();
        kill(Pid::from_raw(process.id().try_into().unwrap()), SIGINT).unwrap();
        let is_confirmed = lines.any(|line| line.contains("The leader will stop"));
        site.consul.resume(site.client()).unwrap();

        let verdict = lines.last();
        assert!(!process.wait().unwrap().success() && is_confirmed);
        assert_eq!(verdict.unwrap(), format!("Error: the command was canceled. {in_charge} is still in charge."));
        wait_until_all_use(&tribune, in_charge);
        when_ready(root, command);
    }
}
