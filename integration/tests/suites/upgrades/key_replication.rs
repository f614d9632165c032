//! A copy of keys follows its source with either version on either side.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::Agent;
use tribune_integration::step::{step, wait};
use tribune_integration::{Federation, FederationSettings, Member, Program};

use crate::federation::identity::restore;
use crate::federation::key_replication::{add, allow, is_frozen};

const COPY: usize = 0;
const SOURCE: usize = 1;

fn change_program(federation: &mut Federation, datacenter: usize, program: &Program) {
    let cluster = federation.dc_mut(datacenter);
    step("stop the server", || cluster.kill(0));
    cluster.node_mut(0).change_program(program.clone());
    step("start it", || cluster.restart(0));
}

#[test]
#[ignore = "needs an older build; run .ci/suite upgrades"]
fn a_copy_follows_its_source_through_upgrades_and_rollbacks() {
    let older = Program::older().unwrap();
    let members = vec![Member::new("copy", 1, 0), Member::new("source", 1, 0)];
    let settings = FederationSettings { program: older.clone(), ..FederationSettings::linked(members) };
    let mut federation = Federation::start_with(settings).unwrap();
    let [copy, source] = [COPY, SOURCE].map(|number| Agent::new(federation.dc(number), 0));
    wait("lock a key", || {
        let session = source.ok("PUT", "/v1/session/create", &json!({"Behavior": "delete", "Checks": []}))?.json()?;
        let id = session["ID"].as_str().context("no ID")?;
        source.ok("PUT", &format!("/v1/kv/config/leader?acquire={id}"), &json!(1)).map(drop)
    });
    wait("set up", || allow(&source, "config/", "copy").and_then(|()| add(&copy, "config/", "source")));
    let require_progress = |name: &str| {
        let target = format!("/v1/kv/config/{name}");
        wait("write", || source.ok("PUT", &target, &json!("x".repeat(100_000))).map(drop));
        wait("it arrives", || copy.get(&target).map(drop));
    };
    require_progress("first");

    let newer = Program::Tribune;
    let changes = [(SOURCE, &newer), (COPY, &newer), (COPY, &older), (SOURCE, &older), (COPY, &newer)];
    for (number, (datacenter, program)) in changes.into_iter().enumerate() {
        change_program(&mut federation, datacenter, program);
        require_progress(&number.to_string());
    }

    let snapshot = step("save the older source", || source.get("/v1/snapshot")).body;
    require_progress("lost");
    step("restore it", || restore(&source, "/v1/snapshot", snapshot));
    wait("the copy is frozen", || is_frozen(&copy, "diverged"));
    step("follow the source", || copy.run("kv replication add -from=source -replace config/"));
    step("the key is gone", || copy.fails("GET", "/v1/kv/config/lost", 404, ""));

    change_program(&mut federation, SOURCE, &newer);
    wait("the copy learns about the key that was locked all along", || {
        let list = copy.get("/v1/tribune/kv-replication")?.json()?;
        ensure!(list["Copies"][0]["SessionKeys"] == 1, "{list}");
        Ok(())
    });
    step("take over", || copy.ok("DELETE", "/v1/tribune/kv-replication/copies?prefix=config/", &Value::Null));
    step("that key is gone", || copy.fails("GET", "/v1/kv/config/leader", 404, ""));

    change_program(&mut federation, COPY, &older);
    wait("the older version still starts", || copy.get("/v1/kv/config/first").map(drop));
}
