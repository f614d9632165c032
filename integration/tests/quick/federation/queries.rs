//! DNS lookups of prepared queries that fail over to other datacenters, at a server and at a client agent.

use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{RData, RecordType};
use serde_json::json;
use tribune_integration::{DnsProbe, Federation, Member, Program, Request, eventually};

use crate::LIMIT;
use crate::fixtures::federation::{HEALED_LIMIT, is_quick, promised, register_marker_service, start};

/// A DNS client gives up after five seconds; the rest is for a busy machine.
const DNS_LIMIT: Duration = Duration::from_secs(8);
/// A datacenter that has fallen silent is given up within this time.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);

/// Resolves the query on an agent of the first datacenter. Returns the outcome and the ports and targets of the
/// instances.
fn found(federation: &Federation, agent: usize, name: &str) -> (ResponseCode, Vec<(u16, String)>) {
    let probe = DnsProbe::new(federation.dc(0).node(agent).dns());
    let mut response = None;
    let was_quick = is_quick(DNS_LIMIT, || {
        response = Some(probe.query(name, RecordType::SRV).unwrap());
        true
    });
    assert!(was_quick || Program::under_test().is_consul(), "{name} was answered slowly each time");
    let response = response.unwrap();
    let instances = response.answers.iter().filter_map(|record| match &record.data {
        RData::SRV(srv) => Some((srv.port, srv.target.to_ascii())),
        _ => None,
    });
    (response.metadata.response_code, instances.collect())
}

/// Waits until every agent of the first datacenter finds the mark of this one.
fn wait_found(federation: &Federation, name: &str, datacenter: usize, limit: Duration) {
    let local = federation.dc(0);
    for agent in local.servers().chain(local.clients()) {
        let description = format!("{} finds {name} in datacenter {datacenter}", local.name(agent));
        eventually(&description, limit, || {
            let (_, instances) = found(federation, agent, name);
            let Some((port, target)) = instances.first() else { return Ok(false) };
            let exists = usize::from(*port) == 1000 + datacenter && instances.len() == 1;
            // Names in the answer belong to the failover datacenter.
            Ok(exists && target.contains(&format!(".{}.consul", federation.dc(datacenter).datacenter())))
        })
        .unwrap();
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn prepared_query_over_dns_fails_over_to_a_reachable_datacenter() {
    let members = vec![Member::new("dc1", 1, 1), Member::new("dc2", 1, 0), Member::new("dc3", 1, 0)];
    let mut federation = start(members);
    register_marker_service(&federation);
    let server = federation.dc(0).servers().start;
    let client = federation.dc(0).clients().start;
    let service = json!({"Service": "whereabouts", "Failover": {"Datacenters": ["dc2", "dc3"]}});
    let query = json!({"Name": "nearby", "Service": service});
    let created = Request::new("POST", "/v1/query").body(query.to_string());
    assert_eq!(created.send_within(federation.dc(0).http(server), LIMIT).unwrap().status, 200);

    wait_found(&federation, "nearby.query.consul.", 0, LIMIT);
    let gone = federation.dc(0).node(server).put("/v1/agent/service/deregister/whereabouts", &json!(null));
    assert_eq!(gone.unwrap().status, 200);
    for name in ["nearby.query.consul.", "nearby.query.dc1.consul."] {
        wait_found(&federation, name, 1, LIMIT);
    }

    let is_consul = Program::under_test().is_consul();
    // Consul's queries to a silent datacenter hang for minutes.
    if !is_consul {
        federation.dc(1).pause(0).unwrap();
        let started = Instant::now();
        wait_found(&federation, "nearby.query.consul.", 2, promised(SILENCE_LIMIT));
        println!("silent: passed over after {:?}", started.elapsed());
        federation.dc(1).resume(0).unwrap();
        let started = Instant::now();
        wait_found(&federation, "nearby.query.consul.", 1, promised(HEALED_LIMIT));
        println!("silent: found again after {:?}", started.elapsed());
    }

    federation.dc_mut(1).kill(0).unwrap();
    let started = Instant::now();
    wait_found(&federation, "nearby.query.consul.", 2, promised(SILENCE_LIMIT));
    println!("dead: passed over after {:?}", started.elapsed());
    federation.dc_mut(1).restart(0).unwrap();

    let started = Instant::now();
    wait_found(&federation, "nearby.query.consul.", 1, promised(LIMIT));
    println!("dead: found again after {:?}", started.elapsed());
    for agent in [server, client] {
        assert_eq!(found(&federation, agent, "nobody.query.consul.").0, ResponseCode::NXDomain);
    }
    if is_consul {
        return;
    }

    // Without servers, a client agent serves its last good answer and fails uncached lookups.
    federation.dc_mut(0).kill(server).unwrap();
    for _ in 0..5 {
        assert_eq!(found(&federation, client, "nearby.query.consul.").1.len(), 1);
        assert_eq!(found(&federation, client, "unasked.query.consul.").0, ResponseCode::ServFail);
    }
}
