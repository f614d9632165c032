//! The built-in CA is replaced while it is in use and while others are offline, and vouches only for its cluster.

use std::fs;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::thread;

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::SetOnDrop;
use tribune_integration::agent::contains;
use tribune_integration::machine::{CA_FILE, HOST_KEY_FILE, Machine, has_text, succeeded};
use tribune_integration::step::{step, wait};
use tribune_net::HostKey;
use tribune_net::ca::CertificateHolder::Server;
use tribune_rpc::NodeCall;

use super::renewal::{Load, repeat, resolve, watch, write_and_read};
use crate::fixtures::tls_client::{TlsClient, rpc_accepts, sign, wan_accepts};

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn rotations_and_expulsions_under_load_fail_no_request_of_another_host() {
    let [first, second, third] = three_servers();
    let client = Machine::new("client-1").joined(&first.invite("-client"));
    let _expelled = Machine::new("expelled").joined(&first.invite("-client"));
    let remote = Machine::new("dc2-1").federated(&first.invite("-datacenter=dc2"));
    step("register", || first.operator().register("web", "10.1.0.1"));
    step("register", || remote.operator().register("web", "10.2.0.1"));

    let agent = client.with_token(&first.management_token());
    let from_remote = remote.with_token(&first.management_token());
    let loads: [(&str, Load<'_>); 6] = [
        ("writes and reads", &|round| write_and_read(&agent, "/v1/kv/local?dc=dc1", round)),
        ("writes and reads in dc2", &|round| write_and_read(&agent, "/v1/kv/remote?dc=dc2", round)),
        ("writes and reads from dc2", &|round| write_and_read(&from_remote, "/v1/kv/back?dc=dc1", round)),
        ("blocking queries", &|round| watch(&agent, "dc1", round)),
        ("blocking queries in dc2", &|round| watch(&agent, "dc2", round)),
        ("DNS", &|_| resolve(&agent)),
    ];
    // The client may use any server, and dc2 has only just joined.
    for server in [&first, &second, &third] {
        wait("each server has a copy of dc2", || resolve(&server.agent()));
    }
    for (description, load) in loads {
        wait(description, || load(0));
    }

    let of_old_dc2 = sign(&remote.signing_key(), Server, &["dc2"]);
    step("the key of dc2 works", || wan_accepts(&first, &of_old_dc2, true));
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&is_done);
        for (description, load) in loads {
            let is_done = &is_done;
            scope.spawn(move || repeat(description, load, is_done));
        }
        step("rotate in dc1", || contains(&first.run("tls ca rotate")?, &["generation 1"]));
        step("rotate in dc2", || contains(&remote.run("tls ca rotate")?, &["generation 1"]));
        step("expel a client host", || first.run("expel expelled"));
        step("expel a server", || contains(&first.run("expel dc1-3")?, &["generation 2"]));
    });

    step("it is out of Raft", || first.has_voters(2));
    let of_expelled = sign(&third.signing_key(), Server, &["dc1"]);
    for server in [&first, &second] {
        step("its key is rejected", || rpc_accepts(server, &of_expelled, false));
        step("so is the old key of dc2", || wan_accepts(server, &of_old_dc2, false));
    }
    step("dc2 rejects its key too", || wan_accepts(&remote, &of_expelled, false));

    // The expelled server's disk has its own key, and it has seen the tokens of the others.
    let seen = format!("{}?token={}", NodeCall::CaKey.path(), second.node_token());
    let key = NodeCall::CaKey.path().to_owned();
    for (host, target, expected) in
        [(&third, &key, 410), (&third, &seen, 403), (&client, &key, 403), (&second, &key, 200)]
    {
        let status =
            TlsClient::new(&first, Some(&host.host_identity())).send(first.rpc(), "POST", target, &[]).unwrap();
        assert_eq!(status, Some(expected), "only a current server gets the key, not {}", host.name);
    }
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_site_a_client_and_a_server_that_miss_rotations_return_untouched() {
    let [first, _second, mut server] = three_servers();
    let mut client = Machine::new("client-1").joined(&first.invite("-client"));
    let mut site = Machine::new("dc2-1").federated(&first.invite("-datacenter=dc2"));
    let early_invitation = first.invite("-client");
    let agent = client.with_token(&first.management_token());
    wait("the client writes to dc2", || write_and_read(&agent, "/v1/kv/a?dc=dc2", 1));
    let of_old_key = sign(&first.signing_key(), Server, &["dc1"]);
    step("the key works", || wan_accepts(&site, &of_old_key, true));
    let snapshot = first.path("snapshot");
    step("save a snapshot", || first.run(&format!("snapshot save {}", snapshot.display())));

    for machine in [&mut server, &mut client, &mut site] {
        machine.kill();
    }
    first.wait_for_management();
    step("rotate", || first.run("tls ca rotate"));
    step("rotate again", || contains(&first.run("tls ca rotate")?, &["datacenter dc2", "dc1-3", "client-1"]));
    step("status names them", || {
        contains(&first.operator().try_run("status")?.1, &["old key of the CA: datacenter dc2"])
    });

    for machine in [&mut server, &mut client, &mut site] {
        machine.start();
    }
    wait("the client responds", || agent.get("/v1/agent/self").map(drop));
    step("the client has the new root from its start", || has_only_root_of(&client, &first));
    let late = Machine::new("client-2").joined(&early_invitation);
    wait("the client writes to dc2 again", || write_and_read(&agent, "/v1/kv/a?dc=dc2", 2));
    wait("the server writes", || write_and_read(&server.with_token(&first.management_token()), "/v1/kv/a?dc=dc1", 3));
    wait("all have confirmed", || {
        let status = first.operator().get("/v1/tribune/ca")?.json()?;
        ensure!(status["OutdatedHosts"] == json!([]) && status["OutdatedDatacenters"] == json!([]), "{status}");
        Ok(())
    });
    for machine in [&server, &client, &late] {
        step("it has only the new root", || has_only_root_of(machine, &first));
    }

    step("restore", || first.run(&format!("snapshot restore {}", snapshot.display())));
    wait("reload the old ca_file", || first.run("reload").map(drop));
    server.kill();
    server.start();
    wait("dc2 is reachable", || write_and_read(&agent, "/v1/kv/a?dc=dc2", 4));
    for machine in [&first, &server] {
        wait("the old key stays rejected", || rpc_accepts(machine, &of_old_key, false));
    }
    step("also in dc2", || wan_accepts(&site, &of_old_key, false));
}

