//! Checks that metrics have Consul's names, types and labels, so that existing dashboards and alerts keep working.
//!
//! `metrics.txt` lists the metrics that Consul exposes after the requests below, and why Tribune omits some of them.
//! `TRIBUNE_TEST_PEER=consul` validates the list itself.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::{
    ClusterSettings, DnsProbe, NodeSettings, Program, Request, TestCluster, TestNode, eventually,
    long_election_timeout, merge_json, skip,
};

use crate::LIMIT;

/// The requests sent to every agent. `{session}` and `{query}` stand for the most recently created IDs.
const REQUESTS: &str = r#"
PUT /v1/agent/service/register {"Name":"web","Port":80,"Check":{"TTL":"60s"}}
PUT /v1/agent/check/pass/service:web
PUT /v1/catalog/register {"Node":"outside","Address":"10.0.0.9","Service":{"Service":"db"}}
PUT /v1/catalog/deregister {"Node":"outside"}
PUT /v1/session/create {"TTL":"10s","LockDelay":"0s"}
PUT /v1/kv/lock?acquire={session} x
PUT /v1/session/renew/{session}
GET /v1/session/list
GET /v1/session/info/{session}
GET /v1/session/node/dc1-server-0
PUT /v1/session/destroy/{session}
GET /v1/kv/lock
GET /v1/kv/lock?index=1&wait=1s&consistent
DELETE /v1/kv/lock
PUT /v1/txn [{"KV":{"Verb":"set","Key":"t","Value":"dGVzdA=="}}]
PUT /v1/txn [{"KV":{"Verb":"get","Key":"t"}}]
GET /v1/catalog/nodes
GET /v1/catalog/services
GET /v1/catalog/service/web
GET /v1/catalog/node/dc1-server-0
GET /v1/catalog/datacenters
GET /v1/health/service/web
GET /v1/health/service/none
GET /v1/health/service/none?cached
GET /v1/health/state/any
GET /v1/health/node/dc1-server-0
GET /v1/health/checks/web
POST /v1/query {"Name":"q","Service":{"Service":"web"}}
GET /v1/query
GET /v1/query/{query}/execute
GET /v1/query/{query}/explain
DELETE /v1/query/{query}
GET /v1/coordinate/nodes
PUT /v1/event/fire/deploy x
GET /v1/event/list
GET /v1/operator/raft/configuration
GET /v1/operator/autopilot/configuration
GET /v1/operator/autopilot/health
GET /v1/status/leader
GET /v1/status/peers
GET /v1/agent/self
GET /v1/agent/members
GET /v1/agent/services
GET /v1/agent/checks
GET /v1/agent/metrics
GET /v1/snapshot
"#;

/// A metric as Prometheus sees it: its type and the names of its labels.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Metric {
    kind: String,
    labels: BTreeSet<String>,
}

/// A line of the list.
struct ListedMetric {
    /// The agents that export the metric.
    location: String,
    name: String,
    metric: Metric,
    is_left_out: bool,
}

