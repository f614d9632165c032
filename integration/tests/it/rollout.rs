//! Changes to the keys and certificates of a running datacenter, during which no request may fail.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tribune_integration::{
    CertificateAuthority, ClusterSettings, Program, Request, SetOnDrop, TestCluster, merge_json, skip,
};

use crate::LIMIT;

const GOSSIP_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";

/// Pause between the requests to one agent, which leaves the agents most of a small machine.
const REQUEST_PAUSE: Duration = Duration::from_millis(20);

/// Sends `requests` to each of `agents` for as long as `change` runs, and returns those that failed. An agent is spared
/// while its mutex is held.
fn failures_during(agents: &[Mutex<SocketAddr>], requests: &[Request], change: impl FnOnce()) -> Vec<String> {
    let over = AtomicBool::new(false);
    let send_until_over = |agent: &Mutex<SocketAddr>| {
        let mut failures = Vec::new();
        for request in requests.iter().cycle().take_while(|_| !over.load(Ordering::Acquire)) {
            let Ok(address) = agent.lock() else { break };
            match request.send_within(*address, LIMIT) {
                Ok(response) if response.status == 200 => {}
                Ok(response) => failures.push(format!("{} at {address}: {}", request.method, response.text())),
                Err(error) => failures.push(format!("{} at {address}: {error:#}", request.method)),
            }
            drop(address);
            thread::sleep(REQUEST_PAUSE);
        }
        failures
    };
    thread::scope(|scope| {
        let until = SetOnDrop(&over);
        let senders: Vec<_> = agents.iter().map(|agent| scope.spawn(|| send_until_over(agent))).collect();
        change();
        drop(until);
        senders.into_iter().flat_map(|sender| sender.join().unwrap()).collect()
    })
}

/// Returns the TLS keys of each agent. The last client agent uses `auto_encrypt`.
fn tls_configurations(authority: &CertificateAuthority, servers: usize) -> Vec<Value> {
    let server = |_| {
        let mut configuration = authority.server("dc1").unwrap().configuration();
        configuration["auto_encrypt"] = json!({"allow_tls": true});
        configuration
    };
    let client = authority.client("dc1").unwrap();
    let clients = [client.configuration(), json!({"ca_file": client.authority, "auto_encrypt": {"tls": true}})];
    (0..servers).map(server).chain(clients).collect()
}

#[test]
fn tls_and_gossip_encryption_are_enabled_host_by_host() {
    if Program::under_test().is_consul() {
        return skip("its client agents fail reads during an election");
    }
    let authority = CertificateAuthority::create(&Program::under_test()).unwrap();
    let configuration = json!({"leave_on_terminate": false, "performance": {"rpc_hold_timeout": "30s"}});
    let settings = ClusterSettings { clients: 2, configuration, ..ClusterSettings::default() };
    let certificates = tls_configurations(&authority, settings.servers);
    let mut cluster = TestCluster::start_with(settings).unwrap();
    cluster.write("load", "x").unwrap();
    let clients: Vec<_> = cluster.clients().map(|client| Mutex::new(cluster.http(client))).collect();
    // Only reads, because the outcome of a write is unknown if the leader stops during it.
    let failures = failures_during(&clients, &[Request::new("GET", "/v1/kv/load?consistent")], || {
        for (outgoing, incoming) in [(false, false), (true, false), (true, true)] {
            let round = json!({
                "encrypt": GOSSIP_KEY, "encrypt_verify_outgoing": outgoing, "encrypt_verify_incoming": incoming,
                "verify_outgoing": outgoing, "verify_server_hostname": outgoing, "verify_incoming": incoming,
            });
            for (agent, mut configuration) in certificates.iter().cloned().enumerate() {
                let _spared = agent.checked_sub(cluster.servers().end).map(|client| clients[client].lock().unwrap());
                merge_json(&mut configuration, &round);
                restart_with(&mut cluster, agent, &configuration);
            }
        }
    });
    assert!(failures.is_empty(), "{failures:#?}\n{}", cluster.log_tails());
    let keys = cluster.send_until_ok(0, &Request::new("GET", "/v1/operator/keyring")).unwrap().json().unwrap();
    assert_eq!(keys[0]["Keys"][GOSSIP_KEY], certificates.len());
}

/// Restarts an agent, and waits until it sees all members and can write.
fn restart_with(cluster: &mut TestCluster, agent: usize, configuration: &Value) {
    let node = cluster.node_mut(agent);
    node.signal(Signal::SIGTERM).unwrap();
    node.wait_end().unwrap();
    node.configure(configuration).unwrap();
    node.relaunch().unwrap();
    cluster.wait_formed().unwrap();
    cluster.send_until_ok(agent, &Request::new("PUT", "/v1/kv/load")).unwrap();
}
