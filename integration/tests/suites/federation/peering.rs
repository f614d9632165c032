//! What a client written for cluster peering reads at a restricted datacenter. It expects the responses of two
//! peered Consul 1.21.4 clusters, except for the differences in `docs/reference/consul-compatibility.md`.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains, index_of};
use tribune_integration::machine::Machine;
use tribune_integration::step::{step, wait};

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_peering_client_reads_the_exports_of_another_datacenter() {
    let mut hub = Machine::new("hub-1").initialized();
    let operator = hub.operator();
    step("register", || operator.register("web", "10.1.0.1"));
    step("register", || operator.set_health("web", "10.1.0.2", "critical"));
    step("register", || operator.register("db", "10.1.0.3"));
    let shop = Machine::new("shop-1").federated(&hub.invite("-datacenter=shop -restricted"));
    let client = Machine::new("shop-client").joined(&shop.invite("-client"));
    let reader = client.with_token(&shop.management_token());
    step("register a local instance", || reader.register("db", "10.2.0.1"));

    step("export", || hub.run("services export -name=web -consumer-peers=shop"));
    let imported = json!({"/0/Name": "dc1", "/0/State": "ACTIVE", "/0/StreamStatus/ImportedServices": ["web"]});
    wait("the hub is a peer", || has_fields(&reader, "/v1/peerings", &imported));
    let exported = json!({"/Remote/Datacenter": "shop", "/StreamStatus/ExportedServices": ["web"]});
    wait("the shop is a peer", || has_fields(&operator, "/v1/peering/shop", &exported));
    wait("the command lists it", || contains(&hub.run("peering list")?, &["shop", "ACTIVE"]));
    step("no other name is a peer", || reader.fails("GET", "/v1/peering/nobody", 404, ""));
    step("peerings are not created", || operator.fails("POST", "/v1/peering/token", 501, "tribune invite"));

    let named = json!({"/0/Node/PeerName": "dc1", "/0/Service/PeerName": "dc1", "/0/Checks/0/PeerName": "dc1"});
    let unnamed = json!({"/0/Node/Datacenter": "dc1", "/0/Node/PeerName": null});
    for agent in [&reader, &shop.operator()] {
        for mode in ["", "&stale", "&cached", "&pretty"] {
            let health = format!("/v1/health/service/web?passing{mode}");
            wait("records name the peer", || has_fields(agent, &format!("{health}&peer=dc1"), &named));
            wait("but not for ?dc", || has_fields(agent, &format!("{health}&dc=dc1"), &unnamed));
        }
    }
    wait("the catalog names it", || {
        has_fields(&reader, "/v1/catalog/service/web?peer=dc1", &json!({"/0/PeerName": "dc1"}))
    });
    wait("the rest is hidden", || reader.finds("/v1/health/service/db?peer=dc1", &[]).map(drop));
    wait("the export resolves", || client.agent().resolves("web.service.dc1.peer", &["10.1.0.1"]));
    wait("the rest does not", || client.agent().denies_name("db.service.dc1.peer"));

    step("export more", || hub.run("services export -name=db -consumer-peers=shop,lab"));
    step("create a failover query", || reader.create_query("web", &json!({"Targets": [{"Peer": "dc1"}]})));
    let query = json!({"Name": "db", "Service": {"Service": "db", "Peer": "dc1"}});
    step("create a query of the peer", || reader.ok("POST", "/v1/query", &query));
    for (name, address, failovers) in [("web", "10.1.0.1", 1), ("db", "10.1.0.3", 0)] {
        let result = json!({
            "/Datacenter": "", "/PeerName": "dc1", "/Failovers": failovers,
            "/Nodes/0/Node/Address": address, "/Nodes/0/Service/PeerName": "dc1",
        });
        wait("the query reads the peer", || has_fields(&reader, &format!("/v1/query/{name}/execute"), &result));
        for machine in [&shop, &client] {
            wait("also over DNS", || machine.agent().resolves(&format!("{name}.query"), &[address]));
        }
    }

    let index = step("read the index", || index_of(&reader.get("/v1/peering/dc1")?));
    hub.kill();
    let failing = json!({"/State": "FAILING", "/StreamStatus/ImportedServices": ["db", "web"]});
    wait("a watcher sees the failure", || {
        has_fields(&reader, &format!("/v1/peering/dc1?index={index}&wait=2s"), &failing)
    });
}

/// Checks the value at each JSON pointer. `null` also stands for an absent field.
fn has_fields(agent: &Agent, target: &str, expected: &Value) -> Result<()> {
    let body = agent.get(target)?.json()?;
    for (pointer, value) in expected.as_object().unwrap() {
        ensure!(body.pointer(pointer).unwrap_or(&Value::Null) == value, "{target}: {pointer} is not {value} in {body}");
    }
    Ok(())
}
