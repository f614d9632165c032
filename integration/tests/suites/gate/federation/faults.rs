//! WAN faults: links that are down, silent, one-way or lossy, and failures of gateways and whole datacenters.

use std::time::Duration;

use hickory_proto::rr::{RData, RecordType};
use tribune_integration::{DnsProbe, Federation, LinkCondition, Member, Program, Request, Response, eventually};

use super::{REFUSAL_LIMIT, assert_undisturbed, wait_healed};
use crate::LIMIT;
use crate::fixtures::federation::{
    HEALED_LIMIT, is_quick, promised, query_marker_service, query_succeeds, register_marker_service, start,
};

/// Maximum number of gateway kills until failover has twice happened without a pause.
const DEATHS: usize = 5;

/// Port of the mark in the second datacenter.
const MARKER_PORT: u16 = 1001;

fn federation() -> Federation {
    let federation = start(vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 1)]);
    register_marker_service(&federation);
    federation
}

/// Fills the cache of every agent in the first datacenter with the second's response.
fn warm_caches(federation: &Federation) {
    let local = federation.dc(0);
    let remote = federation.dc(1);
    for agent in local.servers().chain(local.clients()) {
        let hit = || {
            let response = query_marker_service(local, agent, remote, "&cached").0;
            Ok(response.is_some_and(|response| response.header("x-cache") == Some("HIT")))
        };
        eventually("the service resolves in DNS", LIMIT, || Ok(dns_port(federation, agent)? == Some(MARKER_PORT)))
            .unwrap();
        eventually("the response is cached", LIMIT, hit).unwrap();
    }
}

/// Returns the port that an agent of the first datacenter resolves over DNS for the second's marker service.
fn dns_port(federation: &Federation, agent: usize) -> anyhow::Result<Option<u16>> {
    let probe = DnsProbe::new(federation.dc(0).node(agent).dns());
    let response = probe.query("whereabouts.service.dc2.consul.", RecordType::SRV)?;
    Ok(response.answers.iter().find_map(|record| match &record.data {
        RData::SRV(srv) => Some(srv.port),
        _ => None,
    }))
}

/// Waits until the first datacenter's history has exactly these events for its link to the second.
fn wait_link_history(federation: &Federation, expected: &[&str]) {
    eventually("the history records the link change", LIMIT, || {
        let history = federation.dc(0).get(0, "/v1/tribune/history?kind=datacenter")?.json()?;
        let changes: Vec<_> = history["Changes"].as_array().into_iter().flatten().collect();
        assert!(changes.iter().all(|change| change["Datacenter"] == "dc2"), "{history}");
        Ok(changes.iter().map(|change| change["What"].as_str().unwrap_or_default()).eq(expected.iter().copied()))
    })
    .unwrap();
}

