//! Old and new servers interoperate during a rolling upgrade and after a rollback.

mod callers;
mod key_replication;
mod released_hosts;
mod rolling;
mod traffic_rules;

use std::cell::Cell;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tribune_integration::{
    ClusterSettings, DnsProbe, Federation, FederationSettings, Member, Program, Request, TestCluster, eventually,
    long_election_timeout,
};

use crate::LIMIT;
use crate::gate::cluster::restart_one_by_one;

/// Every order in which three servers can be upgraded; each other one is a step back.
const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [2, 1, 0], [1, 0, 2], [2, 0, 1], [0, 2, 1], [1, 2, 0]];

#[test]
#[ignore = "needs an older build; run .ci/suite upgrades"]
fn an_upgrade_in_any_order_and_the_way_back_lose_no_write_and_fail_no_stale_read() {
    let older = Program::older().unwrap();
    let settings = ClusterSettings {
        program: older.clone(),
        configuration: long_election_timeout(),
        ..ClusterSettings::default()
    };
    let mut cluster = TestCluster::start_with(settings).unwrap();
    let turns = Cell::new(0);

    // The last pass was a downgrade, so upgrade once more.
    let order = [ORDERS.as_flattened(), &ORDERS[0]].concat();
    restart_one_by_one(&mut cluster, &order, |server| {
        let is_upgrade = (turns.replace(turns.get() + 1) / ORDERS[0].len()).is_multiple_of(2);
        server.change_program(if is_upgrade { Program::Tribune } else { older.clone() });
    });
    eventually("all servers report their release", LIMIT, || {
        let state = cluster.send_until_ok(0, &Request::new("GET", "/v1/operator/autopilot/state"))?;
        let servers = state.json()?["Servers"].as_object().map(|servers| servers.values().cloned().collect());
        let servers: Vec<Value> = servers.unwrap_or_default();
        Ok(servers.len() == 3 && servers.iter().all(|server| server["Version"] == env!("CARGO_PKG_VERSION")))
    })
    .unwrap();
}

#[test]
#[ignore = "needs an older build; run .ci/suite upgrades"]
fn client_agents_and_datacenters_of_both_versions_work_together() {
    let older = Program::older().unwrap();
    let members = vec![Member::new("dc1", 1, 1), Member::new("dc2", 1, 1)];
    let settings = FederationSettings { program: older, ..FederationSettings::linked(members) };
    let mut federation = Federation::start_with(settings).unwrap();
    // dc1 gets a new server under an old client agent, dc2 a new client agent over an old server.
    for (datacenter, agent) in [(0, 0), (1, 1)] {
        let cluster = federation.dc_mut(datacenter);
        cluster.node(agent).signal(Signal::SIGTERM).unwrap();
        cluster.node_mut(agent).wait_end().unwrap();
        cluster.node_mut(agent).change_program(Program::Tribune);
        cluster.restart(agent).unwrap();
        cluster.wait_formed().unwrap();
    }

    federation.wait_joined().unwrap();
    for cluster in federation.dcs() {
        cluster.node(1).put("/v1/agent/service/register", &json!({"Name": "web"})).unwrap();
        let query = json!({"Name": "near", "Service": {"Service": "web", "Near": "_ip"}});
        cluster.send_until_ok(1, &Request::new("POST", "/v1/query").body(query.to_string())).unwrap();
        cluster.send_until_ok(1, &Request::new("PUT", "/v1/session/create")).unwrap();
    }

    for (cluster, to) in federation.dcs().iter().flat_map(|cluster| [(cluster, "dc1"), (cluster, "dc2")]) {
        cluster.send_until_ok(1, &Request::new("PUT", &format!("/v1/kv/k?dc={to}"))).unwrap();
        let probe = DnsProbe::new(cluster.node(1).dns());
        for name in [format!("web.service.{to}.consul."), format!("near.query.{to}.consul.")] {
            eventually(&name, LIMIT, || Ok(probe.query(&name, RecordType::A)?.answers.len() == 1)).unwrap();
        }
        let unknown = probe.query("9.9.0.10.in-addr.arpa.", RecordType::PTR).unwrap();
        assert_eq!(unknown.metadata.response_code, ResponseCode::NXDomain);
    }
    // Each mirror follows a source of the other version.
    for (number, (from, to)) in [(0, 1), (1, 0)].into_iter().cycle().take(6).enumerate() {
        let service = json!({"Name": format!("late-{number}")});
        federation.dc(from).node(1).put("/v1/agent/service/register", &service).unwrap();
        let name = format!("late-{number}.service.dc{}.consul.", from + 1);
        let probe = DnsProbe::new(federation.dc(to).node(1).dns());
        eventually(&name, LIMIT, || Ok(probe.query(&name, RecordType::A)?.answers.len() == 1)).unwrap();
    }
    let upgraded = federation.dc(1);
    assert_eq!(upgraded.node(1).json("/v1/session/list").unwrap()[0]["Node"], upgraded.name(1));
}
