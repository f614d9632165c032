//! Attacks with nothing but the gossip key and the stock binary, on a datacenter with TLS and default-deny ACLs.

use std::collections::BTreeSet;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tribune_integration::{
    CertificateAuthority, ClusterSettings, Host, NodeLocation, NodeSettings, Ports, Program, Ready, Request, Response,
    TestCluster, TestNode, eventually,
};

use crate::LIMIT;

const MANAGEMENT: &str = "11111111-aaaa-4000-8000-000000000001";
const KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";
const NEW_KEY: &str = "AgICAgICAgICAgICAgICAg==";
const OUTSIDER_KEY: &str = "AwMDAwMDAwMDAwMDAwMDAw==";
const KEYRING: &str = "/v1/operator/keyring";

struct GuardedDatacenter {
    cluster: TestCluster,
    _authority: CertificateAuthority,
}

/// An agent with the gossip key, but without a certificate or a token.
struct Outsider {
    node: TestNode,
    location: NodeLocation,
}

impl GuardedDatacenter {
    /// Requests to its agents have the management token.
    fn start(servers: usize, clients: usize) -> Self {
        let tokens = json!({"initial_management": MANAGEMENT, "default": MANAGEMENT});
        let acl = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
        let performance = json!({"raft_multiplier": if servers > 1 { 2 } else { 1 }});
        let configuration = json!({"acl": acl, "encrypt": KEY, "performance": performance});
        let settings = ClusterSettings { servers, clients, configuration, ..ClusterSettings::default() };
        let authority = CertificateAuthority::create(&Program::under_test()).unwrap();
        let certificate = |number| if number < servers { authority.server("dc1") } else { authority.client("dc1") };
        let tls: Vec<Value> = (0..servers + clients).map(|it| certificate(it).unwrap().configuration()).collect();
        let locations = settings.locations().unwrap();
        let mut cluster = TestCluster::launch(settings, locations, &tls).unwrap();
        cluster.wait_formed().unwrap();
        eventually("all agents have registered themselves", LIMIT, || {
            let nodes = cluster.send_until_ok(0, &Request::new("GET", "/v1/catalog/nodes"))?.text();
            Ok(nodes.matches("consul-network-segment").count() == servers + clients)
        })
        .unwrap();
        Self { cluster, _authority: authority }
    }

    fn get(&self, target: &str) -> Value {
        self.cluster.send_until_ok(0, &Request::new("GET", target)).unwrap().json().unwrap()
    }

    fn catalog_node(&self, name: &str) -> Value {
        self.get(&format!("/v1/catalog/node/{name}"))
    }

    fn liveness(&self, name: &str) -> Value {
        self.get(&format!("/v1/health/node/{name}"))[0]["Status"].clone()
    }

    /// An outsider with the name and ID of an agent.
    fn impostor(&self, number: usize) -> Outsider {
        let name = self.cluster.name(number);
        Outsider::start(&json!({"node_name": name, "node_id": self.catalog_node(&name)["Node"]["ID"]}))
    }

    /// Waits until the leader has reconciled the members that it knows now.
    fn wait_for_round(&self, marker: &str) {
        let outsider = Outsider::start(&json!({"node_name": marker}));
        outsider.join(self.cluster.location(0));
        eventually("the leader registers a new member", LIMIT, || Ok(!self.catalog_node(marker).is_null())).unwrap();
        outsider.leave();
    }

    fn stop(&mut self, number: usize) {
        self.cluster.node(number).signal(Signal::SIGTERM).unwrap();
        self.cluster.node_mut(number).wait_end().unwrap();
    }
}

impl Outsider {
    fn start(configuration: &Value) -> Self {
        let host = Host::loopback();
        let location = NodeLocation { ports: Ports::choose(&host).unwrap(), host: host.clone() };
        let mut configuration = configuration.clone();
        configuration["encrypt"] = json!(KEY);
        configuration["ports"] = location.ports.configuration(false);
        let settings = NodeSettings {
            host,
            arguments: Vec::new(),
            ready: Ready::Responding,
            configuration,
            ..NodeSettings::default()
        };
        Self { node: TestNode::start_with(settings).unwrap(), location }
    }

    fn join(&self, other: &NodeLocation) {
        self.node.put(&format!("/v1/agent/join/{}", gossip_address(other)), &Value::Null).unwrap();
    }

    fn leave(self) {
        self.node.put("/v1/agent/leave", &Value::Null).unwrap();
    }
}

fn gossip_address(location: &NodeLocation) -> String {
    format!("{}:{}", location.host.address, location.ports.serf_lan)
}

/// The address and role of a member as an agent lists it.
fn listed(agent: &TestNode, name: &str) -> Option<(Value, Value)> {
    let members = agent.json("/v1/agent/members").unwrap();
    let member = members.as_array()?.iter().find(|member| member["Name"] == name)?;
    Some((member["Addr"].clone(), member["Tags"]["role"].clone()))
}

