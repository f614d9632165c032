//! Certificates of the built-in CA are renewed while in use, replaced after they have expired, and denied to an
//! expelled host.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, index_of};
use tribune_integration::machine::Machine;
use tribune_integration::step::{report_measurement, step, wait};
use tribune_integration::{SetOnDrop, eventually};

use crate::fixtures::tls_client::TlsClient;

/// The lifetime of certificates under load.
const LIFETIME: Duration = Duration::from_secs(60);
/// The shortest lifetime that servers accept.
const LIFETIME_MIN: Duration = Duration::from_secs(10);
/// Time allowed for a number of renewals: several times what the longest test needs.
const RENEWALS_LIMIT: Duration = Duration::from_secs(400);

/// One round of requests. Round 0 only checks that the datacenters are ready.
pub(super) type Load<'a> = &'a (dyn Fn(u64) -> Result<()> + Sync);

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn certificates_of_one_minute_are_renewed_under_load_without_a_failed_request() {
    let first = server("dc1-1", LIFETIME).initialized();
    let invitation = first.invite("-server -uses=2");
    let second = server("dc1-2", LIFETIME).joined(&invitation);
    let third = server("dc1-3", LIFETIME).joined(&invitation);
    let client = Machine::new("client-1").joined(&first.invite("-client"));
    let remote = server("dc2-1", LIFETIME).federated(&first.invite("-datacenter=dc2"));
    wait("all servers vote", || first.has_voters(3));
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
    for (description, load) in loads {
        wait(description, || load(0));
    }

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&is_done);
        for (description, load) in loads {
            let is_done = &is_done;
            scope.spawn(move || repeat(description, load, is_done));
        }
        wait_for_renewals(&[&first, &second, &third, &client, &remote], 2 * LIFETIME, 4);
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_site_and_a_client_host_return_after_their_certificates_have_expired() {
    let dc1 = server("dc1-1", LIFETIME_MIN).initialized();
    let mut client = Machine::new("client-1").joined(&dc1.invite("-client"));
    let mut dc2 = server("dc2-1", LIFETIME_MIN).federated(&dc1.invite("-datacenter=dc2"));
    let agent = client.with_token(&dc1.management_token());
    wait("the client writes to dc2", || write_and_read(&agent, "/v1/kv/a?dc=dc2", 1));

    client.kill();
    dc2.kill();
    wait_for_renewals(&[&dc1], 2 * LIFETIME_MIN, 3);
    client.start();
    dc2.start();
    wait("the client writes to dc2 again", || write_and_read(&agent, "/v1/kv/a?dc=dc2", 2));
    wait("dc2 writes to dc1", || write_and_read(&dc2.with_token(&dc1.management_token()), "/v1/kv/a?dc=dc1", 3));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn an_expelled_host_loses_its_token_and_its_connections_at_once() {
    let dc1 = Machine::new("dc1-1").initialized();
    let invitation = dc1.invite("-client -uses=2");
    let mut expelled = Machine::new("expelled").joined(&invitation);
    let other = Machine::new("other").joined(&invitation);
    // This route needs no token, so only the certificate decides.
    let reaches_servers = |machine: &Machine| machine.agent().get("/v1/status/peers").map(drop);
    wait("it reaches the servers", || reaches_servers(&expelled));

    step("expel it", || dc1.run("expel expelled"));
    assert_eq!(dc1.host_id("expelled").unwrap(), None);
    wait("it is disconnected", || expelled.agent().fails("GET", "/v1/status/peers", 500, ""));
    wait("the other host is not", || reaches_servers(&other));

    expelled.kill();
    expelled.start();
    wait("it responds after a restart", || expelled.agent().send("GET", "/v1/agent/self", &Value::Null).map(drop));
    assert!(reaches_servers(&expelled).is_err(), "a restart has obtained a certificate");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn the_audit_trail_names_an_enrolled_host_by_its_certificate() {
    let dc1 = Machine::new("dc1-1").initialized();
    let host = Machine::new("db1").joined(&dc1.invite("-client"));
    let client = TlsClient::new(&dc1, Some(&dc1.certificate_for(&host)));

    // Unlike an agent, this client withholds its name.
    let target = format!("/v1/kv/a?token={}", dc1.management_token());
    assert_eq!(client.send(dc1.rpc(), "PUT", &target, b"1").unwrap(), Some(200));
    wait("the write is recorded with the name", || {
        let history = dc1.operator().get("/v1/tribune/history?key=a")?.json()?;
        ensure!(history["Changes"][0]["Author"]["ReportedAgent"] == "db1", "{history}");
        Ok(())
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_blocking_query_outlives_the_certificates_of_its_connections() {
    let dc1 = server("dc1-1", LIFETIME_MIN).initialized();
    let client = Machine::new("client-1").joined(&dc1.invite("-client"));
    let _dc2 = server("dc2-1", LIFETIME_MIN).federated(&dc1.invite("-datacenter=dc2"));
    let agent = client.with_token(&dc1.management_token());
    wait("the client writes to dc2", || write_and_read(&agent, "/v1/kv/ready?dc=dc2", 1));
    step("wait for three lifetimes, with no other server to move to", || watch(&agent, "dc2", 1));
}

fn server(name: &str, lifetime: Duration) -> Machine {
    Machine::new(name).configured(&json!({"auto_encrypt": {"certificate_ttl": format!("{}s", lifetime.as_secs())}}))
}

/// Waits until `span` has passed, and each machine has replaced the certificate of its HTTPS port `renewals` times.
fn wait_for_renewals(machines: &[&Machine], span: Duration, renewals: usize) {
    let clients: Vec<_> = machines.iter().map(|machine| TlsClient::new(machine, None)).collect();
    let mut seen = vec![BTreeSet::new(); machines.len()];
    let started = Instant::now();
    let result = eventually("the certificates are renewed", RENEWALS_LIMIT, || {
        for ((machine, client), seen) in machines.iter().zip(&clients).zip(&mut seen) {
            seen.extend(client.certificate(machine.https()).ok());
        }
        Ok(started.elapsed() > span && seen.iter().all(|seen| seen.len() > renewals))
    });
    assert!(result.is_ok(), "distinct certificates: {:?}", seen.iter().map(BTreeSet::len).collect::<Vec<_>>());
}

/// Runs rounds of a load until `is_done`. Each must succeed.
pub(super) fn repeat(description: &str, load: Load<'_>, is_done: &AtomicBool) {
    let mut rounds = 0;
    let result = eventually(description, 2 * RENEWALS_LIMIT, || {
        rounds += 1;
        load(rounds).map(|()| is_done.load(Ordering::Acquire))
    });
    step(&format!("{description}, round {rounds}"), || result);
    report_measurement(&format!("rounds of {description} during renewals"), rounds, "none fails");
}

pub(super) fn write_and_read(agent: &Agent, target: &str, value: u64) -> Result<()> {
    agent.ok("PUT", target, &json!(value))?;
    let read = agent.get(&format!("{target}&raw&consistent"))?.text();
    ensure!(read == value.to_string(), "{target} is {read} instead of {value}");
    Ok(())
}

/// Blocks on a key that does not change, for longer than the time between two renewals.
pub(super) fn watch(agent: &Agent, datacenter: &str, round: u64) -> Result<()> {
    let target = format!("/v1/kv/ready?dc={datacenter}");
    let index = index_of(&agent.get(&target)?)?;
    let wait = if round == 0 { "1ms" } else { "35s" };
    agent.get(&format!("{target}&index={index}&wait={wait}")).map(drop)
}

pub(super) fn resolve(agent: &Agent) -> Result<()> {
    agent.resolves("web.service", &["10.1.0.1"])?;
    agent.resolves("web.service.dc2", &["10.2.0.1"])
}
