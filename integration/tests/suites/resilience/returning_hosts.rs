//! Hosts that come back under their name, before the leader has all the facts.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::BlockedPort;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};

use super::tie_breaker::block_gossip;

/// The status of a member that has left, in `/v1/agent/members`.
const LEFT: u64 = 3;

fn register_web(agent: &Agent) -> Result<()> {
    let service = json!({"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}});
    agent.ok("PUT", "/v1/agent/service/register", &service).map(drop)
}

fn find_member(agent: &Agent, name: &str) -> Result<Value> {
    let members = agent.get("/v1/agent/members")?.json()?;
    members.as_array().into_iter().flatten().find(|member| member["Name"] == name).cloned().context("it is no member")
}

fn has_passing_instances(agent: &Agent, expected: usize) -> Result<()> {
    let instances = agent.get("/v1/health/service/web?passing&stale")?.json()?;
    ensure!(instances.as_array().map(Vec::len) == Some(expected), "{instances}");
    Ok(())
}

/// An enrolled host starts with an empty node, so only a datacenter without invitations has such a predecessor.
#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_reinstalled_host_inherits_no_passing_check() {
    let mut server = Machine::unattended("server").configured(&json!({"server": true, "bootstrap_expect": 1}));
    server.start();
    let mut host = Machine::unattended("web1").configured(&json!({"retry_join": [server.gossip()]}));
    host.start();
    wait("register", || register_web(&host.agent()));
    wait("the instance is served", || has_passing_instances(&server.agent(), 1));
    wait("the leader watches the host", || contains(&server.agent().get("/v1/health/node/web1")?.text(), &["serf"]));
    let old_id = step("read its ID", || find_member(&server.agent(), "web1"))["Tags"]["id"].clone();

    host.kill();
    wait("the host has failed", || has_passing_instances(&server.agent(), 0));
    fs::remove_dir_all(host.path("data")).unwrap();
    // This stretches the time between its first gossip and its first sync.
    let blocked = step("block the RPC port", || BlockedPort::new(&[host.address], &[server.rpc()]));
    host.start();
    wait("the new host is a member", || {
        ensure!(find_member(&server.agent(), "web1")?["Tags"]["id"] != old_id);
        Ok(())
    });
    hold("the dead instance is not served", 4, || has_passing_instances(&server.agent(), 0));

    drop(blocked);
    wait("the new host is alive", || {
        step("the dead instance is still not served", || has_passing_instances(&server.agent(), 0));
        contains(&server.agent().get("/v1/health/node/web1")?.text(), &["Agent alive and reachable"])
    });
    step("register again", || register_web(&host.agent()));
    wait("its own instance is served", || has_passing_instances(&server.agent(), 1));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_host_stays_although_the_next_leader_has_missed_its_return() {
    let first = Machine::new("s1").initialized();
    let token = first.management_token();
    let [second, next] = ["s2", "s3"].map(|name| Machine::new(name).joined(&first.invite("-server")));
    let mut host = Machine::new("web1").joined(&first.invite("-client"));
    let operator = first.operator();
    wait("all vote", || first.has_voters(3));
    let next_id = step("read its ID", || find_member(&operator, "s3"))["Tags"]["id"].as_str().unwrap().to_owned();

    step("leave", || host.run_as_root("leave"));
    wait("it exits", || host.exit_code().map(drop));
    host.kill();
    wait("the next leader knows that it has left", || {
        ensure!(find_member(&next.with_token(&token), "web1")?["Status"] == LEFT);
        ensure!(!next.with_token(&token).get("/v1/catalog/nodes?stale")?.text().contains("web1"));
        Ok(())
    });

    let blocked = step("block its gossip", || block_gossip(&[&next], &[&first, &second, &host]));
    host.start();
    wait("register", || register_web(&host.with_token(&token)));
    wait("the host is back", || contains(&operator.get("/v1/health/service/web?passing")?.text(), &["serfHealth"]));
    wait("transfer the leadership", || {
        operator.ok("POST", &format!("/v1/operator/raft/transfer-leader?id={next_id}"), &Value::Null).map(drop)
    });
    hold("the instance stays", 4, || has_passing_instances(&operator, 1));
    assert_eq!(step("list the members", || find_member(&next.with_token(&token), "web1"))["Status"], LEFT);

    drop(blocked);
    wait("the leader learns of the return", || {
        step("the instance still stays", || has_passing_instances(&operator, 1));
        ensure!(find_member(&next.with_token(&token), "web1")?["Status"] != LEFT);
        Ok(())
    });
}
