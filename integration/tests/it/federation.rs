//! Federated datacenters, connected by links that inject faults.

mod access_control;
mod addresses;
mod expiry;
mod faults;
mod join_advice;
mod machines;
mod queries;
mod sessions;
mod untrusted;

use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use tribune_integration::{
    Federation, FederationSettings, LinkCondition, Member, Program, Request, Response, TestCluster, eventually, skip,
};

use crate::LIMIT;

/// A request for an unreachable datacenter fails within a second; the rest is slack for a busy machine.
const REFUSAL_LIMIT: Duration = Duration::from_secs(3);
/// A healed link is used again within five seconds; the rest is for a busy machine.
const HEALED_LIMIT: Duration = Duration::from_secs(25);
/// A local query takes milliseconds; one that waits for another datacenter would take longer than this.
const LOCAL_LIMIT: Duration = Duration::from_secs(1);
/// Number of attempts for each local request.
const ATTEMPTS: usize = 3;
/// Consul waits for its own timeouts.
const PEER_LIMIT: Duration = Duration::from_secs(90);
/// Equal requests at once, and how many are under way at once.
const EQUAL_REQUESTS: usize = 1000;
const REQUESTS_AT_ONCE: usize = 100;

/// Sets up datacenters by invitation. HTTP requests without a token use the global management token.
fn start(members: Vec<Member>) -> Federation {
    Federation::start_invited(FederationSettings::linked(members)).unwrap()
}

/// Returns the time limit that Tribune guarantees. Consul guarantees none but gets there eventually.
fn promised(limit: Duration) -> Duration {
    if Program::under_test().is_consul() { PEER_LIMIT } else { limit }
}

/// Registers a service in every datacenter, with metadata that names the datacenter.
fn register_marker_service(federation: &Federation) {
    for (number, cluster) in federation.dcs().iter().enumerate() {
        let meta = json!({"home": cluster.datacenter()});
        let service = json!({"Name": "whereabouts", "Port": 1000 + number, "Meta": meta});
        cluster.node(0).put("/v1/agent/service/register", &service).unwrap();
        eventually("the mark is in the catalog", LIMIT, || {
            Ok(cluster.get(0, "/v1/catalog/service/whereabouts")?.text().contains("whereabouts"))
        })
        .unwrap();
    }
}

/// Queries an agent for `whereabouts` in a datacenter. A successful response must come from that datacenter.
fn query_marker_service(
    from: &TestCluster,
    agent: usize,
    to: &TestCluster,
    more: &str,
) -> (Option<Response>, Duration) {
    let started = Instant::now();
    let target = format!("/v1/health/service/whereabouts?dc={}{more}", to.datacenter());
    let response = Request::new("GET", &target).send_within(from.http(agent), promised(LIMIT)).ok();
    if let Some(response) = response.as_ref().filter(|response| response.status == 200) {
        let body = response.json().unwrap();
        assert_eq!(body.as_array().unwrap().len(), 1, "{body}");
        assert_eq!(body[0]["Service"]["Meta"]["home"], to.datacenter(), "from the wrong datacenter");
    }
    (response, started.elapsed())
}

fn query_succeeds(from: &TestCluster, agent: usize, to: &TestCluster, more: &str) -> bool {
    query_marker_service(from, agent, to, more).0.is_some_and(|response| response.status == 200)
}

/// Returns whether an operation succeeds quickly at least once. A stalled machine spoils one attempt, but a bug spoils
/// all.
fn is_quick(limit: Duration, mut done: impl FnMut() -> bool) -> bool {
    (0..ATTEMPTS).any(|_| {
        let started = Instant::now();
        done() && started.elapsed() < limit
    })
}

/// Asserts that every agent responds immediately to requests for its own datacenter. Only a server that depends on no
/// other must do so every time, because a stalled machine may cost the others their leader.
fn assert_undisturbed(cluster: &TestCluster) {
    for agent in cluster.servers().chain(cluster.clients()).filter(|agent| cluster.node(*agent).running()) {
        for path in ["/v1/health/service/whereabouts", "/v1/catalog/nodes?stale", "/v1/kv/absent"] {
            let mut output = String::new();
            let was_quick = is_quick(LOCAL_LIMIT, || {
                let response = cluster.get(agent, path).unwrap();
                output = format!("{} {}", response.status, response.text());
                let is_local_read = path.ends_with("?stale") && cluster.servers().contains(&agent);
                let may_fail = response.status == 500 && !is_local_read;
                assert!(matches!(response.status, 200 | 404) || may_fail, "{path}: {output}");
                response.status != 500
            });
            assert!(was_quick, "{path} was slow or failed each time, at last: {output}");
        }
    }
}

/// Returns whether every running agent of a datacenter can query another datacenter.
fn reaches(from: &TestCluster, to: &TestCluster) -> bool {
    let mut agents = from.servers().chain(from.clients()).filter(|agent| from.node(*agent).running());
    agents.all(|agent| query_succeeds(from, agent, to, ""))
}