#[test]
#[ignore = "slow; run .ci/run"]
fn metric_names_match_consul_dashboards() {
    let program = Program::under_test();
    let configuration = json!({
        "telemetry": {"prometheus_retention_time": "10m", "disable_hostname": true},
        "performance": {"raft_multiplier": 7},
        // Soon there are enough entries for a snapshot and for dropping some.
        "raft_snapshot_threshold": 20, "raft_snapshot_interval": "1s", "raft_trailing_logs": 10,
    });
    let settings = ClusterSettings { servers: 3, clients: 1, configuration, ..ClusterSettings::default() };
    let mut cluster = TestCluster::start_with(settings).unwrap();
    // The first leader may have been elected as the only voter; the second has requested votes.
    let first = cluster.wait_leader().unwrap();
    cluster.kill(first).unwrap();
    cluster.wait_leader().unwrap();
    cluster.restart(first).unwrap();
    cluster.wait_formed().unwrap();

    let client = cluster.clients().start;
    let (leader, followers) = cluster.roles().unwrap();
    for agent in [leader, followers[0], client] {
        make_requests(&cluster, agent);
    }

    let mut listed = read_list();
    listed.retain(|listed| program.is_consul() || !listed.is_left_out);
    let mut missing = Vec::new();
    let mut servers = cluster.servers();
    let clients = cluster.clients();

    // A client agent counts failed calls once there was one.
    let after_failure = listed.extract_if(.., |listed| listed.name == "consul_client_rpc_failed").collect::<Vec<_>>();
    let all_exported = eventually("all metrics are exported", LIMIT, || {
        missing = missing_metrics(&listed, &offered(&cluster, servers.clone()), &offered(&cluster, clients.clone()));
        Ok(missing.is_empty())
    });
    assert!(all_exported.is_ok(), "{} are missing:\n{}", missing.len(), missing.join("\n"));

    servers.try_for_each(|server| cluster.kill(server)).unwrap();
    eventually("failed calls are counted", LIMIT, || {
        let _refused = Request::new("GET", "/v1/catalog/nodes").send(cluster.http(client))?;
        let none = BTreeMap::new();
        Ok(missing_metrics(&after_failure, &none, &offered(&cluster, clients.clone())).is_empty())
    })
    .unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn tokens_keys_lookups_and_a_lost_leader_are_measured() {
    if Program::under_test().is_consul() {
        return skip("the test expects Tribune's counts");
    }
    let mut configuration = NodeSettings::with_access_control().configuration;
    configuration["telemetry"] = json!({"prometheus_retention_time": "10m", "disable_hostname": true});
    merge_json(&mut configuration, &long_election_timeout());

    let settings = ClusterSettings { servers: 2, clients: 1, configuration, ..ClusterSettings::default() };
    let mut cluster = TestCluster::start_with(settings).unwrap();
    let (leader, followers) = cluster.roles().unwrap();
    let client = cluster.clients().start;
    let wait_for = |node: &TestNode, lines: &[&str]| {
        let mut text = String::new();
        let found = eventually("the metrics are exported", LIMIT, || {
            text = node.get("/v1/agent/metrics?format=prometheus")?.text();
            Ok(lines.iter().all(|line| text.contains(&format!("\n{line}"))))
        });
        assert!(found.is_ok(), "{lines:?} are not all in:\n{text}");
    };

    cluster.write("only", "key").unwrap();
    cluster.node(leader).token("reader", "node_prefix \"\" { policy = \"read\" }").unwrap();
    for service in ["none", "none", "consul"] {
        cluster.node(leader).json(&format!("/v1/catalog/service/{service}")).unwrap();
    }

    let resolution = ["consul_acl_ResolveToken_count ", "consul_acl_token_cache_hit ", "consul_acl_token_cache_miss "];
    wait_for(cluster.node(client), &resolution);
    // The client removes a tag after its first sync, which at least the server that it has joined sees. The servers may
    // have set all of theirs before it joined.
    eventually("a changed member is counted", LIMIT, || {
        let scrape = |server| Ok(cluster.node(server).get("/v1/agent/metrics?format=prometheus")?.text());
        let texts: Vec<_> = cluster.servers().map(scrape).collect::<anyhow::Result<_>>()?;
        Ok(texts.iter().any(|text| text.contains("\nconsul_serf_member_update{")))
    })
    .unwrap();
    wait_for(cluster.node(leader), &resolution);
    let counts = [
        "consul_acl_token_upsert_count ",
        "consul_acl_policy_upsert_count ",
        "consul_catalog_service_not_found{service=\"none\"} 2\n",
        "consul_catalog_service_query{service=\"consul\"} 1\n",
    ];
    wait_for(cluster.node(leader), &counts);
    cluster.node(followers[0]).json("/v1/kv/only?consistent").unwrap();
    cluster.kill(leader).unwrap();
    wait_for(
        cluster.node(followers[0]),
        &["consul_autopilot_healthy 0\n", "consul_state_kv_entries{datacenter=\"dc1\"} 1\n"],
    );
}

/// Sends all requests to one agent and queries its DNS server.
fn make_requests(cluster: &TestCluster, agent: usize) {
    let mut session = String::new();
    let mut query = String::new();
    for line in REQUESTS.lines().filter(|line| !line.is_empty()) {
        let line = line.replace("{session}", &session).replace("{query}", &query);
        let mut words = line.splitn(3, ' ');
        let method = words.next().unwrap();
        let target = words.next().unwrap();
        let request = Request::new(method, target).body(words.next().unwrap_or_default());
        let mut text = String::new();
        // The agent's own node, or its service, may not be in the catalog yet.
        eventually(&line, LIMIT, || {
            let response = request.send(cluster.http(agent))?;
            text = response.text();
            Ok(response.status == 200)
        })
        .unwrap_or_else(|error| panic!("{error:#}: {text}"));

        let created = serde_json::from_str::<Value>(&text).ok().and_then(|body| Some(body["ID"].as_str()?.to_owned()));
        match (target, created) {
            ("/v1/session/create", Some(id)) => session = id,
            ("/v1/query", Some(id)) => query = id,
            _ => {}
        }
    }

    let dns = DnsProbe::new(cluster.node(agent).dns());
    dns.query("web.service.consul.", RecordType::A).unwrap();
    dns.query("1.0.0.127.in-addr.arpa.", RecordType::PTR).unwrap();
}

/// All metrics that any of these agents offers.
fn offered(cluster: &TestCluster, agents: Range<usize>) -> BTreeMap<String, Metric> {
    agents
        .flat_map(|agent| {
            let response = cluster.node(agent).get("/v1/agent/metrics?format=prometheus").unwrap();
            assert_eq!(response.status, 200, "{}", response.text());
            read_metrics(&response.text())
        })
        .collect()
}

/// Reads Prometheus' text.
fn read_metrics(text: &str) -> BTreeMap<String, Metric> {
    let mut metrics: BTreeMap<String, Metric> = BTreeMap::new();
    let mut last = String::new();
    for line in text.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            last = without_id(name);
            metrics.insert(last.clone(), Metric { kind: kind.to_owned(), labels: BTreeSet::new() });
        } else if let (Some(metric), Some((_, labels))) = (metrics.get_mut(&last), line.split_once('{')) {
            let pairs = labels.split("\",").filter_map(|pair| pair.split_once("=\""));
            metric.labels.extend(pairs.map(|(name, _)| name.to_owned()));
        }
    }
    metrics
}

