//! A restored server has a new gossip key. Healthy hosts stay in service while they fetch it, one after the other.

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, timing, wait};

use super::backups::{destroy, restore, save};

const KEYRING_FILE: &str = "data/serf/local.keyring";

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn none_of_forty_hosts_fails_after_a_quick_restore() {
    let (mut server, clients) = lose_all_servers(37);
    hold("the hosts outlive the servers", 14, || clients[0].agent().addresses("web.service").map(drop));
    server.start();
    check_that_no_host_fails(&server, &clients);
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn no_host_fails_when_one_gets_the_key_long_before_the_others() {
    let (mut server, clients) = lose_all_servers(8);
    // A host logs this when it begins one of its longest pauses.
    wait("a host backs off", || contains(&clients[1].read("log"), &["failed to fetch the gossip keys"]));
    server.start();
    wait("another is told to join", || clients[0].run_as_root(&format!("join {}", server.gossip())).map(drop));
    check_that_no_host_fails(&server, &clients);
}

/// Returns one of three lost servers, restored but not yet started, and client hosts that all run `web`.
fn lose_all_servers(client_count: usize) -> (Machine, Vec<Machine>) {
    let mut server = Machine::new("server-1").initialized();
    let followers = ["server-2", "server-3"].map(|name| Machine::new(name).joined(&server.invite("-server")));
    let invitation = server.invite(&format!("-client -uses={client_count}"));
    let mut clients = Vec::new();
    for number in 0..client_count {
        let client = Machine::new(&format!("client-{number}")).joined(&invitation);
        let application = client.with_token(&server.management_token());
        step("register", || application.ok("PUT", "/v1/agent/service/register", &json!({"Name": "web"})));
        clients.push(client);
    }
    wait("all servers vote", || server.has_voters(3));
    wait("all instances pass", || has_passing(&server, client_count));
    step("fill a host's cache", || clients[0].agent().addresses("web.service"));
    save(&server);

    drop(followers);
    destroy(&mut server);
    step("restore", || restore(&server, &server, ""));
    (server, clients)
}

fn check_that_no_host_fails(server: &Machine, clients: &[Machine]) {
    server.wait_for_management();
    let fetching = wait("all hosts have the new key", || {
        step("all instances pass meanwhile", || has_passing(server, clients.len()));
        for client in clients {
            ensure!(client.read(KEYRING_FILE) == server.read(KEYRING_FILE), "{} has the old key", client.name);
        }
        Ok(())
    });
    timing("all hosts have the key of a restored server", fetching, "15 s");

    // Suspicions from the time with two keys take a while to run out.
    hold("all instances pass", 15, || has_passing(server, clients.len()));
    for line in server.read("log").lines() {
        assert!(!(line.contains("member failed") && line.contains("client-")), "{line}");
    }
}

fn has_passing(server: &Machine, expected: usize) -> Result<()> {
    let instances = server.operator().get("/v1/health/service/web?passing")?.json()?;
    let passing = instances.as_array().map_or(0, Vec::len);
    ensure!(passing == expected, "{passing} of {expected} instances pass");
    Ok(())
}
