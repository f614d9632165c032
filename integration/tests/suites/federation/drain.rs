//! A drained datacenter is the last resort of failover and `_all` everywhere, and still serves its explicit names.

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::agent::{Agent, contains, node_addresses};
use tribune_integration::step::{step, wait};

use super::lab::{Lab, single, with_client};

const DRAINED: &str = "10.2.0.1";
const OTHER: &str = "10.3.0.1";

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_drained_site_is_the_last_resort_until_it_is_undrained() {
    let lab = Lab::invite([with_client("dc1"), with_client("dc2"), single("dc3")]);
    let [dc1, dc2, dc3] = lab.operators();
    let agents = [lab.managed_agents(0), lab.managed_agents(1)].concat();
    let drained_client = agents.last().unwrap();
    step("register", || dc2.register("web", DRAINED).and_then(|()| dc3.register("web", OTHER)));
    for (operator, others) in [(&dc1, ["dc2", "dc3"]), (&dc2, ["dc1", "dc3"])] {
        let members = others.map(|name| json!({"Peer": name}));
        let group = json!({"Kind": "sameness-group", "Name": "all", "IncludeLocal": true, "Members": members});
        step("create a group", || operator.ok("PUT", "/v1/config", &group));
        step("create a query", || operator.create_query("web", &json!({"Datacenters": others})));
    }
    wait("dc2 is preferred", || select(&agents, DRAINED, &[DRAINED, OTHER]));

    step("drain dc2 with its own token", || drained_client.run("federation drain dc2"));
    wait("every agent avoids it", || select(&agents, OTHER, &[OTHER]));
    for agent in &agents {
        step("its explicit name resolves", || agent.resolves("web.service.dc2", &[DRAINED]));
        wait("so do explicit reads", || agent.finds_in_all_modes("/v1/health/service/web?dc=dc2", &[DRAINED]));
        wait("status shows the drain", || contains(&agent.try_run("status")?.1, &["(drained)", "undrain dc2"]));
    }
    step("a plain local name resolves", || drained_client.resolves("web.service", &[DRAINED]));

    step("the other instance fails", || dc3.set_health("web", OTHER, "critical"));
    wait("the drained site is the last resort", || select(&agents, DRAINED, &[DRAINED]));
    step("the other instance recovers", || dc3.register("web", OTHER));
    wait("the drained site is avoided again", || select(&agents, OTHER, &[OTHER]));

    step("end the drain from the primary", || dc1.run("federation undrain dc2"));
    wait("dc2 is preferred again", || select(&agents, DRAINED, &[DRAINED, OTHER]));
    for agent in &agents {
        wait("status shows no drain", || {
            let (_, status) = agent.try_run("status")?;
            ensure!(status.contains("dc2") && !status.contains("drained"), "{status}");
            Ok(())
        });
    }

    step("isolate dc2", || lab.isolate(1));
    wait("the primary notices", || dc1.fails("GET", "/v1/catalog/nodes?dc=dc2", 500, ""));
    wait("an unreachable site ranks last too", || select(&agents[..2], OTHER, &[OTHER]));
}

/// Checks the instance that failover selects, and the instances of `_all`, over DNS and HTTP.
fn select(agents: &[Agent], failover: &str, union: &[&str]) -> Result<()> {
    for agent in agents {
        for name in ["web.query", "web.service.all.sg"] {
            let found = agent.addresses(name)?;
            ensure!(found == [failover], "{agent:?}: {name} returned {found:?}");
        }
        agent.finds("/v1/query/web/execute", &[failover])?;
        agent.finds("/v1/health/service/web?sg=all&passing", &[failover])?;

        let resolved = agent.addresses("web.service._all")?;
        let mut read = node_addresses(&agent.get("/v1/health/service/web?dc=_all&passing")?)?;
        read.sort();
        ensure!(resolved == union && read == union, "{agent:?}: _all is {resolved:?} in DNS and {read:?} over HTTP");
    }
    Ok(())
}
