//! Changes to the keys and certificates of a running datacenter, during which no request may fail.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tribune_integration::{
    CertificateAuthority, ClusterSettings, Program, Request, SetOnDrop, TestCluster, eventually, long_election_timeout,
    merge_json, skip,
};

use crate::LIMIT;

const GOSSIP_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";

/// Pause between the requests to one agent, which leaves the agents most of a small machine.
const REQUEST_PAUSE: Duration = Duration::from_millis(20);

/// Sends `requests` to each of `agents` for as long as `change` runs, and returns those that failed. An agent is spared
/// while its mutex is held.
fn failures_during(agents: &[Mutex<SocketAddr>], requests: &[Request], change: impl FnOnce()) -> Vec<String> {
    let stopped = AtomicBool::new(false);
    let send_until_over = |agent: &Mutex<SocketAddr>| {
        let mut failures = Vec::new();
        for request in requests.iter().cycle().take_while(|_| !stopped.load(Ordering::Acquire)) {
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
        let until = SetOnDrop(&stopped);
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
#[ignore = "slow; run .ci/run"]
fn tls_and_gossip_encryption_are_enabled_host_by_host() {
    if Program::under_test().is_consul() {
        return skip("its client agents fail reads during an election");
    }
    let authority = CertificateAuthority::create(&Program::under_test()).unwrap();
    let configuration = json!({"performance": {"rpc_hold_timeout": "30s"}});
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
    for (query, wan_flags) in [("", &[true, false][..]), ("?local-only=true", &[false])] {
        let request = Request::new("GET", &format!("/v1/operator/keyring{query}"));
        let pools: Vec<Value> = serde_json::from_slice(&cluster.send_until_ok(0, &request).unwrap().body).unwrap();
        assert_eq!(pools.iter().map(|pool| pool["WAN"] == true).collect::<Vec<_>>(), wan_flags);
        assert!(pools.iter().all(|pool| pool["Keys"][GOSSIP_KEY] == certificates.len()), "{pools:?}");
    }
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

#[test]
#[ignore = "slow; run .ci/run"]
fn certificates_and_their_ca_are_replaced_on_disk() {
    /// Shorter than the lifetime of an issued certificate, which therefore shows its issuer.
    const NEW_LIFETIME: Duration = Duration::from_secs(24 * 3600);

    if Program::under_test().is_consul() {
        return skip("the test follows Tribune's procedure");
    }
    let [old, new] = [(); 2].map(|()| CertificateAuthority::create(&Program::under_test()).unwrap());
    let mut configuration = long_election_timeout();
    merge_json(&mut configuration, &json!({"auto_reload_config": true, "encrypt": GOSSIP_KEY}));

    let settings = ClusterSettings { servers: 2, clients: 2, configuration, ..ClusterSettings::default() };
    let files = tls_configurations(&old, settings.servers);
    let locations = settings.locations().unwrap();
    let mut cluster = TestCluster::launch(settings, locations, &files).unwrap();
    cluster.wait_formed().unwrap();

    let agents = 0..files.len();
    for agent in agents.clone() {
        cluster.send_until_ok(agent, &Request::new("PUT", "/v1/kv/load")).unwrap();
    }

    let path = |agent: usize, key: &str| Path::new(files[agent][key].as_str().unwrap());
    let renewed = ["server", "server", "client"].map(|role| new.issue_expiring_in(NEW_LIFETIME, role, "dc1").unwrap());
    let [old_ca, new_ca] = [path(0, "ca_file"), &renewed[0].authority].map(|path| fs::read_to_string(path).unwrap());
    let wait_for_all = |description: &str, holds: &dyn Fn(usize) -> bool| {
        eventually(description, LIMIT, || Ok(agents.clone().all(holds)))
            .map_err(|it| it.context(cluster.log_tails()))
            .unwrap();
    };

    let count_in_log = |agent: usize, text: &str| cluster.node(agent).log().matches(text).count();
    // All agents share the file.
    let trust = |bundle: &str| {
        let before: Vec<_> = agents.clone().map(|agent| count_in_log(agent, "configuration reloaded")).collect();
        fs::write(path(0, "ca_file"), bundle).unwrap();
        wait_for_all("the CAs are reloaded", &|agent| count_in_log(agent, "configuration reloaded") > before[agent]);
    };

    let addresses: Vec<_> = agents.clone().map(|agent| Mutex::new(cluster.http(agent))).collect();
    let requests = [Request::new("PUT", "/v1/kv/load"), Request::new("GET", "/v1/kv/load?consistent")];
    let failures = failures_during(&addresses, &requests, || {
        trust(&format!("{old_ca}{new_ca}"));
        // The first server sees its new certificate well before the key.
        fs::copy(&renewed[0].certificate, path(0, "cert_file")).unwrap();
        wait_for_all("half a pair is rejected", &|_| count_in_log(0, "does not match the key") > 0);
        for (agent, renewed) in renewed.iter().enumerate() {
            fs::copy(&renewed.certificate, path(agent, "cert_file")).unwrap();
            fs::copy(&renewed.key, path(agent, "key_file")).unwrap();
        }

        wait_for_all("the new certificates are in use", &|agent| {
            let stats = &cluster.node(agent).json("/v1/agent/self").unwrap()["Stats"];
            stats["tls"]["expires_in_seconds"].as_str().unwrap().parse::<u64>().unwrap() <= NEW_LIFETIME.as_secs()
        });
        trust(&new_ca);
        for agent in agents.clone() {
            cluster.node(agent).put("/v1/kv/after", &json!(agent)).unwrap();
        }
    });
    assert!(failures.is_empty(), "{failures:#?}\n{}", cluster.log_tails());
}
