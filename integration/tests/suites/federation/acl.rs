//! ACL data survives a primary that is lost, replaced or not configured.

use std::time::Duration;

use serde_json::{Value, json};
use tribune_integration::Member;
use tribune_integration::agent::{READ_ALL, Token, contains};
use tribune_integration::step::{hold, report_measurement, step, wait};

use super::lab::{Lab, acls, defaults, single};

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_promoted_secondary_replaces_the_primary_everywhere() {
    let mut lab = Lab::start([single("dc1"), Member::new("dc2", 3, 1), single("dc3")], &defaults());
    let [dc1, dc2, dc3] = lab.servers();
    let agents = lab.agents(1);

    // The delay lets a read overtake replication, unless the write waits for it.
    step("add latency", || lab.delay(Duration::from_millis(80)));
    for (round, agent) in agents.iter().cycle().take(10).enumerate() {
        let policy = format!("policy-{round}");
        let token = step("write through the secondary", || agent.create_token(&policy, READ_ALL));
        step("the new token is valid at once", || agent.accepts(&token));
        let created = json!({"Name": format!("{policy}-b"), "Rules": ""});
        step("write a policy", || agent.ok("PUT", "/v1/acl/policy", &created));
        step("it is found at once", || agent.get(&format!("/v1/acl/policy/name/{policy}-b")));
    }
    report_measurement("ACL writes read back at once in a secondary", "10 of 10", "10 of 10");
    step("remove the latency", || lab.delay(Duration::ZERO));

    let kept = step("create a token", || dc1.create_token("kept", READ_ALL));
    let revoked = step("create another", || dc1.create_token("revoked", READ_ALL));
    wait("both are replicated", || dc2.accepts(&revoked).and_then(|()| dc3.accepts(&revoked)));
    lab.kill(0);
    // A server that dialed before the other site had its CA may have used dc1 as a relay until now.
    for agent in &agents {
        wait("dc2 reaches dc3 without dc1", || agent.shows("dc3", "State", "direct"));
    }
    wait("and dc3 reaches dc2", || dc3.shows("dc2", "State", "direct"));
    step("promote dc2", || contains(&dc2.run("federation primary dc2")?, &["dc1 pending", "dc3 follows"]));
    step("dc3 follows", || dc3.shows("dc3", "Primary", "dc2"));
    step("bootstrap is rejected", || dc2.fails("PUT", "/v1/acl/bootstrap", 403, ""));
    wait("dc2 revokes a token", || dc2.ok("DELETE", &revoked.path, &Value::Null).map(drop));
    wait("dc3 replicates from dc2", || dc3.rejects(&revoked));
    let added = step("dc3 forwards writes to dc2", || dc3.create_token("added", READ_ALL));

    lab.restart(0, &defaults());
    let remedy = ["disagree about the primary", "federation primary dc2"];
    wait("the former primary reports it", || dc1.reports(&["If you have replaced dc1"]));
    wait("the new primary shows the remedy", || dc2.reports(&remedy));
    wait("a secondary shows it too", || contains(&dc3.try_run("status")?.1, &remedy));
    wait("the former primary has a leader", || dc1.accepts(&revoked));
    step("it takes nothing back", || contains(&dc1.promote_partly("dc1")?, &["dc2 pending", "dc3 pending"]));
    step("the token stays revoked", || dc2.rejects(&revoked).and_then(|()| dc3.rejects(&revoked)));
    wait("apply the remedy", || dc1.run("federation primary dc2").map(drop));
    wait("the former primary follows", || dc1.shows("dc1", "Primary", "dc2"));
    wait("it drops the revoked token", || dc1.rejects(&revoked));
    wait("it has the other tokens", || dc1.accepts(&added).and_then(|()| dc1.accepts(&kept)));
    wait("it warns that its setting is overridden", || contains(&lab.dc(0).node(0).log(), &["primary_datacenter"]));

    step("isolate dc3", || lab.isolate(2));
    lab.restart(2, &defaults());
    wait("the promotion is in its log", || dc3.shows("dc3", "Primary", "dc2").and_then(|()| dc3.accepts(&kept)));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_datacenter_that_promotes_itself_gains_nothing_elsewhere() {
    let mut lab = Lab::invite([single("dc1"), single("dc2"), single("dc3")]);
    let [dc1, dc2, dc3] = lab.operators();
    lab.restart(1, &json!({"primary_datacenter": "dc2"}));
    wait("dc2 is back", || dc2.get("/v1/acl/policies").and_then(|_| dc2.shows("dc1", "State", "direct")));
    let management = json!({"Policies": [{"Name": "global-management"}]});
    let forged =
        step("create a global token", || Token::created(&dc2.ok("PUT", "/v1/acl/token", &management)?.json()?));
    step("dc2 promotes itself", || dc2.using(&forged).promote_partly("-force dc2"));

    // A later change takes the same links as the promotion could.
    step("drain dc2", || dc2.run("federation drain dc2"));
    for (name, agent) in [("dc1", &dc1), ("dc3", &dc3)] {
        let expected = ["disagree about the primary", "federation primary dc1", "dc2 is drained"];
        wait("status reports it", || contains(&agent.try_run("status")?.1, &expected));
        step("the primary is unchanged", || agent.shows(name, "Primary", "dc1"));
        step("the token is worthless", || agent.rejects(&forged));
    }
    let added = step("dc1 still writes ACLs", || dc1.create_token("added", READ_ALL));
    wait("dc3 still replicates them", || dc3.accepts(&added));

    step("dc2 does not block a promotion", || dc3.promote_partly("dc3"));
    step("a local token changes only its own datacenter", || dc1.shows("dc1", "Primary", "dc1"));
    wait("dc2 follows on its own command", || dc2.run("federation primary dc3").map(drop));
    wait("it drops its token", || dc2.rejects(&forged).and_then(|()| dc2.accepts(&added)));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn local_tokens_replace_a_lost_primary_even_in_a_restricted_datacenter() {
    let mut lab = Lab::invite([single("dc1"), single("dc2"), Member { is_restricted: true, ..single("edge") }]);
    let [_, dc2, edge] = lab.operators();
    wait("dc2 links to the edge", || dc2.shows("edge", "State", "direct"));
    wait("and the edge to dc2", || edge.shows("dc2", "State", "direct"));
    lab.kill(0);
    let expected = ["edge pending it is restricted", "tribune federation primary dc2"];
    step("promote dc2", || contains(&dc2.promote_partly("dc2")?, &expected));
    wait("the edge follows", || edge.run("federation primary dc2").map(drop));
    let added = step("dc2 writes ACLs", || dc2.create_token("added", READ_ALL));
    wait("the edge replicates them", || edge.accepts(&added));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn neither_a_first_join_nor_an_empty_primary_erases_tokens() {
    let mut lab = Lab::launch_with_pki([single("dc1"), single("dc2")], &acls(None));
    let [dc1, dc2] = lab.servers();
    for (number, agent) in [&dc1, &dc2].into_iter().enumerate() {
        wait("status reports the missing setting", || agent.reports(&["primary_datacenter"]));
        wait("so does the log", || contains(&lab.dc(number).node(0).log(), &["primary_datacenter"]));
    }
    let global = step("create a token in dc1", || dc1.create_token("global", READ_ALL));
    let own = step("create a token in dc2", || dc2.create_token("own", READ_ALL));

    for number in 0..2 {
        lab.restart(number, &json!({"primary_datacenter": "dc1"}));
    }
    wait("status names the flag", || dc2.reports(&["run `tribune federation add -replace-acls dc1`"]));
    step("add the primary without it", || contains(&dc2.run("federation add dc1")?, &["No ACL data was replaced"]));
    hold("dc2 keeps its own token", 5, || dc2.accepts(&own));
    step("replace its ACL data", || dc2.run("federation add -replace-acls dc1"));
    wait("dc2 replicates", || dc2.accepts(&global));

    step("rebuild the primary with an empty disk", || lab.dc_mut(0).rebuild());
    hold("the replica stays in effect", 8, || dc2.accepts(&global));
    step("admit the new cluster", || dc2.run("federation add dc1"));
    wait("it joins", || dc2.shows("dc1", "State", "direct"));
    let fresh = step("create a token there", || dc1.create_token("fresh", READ_ALL));
    wait("status explains both remedies", || dc2.reports(&["federation primary dc2", "-replace-acls"]));
    hold("the replica accepts nothing from it", 8, || dc2.accepts(&global).and_then(|()| dc2.rejects(&fresh)));

    step("replace the replica", || dc2.run("federation add -replace-acls dc1"));
    wait("dc2 replicates the new primary", || dc2.accepts(&fresh).and_then(|()| dc2.rejects(&global)));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn an_outdated_secondary_is_not_promoted() {
    let mut lab = Lab::start([single("dc1"), single("dc2"), single("dc3")], &defaults());
    let [dc1, dc2, dc3] = lab.servers();
    let revoked = step("create a token", || dc1.create_token("revoked", READ_ALL));
    wait("it is replicated", || dc2.accepts(&revoked).and_then(|()| dc3.accepts(&revoked)));
    step("cut dc2 off from the primary", || lab.cut(0, 1));
    wait("dc3 relays", || dc2.shows("dc1", "State", "relayed via dc3"));
    step("revoke the token", || dc3.ok("DELETE", &revoked.path, &Value::Null));
    let is_refused = |text| dc2.fails("PUT", "/v1/tribune/datacenters/dc2/primary", 409, text);
    step("the primary is asked through the relay", || is_refused("dc1 has newer ACLs"));

    step("lose the primary", || lab.isolate(0));
    lab.restart(2, &defaults());
    wait("dc3 is back", || dc2.reaches("dc3").and_then(|()| dc3.reaches("dc2")));
    step("its version has survived the restart", || is_refused("dc3 has newer ACLs"));
    step("promote dc3", || dc3.run("federation primary dc3"));
    wait("dc2 catches up", || dc2.rejects(&revoked));

    let late = step("create a token", || dc3.create_token("late", READ_ALL));
    step("promote dc2 at once", || dc2.promote_partly("dc2"));
    step("it has waited for that token", || dc2.accepts(&late));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn behind_a_relay_only_valid_tokens_read_new_instances() {
    const WEB: &str = "/v1/health/service/web?dc=dc1&cached";
    const BOTH: &[&str] = &["10.1.0.1", "10.1.0.2"];
    let lab = Lab::start([single("dc1"), single("dc2"), single("dc3")], &defaults());
    let [dc1, dc2] = lab.servers();
    let kept = step("create a token", || dc1.create_token("kept", READ_ALL));
    let revoked = step("create another", || dc1.create_token("revoked", READ_ALL));
    wait("both are replicated", || dc2.accepts(&revoked));
    step("register an instance", || dc1.register("web", BOTH[0]));
    wait("it is cached", || dc2.using(&revoked).finds(WEB, &BOTH[..1]).map(drop));
    wait("the overview counts it", || {
        let overview = dc2.using(&kept).get("/v1/tribune/services?brief&cached&dc=dc1")?.json()?;
        contains(&overview.to_string(), &[r#"{"Name":"web","Passing":1}"#])
    });

    step("cut dc2 off from the primary", || lab.cut(0, 1));
    wait("dc3 relays", || dc2.shows("dc1", "State", "relayed via dc3"));
    step("revoke the token", || dc1.ok("DELETE", &revoked.path, &Value::Null));
    step("register another instance", || dc1.register("web", BOTH[1]));
    wait("the valid token reads it", || dc2.using(&kept).finds(WEB, BOTH).map(drop));
    wait("so does DNS", || dc2.resolves("web.service.dc1", BOTH));
    step("the revoked token does not", || dc2.using(&revoked).fails("GET", WEB, 403, "ACL not found"));

    step("isolate dc2", || lab.isolate(1));
    wait("DNS keeps its answer", || dc2.resolves_stale("web.service.dc1", BOTH));
}