#[test]
#[ignore = "needs gnutls-bin and openssl; run .ci/suite federation"]
fn other_tls_libraries_accept_https_after_several_rotations() {
    let server = Machine::new("dc1-1").initialized();
    let client = Machine::new("client-1").joined(&server.invite("-client"));
    let root = |generation: usize| server.path(&format!("root-{generation}.pem"));
    fs::write(root(0), server.read(CA_FILE)).unwrap();
    for generation in 1..=3 {
        step("rotate", || server.run("tls ca rotate"));
        fs::write(root(generation), server.read("data/ca.pem")).unwrap();
    }

    // The first server's own name is permitted with an exclusion of its subdomains, which both libraries must accept.
    for (machine, name) in [(&server, "dc1-1"), (&client, "localhost")] {
        let address = machine.https();
        let gnutls = format!("gnutls-cli --verify-hostname {name} -p {} {} --x509cafile", address.port(), address.ip());
        let openssl = format!("openssl s_client -verify_return_error -connect {address} -CAfile");
        for (command, generations) in [(&gnutls, 2..=3), (&openssl, 0..=3)] {
            for generation in generations {
                wait(&format!("{command} with root {generation}"), || {
                    let words: Vec<&str> = command.split(' ').collect();
                    succeeded(Command::new(words[0]).args(&words[1..]).arg(root(generation)).output()?).map(drop)
                });
            }
        }
    }
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_client_host_gets_a_certificate_only_for_its_own_names() {
    let server = Machine::new("dc1-1").configured(&json!({"auto_encrypt": {"dns_san": ["registry.example"]}}));
    let server = server.initialized();
    let names = ["db1.node.consul", "login.bank.example", "db1.registry.example", "db2.node.consul"];
    let client = Machine::new("db1").configured(&json!({"auto_encrypt": {"dns_san": names, "ip_san": ["10.9.8.7"]}}));
    let client = client.joined(&server.invite("-client"));

    let certificate_of = |machine: &Machine| TlsClient::new(machine, None).certificate(machine.https());
    assert!(has_text(&certificate_of(&server).unwrap(), "registry.example"));
    wait("the client serves HTTPS", || certificate_of(&client).map(drop));
    let certificate = certificate_of(&client).unwrap();
    assert_eq!(names.map(|name| has_text(&certificate, name)), [true, false, false, false], "{names:?}");
    assert!(!certificate.windows(4).any(|bytes| bytes == [10, 9, 8, 7]), "it has the address of another host");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_leader_that_expels_itself_and_a_server_that_leaves_name_the_next_step() {
    let [first, second, third] = three_servers();
    let token = first.management_token();
    let of_old_key = sign(&first.signing_key(), Server, &["dc1"]);
    step("the leader expels itself", || contains(&first.run("expel dc1-1")?, &["repeat this command"]));
    step("repeat it elsewhere", || contains(&second.with_token(&token).run("expel dc1-1")?, &["generation 1"]));
    step("its key is rejected", || rpc_accepts(&second, &of_old_key, false));
    step("a server leaves", || contains(&third.with_token(&token).run("leave")?, &["tribune expel dc1-3"]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_server_that_has_left_is_not_added_again_under_another_name() {
    let first = Machine::new("dc1-1").initialized();
    let mut departed = Machine::new("dc1-2").joined(&first.invite("-server"));
    let token = first.management_token();
    wait("it is a peer", || contains(&first.run("operator raft list-peers")?, &["dc1-2"]));
    wait("it knows the token", || departed.with_token(&token).run("acl token read -self").map(drop));
    step("it leaves", || departed.with_token(&token).run("leave"));
    wait("it exits", || departed.exit_code().map(drop));
    departed.kill();

    fs::remove_dir_all(departed.path("data/raft")).unwrap();
    let mut renamed = departed.configured(&json!({"node_name": "renamed"}));
    fs::remove_file(renamed.path("data/node-id")).unwrap();
    fs::write(renamed.path(HOST_KEY_FILE), renamed.read(HOST_KEY_FILE).replace("dc1-2", "renamed")).unwrap();
    renamed.start();
    wait("it gossips", || contains(&first.run("members")?, &["renamed"]));
    wait("status names it", || contains(&first.operator().try_run("status")?.1, &["not enrolled", "renamed"]));

    let _later = Machine::new("dc1-3").joined(&first.invite("-server"));
    wait("a later server is added", || contains(&first.run("operator raft list-peers")?, &["dc1-3"]));
    let peers = first.run("operator raft list-peers").unwrap();
    assert!(!peers.contains("renamed"), "{peers}");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn an_expelled_server_gets_no_gossip_key_in_the_name_of_another_host() {
    let [leader, _follower, mut stolen] = three_servers();
    let forged = sign(&stolen.signing_key(), Server, &["dc1"]);
    let victim = HostKey::try_from(leader.host_identity().key).unwrap().credential().key;
    let body = rmp_serde::to_vec_named(&json!({"forwarded_for": victim})).unwrap();
    let fetch =
        || TlsClient::new(&leader, Some(&forged)).send(leader.rpc(), "POST", NodeCall::GossipKeys.path(), &body);
    assert_eq!(fetch().unwrap(), Some(200));

    stolen.kill();
    thread::scope(|scope| {
        scope.spawn(|| step("expel", || leader.run("expel dc1-3")));
        wait("it is expelled", || {
            ensure!(leader.host_id("dc1-3")?.is_none(), "it still has its record");
            Ok(())
        });
        assert_ne!(fetch().ok().flatten(), Some(200));
    });
}

pub(super) fn three_servers() -> [Machine; 3] {
    let first = Machine::new("dc1-1").initialized();
    let invitation = first.invite("-server -uses=2");
    let [second, third] = ["dc1-2", "dc1-3"].map(|name| Machine::new(name).joined(&invitation));
    wait("all servers vote", || first.has_voters(3));
    [first, second, third]
}

fn has_only_root_of(machine: &Machine, server: &Machine) -> Result<()> {
    let roots = fs::read_to_string(machine.path("data/ca.pem"))?;
    ensure!(roots == server.signing_key().certificate, "{} trusts {roots}", machine.name);
    Ok(())
}
