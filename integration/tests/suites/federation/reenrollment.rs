//! Datacenters that were set up by invitation lose all their servers, and with them their CA.

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::Request;
use tribune_integration::agent::READ_ALL;
use tribune_integration::machine::{MANAGEMENT_FILE, Machine};
use tribune_integration::step::{step, wait};
use tribune_net::ca::CertificateHolder;

use crate::fixtures::tls_client::{sign, wan_accepts};

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_lost_primary_is_restored_under_a_new_ca_and_invites_its_hosts_and_sites_again() {
    let mut lost = Machine::new("lost-1").initialized();
    let mut client = Machine::new("client-1").joined(&lost.invite("-client"));
    let dc2 = Machine::new("dc2-1").federated(&lost.invite("-datacenter=dc2"));
    let token = lost.management_token();
    let old_key = sign(&lost.signing_key(), CertificateHolder::Server, &["dc1"]);
    step("register", || lost.operator().register("web", "10.1.0.1"));
    wait("dc2 has the tokens", || dc2.with_token(&token).get("/v1/kv/ready?dc=dc1").map(drop));
    let archive = step("save a snapshot", || lost.operator().get("/v1/snapshot")).body;
    lost.kill();

    let new = Machine::new("new-1").initialized();
    step("restore the snapshot", || restore(&new, archive));
    // The restored tokens replace the one that `init` has created.
    std::fs::write(new.path(MANAGEMENT_FILE), &token).unwrap();
    new.wait_for_management();
    wait("the data is back", || new.agent().resolves("web.service", &["10.1.0.1"]));

    client.kill();
    let invitation = new.invite("-client");
    step("a host does not change its CA unasked", || client.is_refused("", &invitation, "-force"));
    step("its key proves that the name is its own", || client.join("-force", &invitation));
    client.start();
    wait("it writes to the new server", || client.with_token(&token).ok("PUT", "/v1/kv/new", &json!(1)).map(drop));
    client.wait_for_dns();

    step("the running secondary joins again", || dc2.join("-wan", &new.invite("-datacenter=dc2")));
    wait("it reads the new primary", || dc2.with_token(&token).get("/v1/kv/new?dc=dc1").map(drop));
    wait("the primary reads it", || new.operator().get("/v1/kv/ready?dc=dc2").map(drop));
    let late = step("create a token", || new.operator().create_token("late", READ_ALL));
    wait("ACL replication continues", || dc2.agent().accepts(&late));
    wait("the lost key is rejected", || wan_accepts(&dc2, &old_key, false));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_lost_secondary_is_invited_again_and_restored() {
    let dc1 = Machine::new("dc1-1").initialized();
    let mut lost = Machine::new("lost-1").federated(&dc1.invite("-datacenter=dc2"));
    let old_key = sign(&lost.signing_key(), CertificateHolder::Server, &["dc2"]);
    let operator = dc1.operator();
    wait("write a key", || operator.ok("PUT", "/v1/kv/saved?dc=dc2", &json!(1)).map(drop));
    let archive = step("save a snapshot", || operator.get("/v1/snapshot?dc=dc2")).body;
    lost.kill();

    let invitation = dc1.invite("-datacenter=dc2");
    let new = Machine::new("new-1");
    wait("it joins once the old servers are unreachable", || new.join("-wan", &invitation).map(drop));
    let new = new.federated(&invitation);
    wait("the empty datacenter is federated", || operator.get("/v1/kv/ready?dc=dc2").map(drop));
    step("the lost key is rejected", || wan_accepts(&dc1, &old_key, false));

    step("restore the snapshot", || restore(&new, archive));
    wait("the data is back", || operator.get("/v1/kv/saved?dc=dc2").map(drop));
    new.wait_for_dns();
    let late = step("create a token", || operator.create_token("late", READ_ALL));
    wait("ACL replication continues", || new.agent().accepts(&late));
    wait("it reads the primary", || new.with_token(&dc1.management_token()).get("/v1/kv/ready?dc=dc1").map(drop));
    step("the restore has not revived the lost key", || wan_accepts(&dc1, &old_key, false));
}

fn restore(server: &Machine, archive: Vec<u8>) -> Result<()> {
    // Only an empty cluster takes the snapshot of another one without `force`.
    server.run("kv delete ready")?;
    let request = Request::new("PUT", "/v1/snapshot").header("X-Consul-Token", &server.management_token());
    let response = request.body(archive).send(server.http())?;
    ensure!(response.status == 200, "{} {}", response.status, response.text());
    Ok(())
}
