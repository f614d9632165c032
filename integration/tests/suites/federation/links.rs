//! Links that are slow, idle, crowded with blocking queries, or down because of a certificate.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;
use tribune_integration::agent::{Agent, NO_SERVER, contains, index_of};
use tribune_integration::step::{LIMIT, hold, report_measurement, step, timing, wait};
use tribune_integration::{CertificateAuthority, LinkCondition, Program, Response};

use super::lab::{Lab, defaults, single};

const HISTORY: &str = "/v1/tribune/history?kind=datacenter";
/// Attempts at riding out a disturbance. A busy machine can stretch one stall into a partition, but not all.
const ATTEMPTS: usize = 3;

/// Starts a read every 100 ms while `disturb` runs. No read may fail, in at least one attempt.
fn assert_link_tolerates(description: &str, agent: &Agent, disturb: impl Fn() -> Result<()> + Sync) {
    let attempt = |_| {
        wait("the link is up", || agent.reaches("hub"));
        let results: Vec<_> = thread::scope(|scope| {
            let disturbance = scope.spawn(&disturb);
            let mut reads = Vec::new();
            while !disturbance.is_finished() {
                reads.push(scope.spawn(|| agent.reaches("hub")));
                sleep(Duration::from_millis(100));
            }
            step(description, || disturbance.join().unwrap());
            reads.into_iter().map(|read| read.join().unwrap()).collect()
        });
        let failed = results.iter().filter(|result| result.is_err()).count();
        report_measurement(
            &format!("failed reads during {description}"),
            format!("{failed} of {}", results.len()),
            "0",
        );
        failed == 0
    };
    assert!((0..ATTEMPTS).any(attempt), "reads failed during {description} in every attempt");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_slow_link_is_not_a_partition() {
    const STALL: Duration = Duration::from_secs(2);
    // The third datacenter is a possible relay, which must not shorten the patience with the direct link.
    let lab = Lab::start([single("hub"), single("edge"), single("dc3")], &defaults());
    let [_, edge] = lab.servers();
    assert_link_tolerates("a 2 s stall of the hub", &edge, || {
        lab.dc(0).pause(0)?;
        sleep(STALL);
        lab.dc(0).resume(0)
    });
    assert_link_tolerates("a 2 s stall of the link", &edge, || {
        lab.set_all(LinkCondition::Silent)?;
        sleep(STALL);
        lab.heal()
    });
    assert_link_tolerates("a jump to a round-trip time of 600 ms", &edge, || {
        lab.delay(Duration::from_millis(600))?;
        sleep(3 * STALL);
        lab.delay(Duration::ZERO)
    });

    step("the history has no partition", || {
        let history = edge.get(HISTORY)?.text();
        ensure!(!history.contains("\"unreachable\""), "{history}");
        Ok(())
    });

    step("isolate the hub", || lab.isolate(0));
    let fails = || edge.fails("GET", "/v1/catalog/nodes?dc=hub", 500, NO_SERVER);
    let detected = wait("reads fail", fails);
    timing("silence until reads fail", detected, "3 s");
    let recorded = wait("the history has it", || contains(&edge.get(HISTORY)?.text(), &["hub", "\"unreachable\""]));
    timing("partition until it is in the history", detected + recorded, "10 s");
    timing("failure of a read during a partition", wait("reads still fail", fails), "immediate");
    step("heal", || lab.heal());
    timing("recovery from a partition", wait("reads succeed", || edge.reaches("hub")), "a few seconds");
    wait("the history has the recovery", || contains(&edge.get(HISTORY)?.text(), &["\"reachable\""]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn cached_names_cost_an_idle_edge_no_traffic() {
    const NAMES: usize = 300;
    const BYTES_PER_MINUTE_MAX: u64 = 15_000;
    let edge = single("edge").configured(&json!({"federation": {"via": ["hub"]}}));
    let lab = Lab::start([single("hub"), edge], &defaults());
    let [hub, edge] = lab.servers();
    for number in 0..NAMES {
        step("register a service", || hub.register(&format!("web-{number}"), "10.1.0.1"));
    }
    for number in 0..NAMES {
        wait("cache its name", || edge.resolves(&format!("web-{number}.service.hub"), &["10.1.0.1"]));
    }

    let sent = || lab.traffic(0).to_target + lab.traffic(1).from_target;
    sleep(Duration::from_secs(10));
    let before = sent();
    sleep(Duration::from_secs(60));
    let bytes = sent() - before;
    report_measurement(
        "TCP payload sent by an idle edge with 300 cached names",
        format!("{bytes} B/min"),
        "15 kB/min with headers",
    );
    assert!(bytes <= BYTES_PER_MINUTE_MAX, "the idle edge sent {bytes} bytes in a minute");

    step("change a service", || hub.register("web-7", "10.1.0.2"));
    let took = wait("the edge sees it", || edge.resolves("web-7.service.hub", &["10.1.0.1", "10.1.0.2"]));
    timing("change to a cached name over an idle link", took, "1 s");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn blocking_queries_starve_no_other_request() {
    const QUERIES: usize = 5000;
    const WATCHED: &str = "/v1/health/service/watched?dc=hub";
    step("raise the limit of open files", || {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
        Ok(setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?)
    });

    let edge = single("edge").configured(&json!({"limits": {"http_max_conns_per_client": 2 * QUERIES}}));
    let lab = Lab::start([single("hub"), edge], &defaults());
    let [hub, edge] = lab.servers();
    step("register a service", || hub.register("watched", "10.1.0.1"));
    let index = step("read its index", || index_of(&edge.get(WATCHED)?));
    let open = |number: usize| {
        // Each query has its own filter, so that the edge cannot merge them.
        let target = format!("{WATCHED}&index={index}&wait=5m&filter=Service.Port%21%3D{}", 1000 + number);
        let mut stream = TcpStream::connect(edge.http)?;
        stream
            .write_all(format!("GET {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").as_bytes())?;
        stream.set_read_timeout(Some(LIMIT))?;
        anyhow::Ok(stream)
    };
    let streams: Vec<_> = step("open the blocking queries", || (0..QUERIES).map(open).collect());

    hold("no read is rejected while they arrive", 15, || {
        let response = edge.send("GET", "/v1/catalog/nodes?dc=hub", &json!(null))?;
        ensure!(response.status != 429, "{}", response.text());
        Ok(())
    });
    step("register another service", || hub.register("web", "10.1.0.2"));
    timing("read beside 5,000 blocking queries", wait("reads work", || edge.reaches("hub")), "no failure");
    wait("DNS works for a new name", || edge.resolves("web.service.hub", &["10.1.0.2"]));
    let token = step("create a token", || hub.create_token("late", ""));
    wait("replication works", || edge.accepts(&token));

    step("change the watched service", || hub.register("watched", "10.1.0.3"));
    for mut stream in streams {
        step("every blocking query returns the change", || {
            let mut received = Vec::new();
            stream.read_to_end(&mut received)?;
            contains(&Response::parse(&received)?.text(), &["10.1.0.3"])
        });
    }
}

/// Checks that a datacenter is rejected for a reason that contains one of these lowercase words.
pub(super) fn is_rejected(agent: &Agent, datacenter: &str, words: &[&str]) -> Result<()> {
    let row = agent.row(datacenter)?;
    let reason = row["Reason"].as_str().unwrap_or_default().to_lowercase();
    ensure!(row["State"] == "unreachable" && words.iter().any(|word| reason.contains(word)), "{row}");
    Ok(())
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn status_reports_the_cause_of_a_link_failure() {
    let lonely = single("lonely").configured(&json!({"retry_join_wan": ["127.0.0.1:1"]}));
    let mut lab = Lab::launch_with_pki([single("hub"), single("edge"), lonely], &defaults());
    let [hub, edge, lonely] = lab.servers();
    wait("status reports that retry_join_wan has joined nothing", || lonely.reports(&["retry_join_wan"]));
    wait("a healthy row is complete", || {
        let row = hub.row("edge")?;
        ensure!(row["State"] == "direct" && row["Servers"] == 1 && row["RoundTrip"].is_number(), "{row}");
        ensure!(["Since", "Version", "CertificateExpires"].iter().all(|field| row[*field].is_string()), "{row}");
        contains(&hub.run("federation")?, &["edge", "direct"])
    });
    wait("the expiry is a gauge", || contains(&hub.get("/v1/agent/metrics")?.text(), &["certificate_expiry_seconds"]));
    wait("all is well", || hub.run("status").map(drop));

    let brief = step("issue a brief certificate", || {
        lab.authority().issue_expiring_in(Duration::from_secs(20), "server", "edge")
    });
    lab.reload(1, &brief.configuration());
    wait("the hub warns of the edge's certificate", || hub.reports(&["edge", "certificate", "expire"]));
    wait("the reason is the expiry", || {
        ensure!(hub.reaches("edge").is_err(), "the edge is still reached");
        is_rejected(&hub, "edge", &["expired"])
    });

    let outsider = step("create another CA", || CertificateAuthority::create(&Program::Tribune));
    lab.restart(1, &step("issue its certificate", || outsider.server("edge")).configuration());
    for (agent, other) in [(&hub, "edge"), (&edge, "hub")] {
        wait("the reason is the CA", || is_rejected(agent, other, &["unknown ca", "issuer", "authority", " ca "]));
        wait("status shows the rejection", || agent.reports(&[other, "Fix the cause"]));
    }

    let valid = step("issue a valid certificate", || lab.authority().server("edge"));
    lab.reload(1, &valid.configuration());
    wait("the link recovers", || hub.shows("edge", "State", "direct").and_then(|()| hub.shows("edge", "Reason", "")));
}