/// The name with `<id>` for the id of a server at its end.
fn without_id(name: &str) -> String {
    /// Bytes of a UUID.
    const ID: usize = 36;
    let at = name.len().saturating_sub(ID);
    let is_id = |end: &str| end.len() == ID && end.bytes().all(|byte| byte == b'_' || byte.is_ascii_hexdigit());
    match name.split_at_checked(at) {
        Some((start, end)) if is_id(end) => format!("{start}<id>"),
        _ => name.to_owned(),
    }
}

fn read_list() -> Vec<ListedMetric> {
    let lines = include_str!("metrics.txt").lines().filter(|line| !line.starts_with('#'));
    let read = |line: &str| {
        let (entry, is_left_out) = match line.strip_prefix("- ") {
            Some(rest) => (rest.split_once(": ").expect("a reason").0, true),
            None => (line, false),
        };
        let mut words = entry.split(' ').map(str::to_owned);
        let mut next = || words.next().expect("place, type and name");
        let location = next();
        let kind = next();
        let name = next();
        ListedMetric { location, name, metric: Metric { kind, labels: words.collect() }, is_left_out }
    };
    lines.map(read).collect()
}

/// Returns the listed metrics that are not exported with their type and at least their labels.
fn missing_metrics(
    listed: &[ListedMetric],
    servers: &BTreeMap<String, Metric>,
    clients: &BTreeMap<String, Metric>,
) -> Vec<String> {
    let mut missing = Vec::new();
    for ListedMetric { location, name, metric, .. } in listed {
        for (agents, offered) in [("server", servers), ("client", clients)] {
            let found = offered.get(name);
            let is_same = found.is_some_and(|it| it.kind == metric.kind && it.labels.is_superset(&metric.labels));
            if (location == "any" || location == agents) && !is_same {
                missing.push(format!("{agents} {name}: {metric:?}, but found {found:?}"));
            }
        }
    }
    missing
}
