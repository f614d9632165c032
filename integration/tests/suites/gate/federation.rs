//! Federated datacenters, connected by links that inject faults.

mod access_control;
mod expiry;
mod faults;
mod join_advice;
mod site_tokens;

use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use tribune_integration::{Federation, Member, Request, TestCluster, eventually};

use crate::LIMIT;
use crate::fixtures::federation::{HEALED_LIMIT, is_quick, promised, query_succeeds, register_marker_service, start};

/// A request for an unreachable datacenter fails within a second; the rest is slack for a busy machine.
const REFUSAL_LIMIT: Duration = Duration::from_secs(3);
/// A local query takes milliseconds; one that waits for another datacenter would take longer than this.
const LOCAL_LIMIT: Duration = Duration::from_secs(1);
/// Equal requests at once, and how many are under way at once.
const EQUAL_REQUESTS: usize = 1000;
const REQUESTS_AT_ONCE: usize = 100;

/// Asserts that every agent responds immediately to requests for its own datacenter. Only a server that depends on no
/// other must do so every time, because a stalled machine may cost the others their leader.
pub(crate) fn assert_undisturbed(cluster: &TestCluster) {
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
pub(crate) fn reaches(from: &TestCluster, to: &TestCluster) -> bool {
    let mut agents = from.servers().chain(from.clients()).filter(|agent| from.node(*agent).running());
    agents.all(|agent| query_succeeds(from, agent, to, ""))
}

/// Waits until every datacenter reaches itself and all others. Returns the elapsed time.
pub(crate) fn wait_healed(federation: &Federation) -> Duration {
    let started = Instant::now();
    eventually("the datacenters reach each other again", promised(HEALED_LIMIT), || {
        Ok(federation.dcs().iter().all(|from| federation.dcs().iter().all(|to| reaches(from, to))))
    })
    .unwrap();
    started.elapsed()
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
