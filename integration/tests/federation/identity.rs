//! A datacenter name belongs to one cluster.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tribune_integration::{Member, Request};

use crate::agent::{Agent, contains};
use crate::lab::{Lab, defaults, single};
use crate::step::{hold, step, wait};

const WEB: &str = "/v1/health/service/web?dc=twin";

/// Returns the cluster ID of a server of `twin`.
fn own_id(agent: &Agent) -> Result<String> {
    let row = agent.row("twin")?;
    Ok(row["ClusterID"].as_str().filter(|id| !id.is_empty()).with_context(|| format!("no ID in {row}"))?.to_owned())
}

#[test]
#[ignore = "slow; run .ci/federation"]
fn another_cluster_gets_a_name_only_by_admission_or_from_its_snapshot() {
    let second = Member { label: "second".to_owned(), ..single("twin") }.joining(&[]);
    let mut lab = Lab::launch([single("hub"), single("twin"), second], &defaults());
    let [hub, owner, claimant] = lab.servers();
    step("register in both", || owner.register("web", "10.1.0.1").and_then(|()| claimant.register("web", "10.2.0.1")));
    wait("the first cluster joins", || hub.finds(WEB, &["10.1.0.1"]).map(drop));
    let (owner_id, claimant_id) = step("read the IDs", || Ok((own_id(&owner)?, own_id(&claimant)?)));

    let join = json!({"retry_join_wan": [lab.join_address(0)]});
    lab.restart(2, &join);
    let both = [owner_id.as_str(), claimant_id.as_str(), lab.join_address(1), lab.join_address(2)];
    for (number, agent) in [(0, &hub), (2, &claimant)] {
        wait("status shows both IDs and addresses", || agent.reports(&both));
        wait("the log shows them", || contains(&lab.dc(number).node(0).log(), &both));
    }
    hold("only the owner serves the name", 5, || {
        ensure!(claimant.reaches("hub").is_err(), "the hub serves the rejected cluster");
        hub.finds(WEB, &["10.1.0.1"]).map(drop)
    });
    lab.kill(2);

    let snapshot = step("save a snapshot", || owner.get("/v1/snapshot")).body;
    step("rebuild the owner", || lab.dc_mut(1).rebuild());
    let rebuilt_id = step("read its new ID", || own_id(&owner));
    wait("the rebuilt cluster is rejected", || hub.reports(&[&owner_id, &rebuilt_id]));
    hold("its empty catalog is never served", 3, || hub.fails("GET", WEB, 500, ""));
    step("restore the snapshot", || {
        let response = Request::new("PUT", "/v1/snapshot").body(snapshot).send(owner.http)?;
        ensure!(response.status == 200, "{}", response.text());
        Ok(())
    });
    wait("it is accepted without an admission", || hub.finds(WEB, &["10.1.0.1"]).and_then(|_| owner.reaches("hub")));
    step("it has its old identity", || owner.shows("twin", "ClusterID", &owner_id));

    step("rebuild it again", || lab.dc_mut(1).rebuild());
    let rebuilt_id = step("read its new ID", || own_id(&owner));
    step("register another instance", || owner.register("web", "10.3.0.1"));
    wait("status names the remedy", || hub.reports(&[&rebuilt_id, "tribune federation admit twin"]));
    step("admit it", || hub.run("federation admit twin"));
    wait("it serves the name", || hub.resolves("web.service.twin", &["10.3.0.1"]).and_then(|()| owner.reaches("hub")));
    step("it owns the name", || hub.shows("twin", "ClusterID", &rebuilt_id));
}
