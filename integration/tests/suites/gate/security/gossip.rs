//! Attacks with nothing but the gossip key and the stock binary, on a datacenter with TLS and default-deny ACLs.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tribune_integration::{Host, Request, eventually};

use crate::LIMIT;
use crate::fixtures::gossip_attacks::{GuardedDatacenter, KEY, NEW_KEY, Outsider, change_keyring, listed, saved_keys};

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
