//! Enrolled hosts get their certificate and the gossip key by their identity, and an expelled one gets neither.

use std::net::{TcpListener, UdpSocket};

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};

fn saved_keys(machine: &Machine) -> Vec<String> {
    serde_json::from_str(&machine.read("data/serf/local.keyring")).unwrap()
}

/// Checks that a server lists exactly these members, and all as alive.
fn lists_only(server: &Machine, expected: &[&str]) -> Result<()> {
    let members = server.operator().get("/v1/agent/members")?.json()?;
    let rows = members.as_array().unwrap();
    let is_alive = |name: &&str| rows.iter().any(|row| row["Name"] == *name && row["Status"] == 1);
    ensure!(rows.len() == expected.len() && expected.iter().all(is_alive), "{members}");
    Ok(())
}

/// Starts a member that has only the gossip key and claims to be a server.
fn start_impostor(name: &str, server: &Machine) -> Machine {
    let own = step("read the server's port", || server.operator().get("/v1/agent/self")?.json());
    let address = format!("{}:{}", server.address, own["Member"]["Port"]);
    let key = saved_keys(server).remove(0);
    let configuration = json!({"server": true, "encrypt": key, "retry_join": [address], "ports": {"https": -1}});
    let mut impostor = Machine::unattended(name).configured(&configuration);
    impostor.start();
    wait("the impostor is a member", || contains(&server.run("members")?, &[name]));
    impostor
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn an_expulsion_gives_a_new_gossip_key_to_all_other_hosts_even_offline_ones() {
    let server = Machine::new("server-1").initialized();
    let for_servers = server.invite("-server -uses=2");
    let follower = Machine::new("server-2").joined(&for_servers);
    let mut offline_server = Machine::new("server-3").joined(&for_servers);
    let for_clients = server.invite("-client -uses=3");
    let [online, mut offline, expelled] =
        ["online", "offline", "expelled"].map(|name| Machine::new(name).joined(&for_clients));
    wait("all servers vote", || server.has_voters(3));
    let impostor = start_impostor("impostor", &server);
    let old_keys = saved_keys(&server);
    offline.kill();
    offline_server.kill();

    let output = step("expel a host", || server.run("expel expelled"));
    let new_keys = saved_keys(&server);
    assert!(!new_keys.contains(&old_keys[0]), "{output}");
    for machine in [&follower, &online] {
        assert_eq!(saved_keys(machine), new_keys, "{}: {output}", machine.name);
    }

    offline.start();
    offline_server.start();
    let remaining = ["server-1", "server-2", "server-3", "online", "offline"];
    wait("exactly the enrolled hosts are members", || lists_only(&server, &remaining));
    offline.wait_for_dns();
    for machine in [&expelled, &impostor] {
        assert_eq!(saved_keys(machine), old_keys, "{}", machine.name);
    }
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_host_gets_its_certificate_despite_a_silent_impostor_and_a_wrong_gossip_key() {
    let server = Machine::new("server-1").initialized();
    let mut client = Machine::new("client-1").joined(&server.invite("-client"));
    client.kill();

    // Gossip lists it before the real server, and as alive for some seconds more.
    let mut impostor = start_impostor("a-server", &server);
    impostor.kill();
    let _silent = TcpListener::bind(impostor.rpc()).unwrap();

    // With a key that the servers do not have, the host can succeed only if it does not rely on gossip at all.
    std::fs::write(client.path("data/serf/local.keyring"), r#"["AQEBAQEBAQEBAQEBAQEBAQ=="]"#).unwrap();
    client.start();
    client.wait_for_dns();
    assert_eq!(saved_keys(&client), saved_keys(&server));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_start_a_reload_and_an_expelled_host_cost_the_other_hosts_little() {
    let server = Machine::new("server-1").initialized();
    let invitation = server.invite("-client -uses=2");
    let _expelled = Machine::new("expelled").joined(&invitation);
    let client = Machine::new("client-1").joined(&invitation);
    assert!(!client.read("log").contains("member joined"), "{}", client.read("log"));

    let operator = client.with_token(&server.management_token());
    step("reload the client", || operator.run("reload"));
    let own = step("read its tags", || operator.get("/v1/agent/self")?.json());
    assert!(own["Member"]["Tags"].get("tls_ends").is_none(), "{}", own["Member"]);

    let dials = || -> Result<Option<String>> {
        let metrics = operator.get("/v1/agent/metrics?format=prometheus")?.text();
        Ok(metrics.lines().find(|line| line.starts_with("consul_tribune_net_dials ")).map(str::to_owned))
    };
    step("expel a host, which keeps running", || server.run("expel expelled"));
    let before = step("count the connections", dials);
    assert!(before.is_some());
    let socket = UdpSocket::bind((server.address, 0)).unwrap();
    hold("messages with another key cause no fetch", 3, || {
        socket.send_to(&[1; 64], client.gossip())?;
        ensure!(dials()? == before, "{:?} after {before:?}", dials()?);
        Ok(())
    });
}
