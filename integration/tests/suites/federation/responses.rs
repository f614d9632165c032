//! Requests that reach another datacenter get that datacenter's complete data.

use anyhow::ensure;
use serde_json::json;
use tribune_integration::Member;
use tribune_integration::agent::contains;
use tribune_integration::step::{step, wait};

use super::lab::{Lab, defaults, single};

const NEW_GOSSIP_KEY: &str = "ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8=";

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn parameters_addresses_and_keys_apply_to_the_right_datacenter() {
    let shared = json!({"translate_wan_addrs": true});
    let mut lab = Lab::start([single("hub"), Member::new("edge", 1, 1)], &shared);
    let [hub, edge] = lab.servers();
    let agents = lab.agents(1);
    let tagged = json!({"wan": {"Address": "198.51.100.6", "Port": 8080}});
    let service = json!({"Service": "web", "Address": "10.2.0.6", "Port": 80, "TaggedAddresses": tagged});
    let instance = json!({"Node": "outside", "Address": "10.2.0.2", "Service": service});
    step("register an instance", || hub.ok("PUT", "/v1/catalog/register", &instance));
    step("create a query", || edge.create_query("web", &json!({"NearestN": 1})));
    let group = json!({"Kind": "sameness-group", "Name": "all", "Members": [{"Peer": "*"}]});
    step("create a group", || edge.ok("PUT", "/v1/config", &group));

    for agent in &agents {
        for parameter in ["dc=hub", "datacenter=hub", "dc=hub&cached", "dc=_all", "sg=all"] {
            wait(&format!("?{parameter} returns the WAN address"), || {
                let body = agent.get(&format!("/v1/health/service/web?{parameter}"))?.json()?;
                ensure!(
                    body[0]["Service"]["Address"] == "198.51.100.6" && body[0]["Service"]["Port"] == 8080,
                    "{body}"
                );
                Ok(())
            });
        }
        for name in ["web.service.hub", "web.query", "web.service._all", "web.service.all.sg"] {
            wait("A returns the WAN address", || agent.resolves(name, &["198.51.100.6"]));
            step("SRV returns the WAN port", || {
                let records = agent.srv_records(name)?;
                ensure!(records.len() == 1 && records[0].port == 8080, "{name}: {records:?}");
                Ok(())
            });
        }
    }
    step("the own datacenter is not translated", || hub.resolves("web.service", &["10.2.0.6"]));
    step("write with the long parameter", || edge.ok("PUT", "/v1/kv/there?datacenter=hub", &json!(1)));
    step("it went to the hub", || hub.get("/v1/kv/there").and_then(|_| edge.fails("GET", "/v1/kv/there", 404, "")));

    step("a new gossip key that skips the hub is no success", || {
        let (code, output) = edge.try_run(&format!("keyring -install={NEW_GOSSIP_KEY}"))?;
        ensure!(code == Some(2), "{code:?}: {output}");
        contains(&output, &["Not changed: hub"])
    });
    step("naming the datacenter is one", || hub.run(&format!("keyring -datacenter=hub -install={NEW_GOSSIP_KEY}")));

    lab.restart(1, &defaults());
    wait("the restarted edge works", || edge.reaches("hub").and_then(|()| edge.get("/v1/query").map(drop)));
    step("NearestN includes the hub at once", || edge.finds("/v1/query/web/execute", &["10.2.0.2"]));
}