/// Asserts that while the second datacenter is unreachable, plain requests fail in time, cached ones are served with
/// their age, and the first datacenter is unaffected.
fn assert_cut_off(federation: &Federation, scenario: &str) {
    let local = federation.dc(0);
    let remote = federation.dc(1);
    for agent in local.servers().chain(local.clients()) {
        assert_undisturbed(local);
        let limit = promised(REFUSAL_LIMIT);
        eventually("an uncached query fails promptly", promised(LIMIT), || {
            let (response, took) = query_marker_service(local, agent, remote, "");
            // Data that was already in flight may still arrive.
            Ok(response.is_some_and(|response| response.status == 500) && took < limit)
        })
        .unwrap_or_else(|error| panic!("{scenario}: {error:#}"));

        let scenario = format!("{scenario}, {}", local.name(agent));
        let was_quick = is_quick(limit, || {
            let response = query_marker_service(local, agent, remote, "&cached").0;
            let response = response.unwrap_or_else(|| panic!("{scenario}: a cached query failed"));
            assert_eq!(response.status, 200, "{scenario}: {}", response.text());
            assert_eq!(response.header("x-cache"), Some("HIT"), "{scenario}: {:?}", response.headers);
            response.header("age").expect("a cached response has an age").parse::<u64>().is_ok()
        });
        assert!(was_quick, "{scenario}: cached responses were slow each time");

        // DNS keeps serving its last good answer, unlike Consul's.
        if !Program::under_test().is_consul() {
            let was_quick = is_quick(limit, || {
                assert_eq!(dns_port(federation, agent).unwrap(), Some(MARKER_PORT), "{scenario}");
                true
            });
            assert!(was_quick, "{scenario}: DNS was slow each time");
        }
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn link_failure_is_isolated_and_recovers() {
    let federation = federation();
    let all =
        [LinkCondition::Refused, LinkCondition::Silent, LinkCondition::OnlyToTarget, LinkCondition::OnlyFromTarget];
    // Consul's queries hang for minutes on a silent link.
    let conditions = if Program::under_test().is_consul() { &all[..1] } else { &all };
    for condition in conditions.iter().copied() {
        warm_caches(&federation);
        federation.set_all(condition).unwrap();
        assert_cut_off(&federation, &format!("{condition:?}"));
        federation.set_all(LinkCondition::Open).unwrap();
        println!("{condition:?}: healed after {:?}", wait_healed(&federation));
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn lost_connections_are_opened_again() {
    let federation = federation();
    let local = federation.dc(0);
    let remote = federation.dc(1);
    for _ in 0..10 {
        federation.lose_connections().unwrap();
        for agent in local.servers().chain(local.clients()) {
            let again = || Ok(query_succeeds(local, agent, remote, ""));
            eventually("the next query succeeds", promised(HEALED_LIMIT), again).unwrap();
        }
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn slow_link_only_adds_latency() {
    let federation = federation();
    federation.delay(Duration::from_millis(500)).unwrap();
    let local = federation.dc(0);
    let remote = federation.dc(1);
    for agent in local.servers().chain(local.clients()) {
        eventually("the remote datacenter responds", promised(HEALED_LIMIT), || {
            let (response, took) = query_marker_service(local, agent, remote, "");
            let is_good = response.is_some_and(|response| response.status == 200);
            // An error response may arrive sooner.
            assert!(!is_good || took >= Duration::from_millis(500), "it took only {took:?}");
            Ok(is_good)
        })
        .unwrap();
        assert_undisturbed(local);
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_dead_gateway_is_replaced_by_another() {
    let members = vec![Member::new("dc1", 1, 1), Member::new("dc2", 3, 0)];
    let mut federation = start(members);
    register_marker_service(&federation);
    // A query in flight when the gateway died may fail; later ones use another gateway. A stalled machine also causes
    // failures, but not after every kill.
    let is_replaced = |_: &usize| {
        // The marker is registered on the first server, which keeps running.
        let victim = federation.dc(1).followers().unwrap().into_iter().find(|server| *server != 0).unwrap();
        federation.dc_mut(1).kill(victim).unwrap();
        let local = federation.dc(0);
        let remote = federation.dc(1);
        let responses: Vec<_> = (0..40).map(|round| query_marker_service(local, round % 2, remote, "")).collect();
        let is_bad = |response: &Option<Response>| response.as_ref().is_none_or(|response| response.status != 200);
        let failures = responses.iter().filter(|(response, _)| is_bad(response)).count();
        let longest = responses.iter().map(|(_, took)| *took).max().unwrap();
        println!("{failures} of 40 queries failed after a gateway died, the longest took {longest:?}");
        federation.dc_mut(1).restart(victim).unwrap();
        federation.dc_mut(1).wait_formed().unwrap();
        federation.wait_joined().unwrap();
        failures <= 2 && longest < promised(REFUSAL_LIMIT)
    };
    let replaced = (0..DEATHS).filter(is_replaced).take(2).count();
    assert_eq!(replaced, 2, "queries went to a dead gateway nearly each time");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn datacenter_failure_is_isolated_and_recovers() {
    let mut federation = federation();
    warm_caches(&federation);
    for agent in 0..2 {
        federation.dc_mut(1).kill(agent).unwrap();
    }
    assert_cut_off(&federation, "killed");

    wait_link_history(&federation, &["unreachable"]);
    for agent in 0..2 {
        federation.dc_mut(1).node_mut(agent).relaunch().unwrap();
    }

    federation.dc_mut(1).wait_formed().unwrap();
    println!("killed: back after {:?}", wait_healed(&federation));
    wait_link_history(&federation, &["unreachable", "reachable"]);
    // Writes pass again too, and land where they belong.
    let local = federation.dc(0);
    let remote = federation.dc(1);
    local.send_until_ok(0, &Request::new("PUT", "/v1/kv/after?dc=dc2").body("back")).unwrap();
    assert_eq!(remote.send_until_ok(0, &Request::new("GET", "/v1/kv/after?raw")).unwrap().text(), "back");
    eventually("the local datacenter reports the key as missing", LIMIT, || {
        let own = local.get(0, "/v1/kv/after")?;
        assert_ne!(own.status, 200, "written locally: {}", own.text());
        Ok(own.status == 404)
    })
    .unwrap();
}
