//! A datacenter name belongs to one cluster.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::step::{LIMIT, hold, step, wait};
use tribune_integration::{Member, Request, eventually};

use super::lab::{Lab, acls, defaults, single};

const WEB: &str = "/v1/health/service/web?dc=twin";

/// Waits for the cluster ID of a server of `twin`, which a new cluster has only some time after its first election.
#[track_caller]
fn own_id(agent: &Agent) -> String {
    let mut id = String::new();
    wait("the cluster has an ID", || {
        let row = agent.row("twin")?;
        let found = row["ClusterID"].as_str().filter(|id| !id.is_empty());
        id = found.with_context(|| format!("no ID in {row}"))?.to_owned();
        Ok(())
    });
    id
}

pub(crate) fn restore(agent: &Agent, target: &str, snapshot: Vec<u8>) -> Result<()> {
    let response = Request::new("PUT", target).body(snapshot).send(agent.http)?;
    ensure!(response.status == 200, "{}", response.text());
    Ok(())
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn another_cluster_gets_a_name_only_by_admission_or_from_its_snapshot() {
    let second = Member { label: "second".to_owned(), ..single("twin") }.joining(&[]);
    let mut lab = Lab::launch_with_pki([single("hub"), single("twin"), second], &defaults());
    let [hub, owner, claimant] = lab.servers();
    step("register in both", || owner.register("web", "10.1.0.1").and_then(|()| claimant.register("web", "10.2.0.1")));
    wait("the first cluster joins", || hub.finds(WEB, &["10.1.0.1"]).map(drop));
    let owner_id = own_id(&owner);
    let claimant_id = own_id(&claimant);

    let join = json!({"retry_join_wan": [lab.join_address(0)]});
    lab.restart(2, &join);
    let both = [owner_id.as_str(), claimant_id.as_str(), lab.join_address(1), lab.join_address(2)];
    for (number, agent) in [(0, &hub), (2, &claimant)] {
        wait("status shows both IDs and addresses", || agent.reports(&both));
        wait("the log shows them", || contains(&lab.dc(number).node(0).log(), &both));
    }
    step("an admission would cut the owner off", || {
        hub.fails("PUT", "/v1/tribune/datacenters/twin/add", 409, "running")
    });
    hold("only the owner serves the name", 5, || {
        ensure!(claimant.reaches("hub").is_err(), "the hub serves the rejected cluster");
        hub.finds(WEB, &["10.1.0.1"]).map(drop)
    });
    lab.kill(2);

    let snapshot = step("save a snapshot", || owner.get("/v1/snapshot")).body;
    step("rebuild the owner", || lab.dc_mut(1).rebuild());
    let rebuilt_id = own_id(&owner);
    wait("the rebuilt cluster is rejected", || hub.reports(&[&owner_id, &rebuilt_id]));
    hold("its empty catalog is never served", 3, || hub.fails("GET", WEB, 500, ""));
    step("restore the snapshot", || restore(&owner, "/v1/snapshot", snapshot.clone()));
    wait("it is accepted without an admission", || hub.finds(WEB, &["10.1.0.1"]).and_then(|_| owner.reaches("hub")));
    assert!(own_id(&owner).starts_with(&format!("{owner_id}.")), "it is a rebuild of its old identity");

    step("rebuild it again", || lab.dc_mut(1).rebuild());
    let rebuilt_id = own_id(&owner);
    step("register another instance", || owner.register("web", "10.3.0.1"));
    wait("status names the remedy", || hub.reports(&[&rebuilt_id, "tribune federation add twin"]));
    // The new cluster can call before the hub has noticed that the old one stopped. Until then it refuses an admission.
    wait("the hub has lost the owner", || hub.shows("twin", "State", "unreachable"));
    step("admit it", || hub.run("federation add twin"));
    wait("it serves the name", || hub.resolves("web.service.twin", &["10.3.0.1"]).and_then(|()| owner.reaches("hub")));
    step("it owns the name", || hub.shows("twin", "ClusterID", &rebuilt_id));

    step("restore the snapshot of the lost cluster", || restore(&owner, "/v1/snapshot?force", snapshot));
    hold("no request is refused", 2, || owner.reaches("hub").and_then(|()| hub.reaches("twin")));
    assert_eq!(own_id(&owner), rebuilt_id, "the federation has accepted this ID");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn three_servers_rebuilt_with_their_node_ids_are_another_cluster() {
    let mut lab = Lab::start_with_pki([single("hub"), Member::new("twin", 3, 0)], &defaults());
    let [hub, twin] = lab.servers();
    let old_id = own_id(&twin);
    for server in lab.dc(1).servers() {
        let node = lab.dc_mut(1).node_mut(server);
        step("pin the node ID", || {
            let id = node.get("/v1/agent/self")?.json()?["Config"]["NodeID"].clone();
            node.configure(&json!({"node_id": id}))
        });
    }
    step("rebuild the datacenter", || lab.dc_mut(1).rebuild());
    let new_id = own_id(&twin);
    assert_ne!(old_id, new_id);
    wait("the hub rejects it", || hub.reports(&[&old_id, &new_id]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_datacenter_is_renamed_through_its_snapshot() {
    let mut lab = Lab::start_with_pki([single("hub"), single("old"), Member::new("new", 3, 1)], &acls(Some("hub")));
    let [hub, old, new] = lab.servers();
    step("write data", || old.register("web", "10.1.0.1").and_then(|()| old.ok("PUT", "/v1/kv/a", &json!(1))));
    let snapshot = step("save a snapshot", || old.get("/v1/snapshot")).body;
    lab.kill(1);
    step("restore it under the new name", || restore(&new, "/v1/snapshot?force", snapshot));
    step("remove the old name", || hub.run("federation remove old"));
    for agent in lab.agents(2).iter().chain([&hub]) {
        wait("only the new name is listed", || agent.lists(&["hub", "new"]));
        wait("it has the services", || agent.resolves("web.service.new", &["10.1.0.1"]));
        wait("and the keys", || agent.get("/v1/kv/a?dc=new").map(drop));
        wait("the old name is gone", || agent.denies_name("web.service.old"));
    }
    let token = step("create a token", || hub.create_token("late", ""));
    wait("ACL replication continues", || new.accepts(&token));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn no_conflict_is_reported_after_a_restore_or_an_admission() {
    let mut lab = Lab::start_with_pki([single("hub"), Member::new("twin", 3, 0)], &defaults());
    let [hub, twin] = lab.servers();
    let agents = [lab.agents(0), lab.agents(1)].concat();
    hold("the datacenter records its identity", 2, || twin.reaches("hub"));
    let snapshot = step("save a snapshot", || twin.get("/v1/snapshot")).body;
    for snapshot in [Some(snapshot), None] {
        step("rebuild the datacenter", || lab.dc_mut(1).rebuild());
        wait("it is rejected", || super::links::is_rejected(&hub, "twin", &["two datacenters are called"]));
        wait("it reports the conflict", || twin.reports(&["two datacenters are called"]));
        match snapshot {
            Some(snapshot) => step("restore the snapshot", || restore(&twin, "/v1/snapshot", snapshot)),
            None => step("admit it", || hub.run("federation add twin").map(drop)),
        }
        // A conflict expires by itself after 90 s, so the usual limit is too long.
        let settled = eventually("no problem is reported", LIMIT / 3, || {
            for agent in &agents {
                let status = agent.get("/v1/tribune/datacenters")?.json()?;
                if status["Problems"] != json!([]) {
                    return Ok(false);
                }
            }
            Ok(true)
        });
        settled.unwrap();
    }
}
