//! Attacks with nothing but the gossip key and the stock binary, on a datacenter with TLS and default-deny ACLs.

use serde_json::json;
use tribune_integration::{Host, Request, eventually};

use crate::LIMIT;
use crate::fixtures::gossip_attacks::{
    GuardedDatacenter, KEY, KEYRING, NEW_KEY, Outsider, change_keyring, gossip_address, listed, saved_keys,
};

const OUTSIDER_KEY: &str = "AwMDAwMDAwMDAwMDAwMDAw==";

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