fn change_keyring(agent: &TestNode, method: &str, key: &str) -> Response {
    Request::new(method, KEYRING).body(json!({"Key": key}).to_string()).send(agent.http()).unwrap()
}

/// The keys in an agent's keyring file, the primary one first.
fn saved_keys(agent: &TestNode) -> Vec<String> {
    serde_json::from_slice(&std::fs::read(agent.data_dir().join("serf/local.keyring")).unwrap()).unwrap()
}

#[test]
#[ignore = "slow; run .ci/run"]
fn impostors_brought_by_a_joiner_displace_no_living_member() {
    let dc = GuardedDatacenter::start(3, 1);
    let agents = 0..4;
    let client = dc.cluster.clients().start;
    let view = || {
        let pairs = agents.clone().flat_map(|agent| agents.clone().map(move |member| (agent, member)));
        let members = pairs.map(|(agent, member)| listed(dc.cluster.node(agent), &dc.cluster.name(member)));
        let records = agents.clone().map(|agent| dc.catalog_node(&dc.cluster.name(agent))["Node"].clone());
        (members.collect::<Vec<_>>(), records.collect::<Vec<_>>())
    };
    let before = view();
    let accomplice = Outsider::start(&json!({"node_name": "accomplice"}));
    let impostors: Vec<Outsider> = agents.clone().map(|agent| dc.impostor(agent)).collect();
    impostors.iter().for_each(|impostor| impostor.join(&accomplice.location));
    accomplice.join(dc.cluster.location(0));
    accomplice.join(dc.cluster.location(client));
    eventually("a server and the client agent reject the claims", LIMIT, || {
        assert_eq!(view(), before);
        dc.cluster.send_until_ok(client, &Request::new("PUT", "/v1/kv/k").body("v"))?;
        let has_rejected = |agent| dc.cluster.node(agent).log().contains("ignored a claim");
        Ok(has_rejected(0) && has_rejected(client) && !dc.catalog_node("accomplice").is_null())
    })
    .unwrap();
    assert_eq!(view(), before);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn client_agent_keeps_its_verified_server_despite_an_earlier_impostor() {
    let mut dc = GuardedDatacenter::start(1, 1);
    let gossip_dir = dc.cluster.node(1).data_dir().join("serf");
    let impostor = dc.impostor(0);
    // Builds that verify no servers never write the file, and fail below.
    let _ = eventually("the server is verified", LIMIT, || Ok(gossip_dir.join("servers.json").exists()));
    dc.cluster.kill(1).unwrap();
    dc.cluster.move_to(1, Host::loopback()).unwrap();

    let _ = std::fs::remove_file(gossip_dir.join("local.snapshot"));
    dc.cluster.node_mut(1).configure(&json!({"retry_join": [gossip_address(&impostor.location)]})).unwrap();
    dc.cluster.node_mut(1).relaunch().unwrap();
    let write = Request::new("PUT", "/v1/kv/k").body("v");
    eventually("the client agent reaches its server", LIMIT, || Ok(write.acknowledged(dc.cluster.http(1), LIMIT)))
        .unwrap();
    let shown = listed(dc.cluster.node(1), &dc.cluster.name(0)).unwrap();
    assert_eq!(shown.0, json!(impostor.location.host.address));
}

#[test]
#[ignore = "slow; run .ci/run"]
fn the_address_of_a_failed_or_departed_node_changes_only_with_its_token() {
    let mut dc = GuardedDatacenter::start(1, 1);
    let name = dc.cluster.name(1);
    dc.cluster.node(1).put("/v1/agent/service/register", &json!({"Name": "web"})).unwrap();
    eventually("web is registered", LIMIT, || Ok(dc.catalog_node(&name)["Services"]["web"].is_object())).unwrap();
    let before = dc.catalog_node(&name);
    let first = dc.impostor(1);
    let second = dc.impostor(1);

    dc.cluster.kill(1).unwrap();
    first.join(dc.cluster.location(0));
    dc.wait_for_round("marker-1");
    assert_eq!(dc.catalog_node(&name), before);
    eventually("the impostor does not keep the node alive", LIMIT, || Ok(dc.liveness(&name) == "critical")).unwrap();

    // The owner gets its name back although the impostor is alive.
    dc.cluster.restart(1).unwrap();
    eventually("the node is back", LIMIT, || Ok(dc.liveness(&name) == "passing")).unwrap();
    assert_eq!(dc.catalog_node(&name), before);
    drop(first);

    dc.cluster.node(1).put("/v1/agent/leave", &Value::Null).unwrap();
    dc.cluster.node_mut(1).wait_end().unwrap();
    eventually("the node is removed", LIMIT, || Ok(dc.catalog_node(&name).is_null())).unwrap();
    second.join(dc.cluster.location(0));
    dc.wait_for_round("marker-2");
    assert_eq!(dc.catalog_node(&name), Value::Null);
    drop(second);

    let elsewhere = Host::loopback();
    dc.cluster.move_to(1, elsewhere.clone()).unwrap();
    dc.cluster.restart(1).unwrap();
    eventually("the node has moved with its token", LIMIT, || {
        Ok(dc.catalog_node(&name)["Node"]["Address"] == json!(elsewhere.address) && dc.liveness(&name) == "passing")
    })
    .unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn an_agent_with_its_token_replaces_a_failed_one_with_another_id_and_address() {
    let mut dc = GuardedDatacenter::start(1, 1);
    let name = dc.cluster.name(1);
    let elsewhere = Host::loopback();
    dc.cluster.kill(1).unwrap();
    std::fs::remove_dir_all(dc.cluster.node(1).data_dir()).unwrap();
    dc.cluster.move_to(1, elsewhere.clone()).unwrap();
    dc.cluster.restart(1).unwrap();
    eventually("the replacement is registered", LIMIT, || {
        Ok(dc.catalog_node(&name)["Node"]["Address"] == json!(elsewhere.address) && dc.liveness(&name) == "passing")
    })
    .unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_member_with_the_name_or_id_of_an_external_node_does_not_change_it() {
    let dc = GuardedDatacenter::start(1, 0);
    let id = "22222222-aaaa-4000-8000-000000000002";
    let external = json!({"Node": "db", "ID": id, "Address": "10.0.0.9", "Service": {"Service": "db"}});
    dc.cluster.node(0).put("/v1/catalog/register", &external).unwrap();
    let before = dc.catalog_node("db");
    let outsiders = [json!({"node_name": "db"}), json!({"node_name": "thief", "node_id": id})];
    let outsiders = outsiders.map(|configuration| Outsider::start(&configuration));
    outsiders.iter().for_each(|outsider| outsider.join(dc.cluster.location(0)));
    dc.wait_for_round("marker-1");
    outsiders.into_iter().for_each(Outsider::leave);
    dc.wait_for_round("marker-2");
    assert_eq!((dc.catalog_node("db"), dc.liveness("db")), (before, Value::Null));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_server_without_a_certificate_neither_changes_nor_reads_the_keyring() {
    let dc = GuardedDatacenter::start(1, 1);
    assert_eq!(change_keyring(dc.cluster.node(1), "POST", NEW_KEY).status, 200);
    let outsider = Outsider::start(&json!({"node_name": "stranger", "server": true}));
    outsider.join(dc.cluster.location(0));
    outsider.join(dc.cluster.location(1));
    eventually("the outsider lists all members", LIMIT, || Ok(listed(&outsider.node, &dc.cluster.name(1)).is_some()))
        .unwrap();

    let listing = outsider.node.get(KEYRING).unwrap().text();
    assert!(listing.contains(KEY) && !listing.contains(NEW_KEY), "{listing}");
    for (method, key) in [("POST", OUTSIDER_KEY), ("PUT", OUTSIDER_KEY), ("DELETE", KEY), ("DELETE", NEW_KEY)] {
        assert_eq!(change_keyring(&outsider.node, method, key).status, 500, "{method}");
    }
    for agent in 0..2 {
        assert_eq!(saved_keys(dc.cluster.node(agent)), [KEY, NEW_KEY]);
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn rotated_keys_reach_a_returning_agent_but_no_outsider() {
    let mut dc = GuardedDatacenter::start(1, 2);
    dc.stop(2);
    eventually("the agent is gone", LIMIT, || Ok(dc.cluster.alive_members(0)?.len() == 2)).unwrap();
    for method in ["POST", "PUT"] {
        let response = change_keyring(dc.cluster.node(1), method, NEW_KEY);
        assert_eq!(response.status, 200, "{}", response.text());
    }

    let outsider = Outsider::start(&json!({"node_name": "stranger"}));
    outsider.join(dc.cluster.location(0));
    dc.cluster.restart(2).unwrap();
    eventually("the agent has the new key", LIMIT, || Ok(saved_keys(dc.cluster.node(2))[0] == NEW_KEY)).unwrap();
    assert_eq!(saved_keys(&outsider.node), [KEY]);

    drop(outsider);
    eventually("the old key is removed", LIMIT, || Ok(change_keyring(dc.cluster.node(1), "DELETE", KEY).status == 200))
        .unwrap();
    let keys: BTreeSet<String> = (0..2).flat_map(|agent| saved_keys(dc.cluster.node(agent))).collect();
    assert_eq!(keys, BTreeSet::from([NEW_KEY.to_owned()]));
}