/// Waits until every datacenter reaches itself and all others. Returns the elapsed time.
fn wait_healed(federation: &Federation) -> Duration {
    let started = Instant::now();
    eventually("the datacenters reach each other again", promised(HEALED_LIMIT), || {
        Ok(federation.dcs().iter().all(|from| federation.dcs().iter().all(|to| reaches(from, to))))
    })
    .unwrap();
    started.elapsed()
}

/// Asserts that an event for a datacenter reaches only the agents there.
fn assert_events_are_forwarded(from: &TestCluster, agent: usize, to: &TestCluster) {
    let name = format!("from-{}", from.name(agent));
    let remote = to.datacenter();
    let fire = format!("/v1/event/fire/{name}?dc={remote}");
    from.send_until_ok(agent, &Request::new("PUT", &fire)).unwrap();
    let has_it = |cluster: &TestCluster, agent: usize, more: &str| {
        let list = cluster.get(agent, &format!("/v1/event/list?name={name}{more}"))?;
        Ok(list.text().contains(&name))
    };
    eventually("the event arrives", LIMIT, || has_it(to, 0, "")).unwrap();
    // Every agent lists the events that it has received, regardless of the requested datacenter.
    assert!(!has_it(from, agent, &format!("&dc={remote}")).unwrap(), "it was sent locally as well");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn two_datacenters_reach_each_other() {
    let federation = start(vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 0)]);
    register_marker_service(&federation);
    for (local, remote) in [(0, 1), (1, 0)] {
        let from = federation.dc(local);
        for agent in from.servers().chain(from.clients()) {
            let to = federation.dc(remote);
            let nearest_first = json!([from.datacenter(), to.datacenter()]);
            eventually("both datacenters are listed, the local one first", LIMIT, || {
                Ok(from.get(agent, "/v1/catalog/datacenters")?.json()? == nearest_first)
            })
            .unwrap();
            eventually("the remote datacenter responds", LIMIT, || Ok(query_succeeds(from, agent, to, ""))).unwrap();
            assert_events_are_forwarded(from, agent, to);
        }
        eventually("all four servers are listed", LIMIT, || {
            let members = from.get(0, "/v1/agent/members?wan=1")?.json()?;
            Ok(members.as_array().is_some_and(|members| members.len() == 4))
        })
        .unwrap();
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn identical_remote_queries_are_coalesced() {
    // The queries must find the cache empty.
    let on_demand = Member::new("dc1", 1, 0).configured(&json!({"federation": {"replicate_from": []}}));
    let federation = start(vec![on_demand, Member::new("dc2", 1, 0)]);
    let local = federation.dc(0);
    let remote = federation.dc(1);
    for number in 0..300 {
        let service = json!({"ID": format!("many-{number}"), "Service": "many", "Port": 1000 + number});
        let body = json!({"Node": format!("node-{number}"), "Address": "10.0.0.1", "Service": service});
        remote.node(0).put("/v1/catalog/register", &body).unwrap();
    }

    let target = "/v1/health/service/many?dc=dc2";
    let quiet = federation.traffic(1).from_target;
    let plain = local.send_until_ok(0, &Request::new("GET", target)).unwrap();
    let one = federation.traffic(1).from_target - quiet;
    let before = federation.traffic(1).from_target;
    thread::scope(|scope| {
        for _ in 0..REQUESTS_AT_ONCE {
            scope.spawn(|| {
                for _ in 0..EQUAL_REQUESTS / REQUESTS_AT_ONCE {
                    let cached = Request::new("GET", &format!("{target}&cached"));
                    let response = local.send_until_ok(0, &cached).unwrap();
                    assert_eq!(response.body.len(), plain.body.len());
                }
            });
        }
    });

    let total = federation.traffic(1).from_target - before;
    println!("one query: {one} bytes over the link, {EQUAL_REQUESTS} cached ones: {total} bytes");
    assert!(total < one * 3, "{EQUAL_REQUESTS} identical queries took {total} bytes, one takes {one}");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn remote_queries_work_without_a_local_leader() {
    let mut federation = start(vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 0)]);
    register_marker_service(&federation);
    let left = federation.dc_mut(0).kill_all_but_one().unwrap();
    let local = federation.dc(0);
    let remote = federation.dc(1);
    for agent in [left, local.clients().start] {
        let reached = || Ok(query_succeeds(local, agent, remote, ""));
        eventually("the remote datacenter responds", promised(LIMIT), reached).unwrap();
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn dial_only_datacenter_is_queried_over_a_reverse_tunnel() {
    if Program::under_test().is_consul() {
        return skip("Consul needs every server to reach every other one");
    }
    let federation = start(vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 0)]);
    register_marker_service(&federation);
    federation.set(1, LinkCondition::Refused).unwrap();
    federation.lose_connections().unwrap();
    let outside = federation.dc(0);
    let behind = federation.dc(1);
    assert!(!query_succeeds(outside, 0, behind, ""), "the way in is closed");
    eventually("the way out carries requests in", LIMIT, || Ok(query_succeeds(outside, 0, behind, ""))).unwrap();
    eventually("requests go out as before", LIMIT, || Ok(query_succeeds(behind, 0, outside, ""))).unwrap();
    let write = Request::new("PUT", "/v1/kv/from-outside?dc=dc2").body("x");
    assert_eq!(outside.send_until_ok(0, &write).unwrap().text().trim(), "true");
}
