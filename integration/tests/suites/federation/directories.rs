//! `tribune apply` and `tribune export` in three invited datacenters: replicated prefixes, an outage, and runs that
//! are interrupted or concurrent.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::ensure;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::step::{step, wait};
use tribune_integration::{Member, Program};

use super::lab::Lab;
use crate::fixtures::directory::TestDirectory;

const GROUP: &str = r#"Kind = "sameness-group", Name = "sites", DefaultForFailover = true, Members = [{ Peer = "*" }]"#;

fn count_policies(agent: &Agent) -> usize {
    let built_in = 2;
    agent.get("/v1/acl/policies").unwrap().json().unwrap().as_array().unwrap().len() - built_in
}

fn start_apply(directory: &TestDirectory, agent: &Agent, token: &str) -> Child {
    let mut command = Command::new(Program::Tribune.path().unwrap());
    command.arg("apply").arg(directory.path("")).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.env("CONSUL_HTTP_ADDR", agent.http.to_string()).env("CONSUL_HTTP_TOKEN", token).spawn().unwrap()
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn three_datacenters_match_a_directory_after_an_outage() {
    let lab = Lab::invite([Member::new("fra", 3, 0), Member::new("ams", 1, 1), Member::new("sin", 1, 0)]);
    let token = lab.management_token(0);
    let [fra, ams, sin] = lab.servers().map(|server| server.with_secret(&token));
    let client = lab.agents(1).pop().unwrap().with_secret(&token);
    let directory = TestDirectory::with(
        "platform",
        &[
            ("policies/shop.hcl", r#"key_prefix "config/" { policy = "read" }"#),
            ("datacenters/_all/config/sites.hcl", GROUP),
            ("datacenters/ams,sin/keys/local/edge", "true"),
            ("datacenters/fra/keys/config/limit", "100"),
            ("datacenters/fra/replication/config.hcl", r#"Prefix = "config/", To = ["ams", "sin"]"#),
        ],
    );
    wait("the token is replicated", || directory.try_run(&client, "apply -diff", 2, &["11 changes in 3"]).map(drop));
    let [_, local] = lab.operators();
    directory.run(&local, "apply", 1, &["needs a global token", "Nothing was written"]);
    directory.run(&local, "apply -diff -datacenter=ams", 2, &["3 changes in 1 datacenter"]);

    step("cut off sin", || lab.isolate(2));
    directory.run(
        &client,
        "apply",
        1,
        &["fra + policy shop", "ams + copy config/", "sin was left out", "Run it again"],
    );
    directory.run(&client, "apply -diff", 1, &["No changes in 2 datacenters", "sin was left out"]);
    step("heal", || lab.heal().and_then(|()| lab.wait_joined()));
    wait("a rerun finishes", || directory.try_run(&client, "apply", 0, &["Applied 3 changes in 1"]).map(drop));
    wait("the keys are copied", || sin.get("/v1/kv/config/limit").map(drop));
    directory.assert_settled(&[&fra, &ams, &sin]);

    let copy = TestDirectory::empty();
    copy.run(&client, "export", 0, &["Exported 11 objects of 3 datacenters"]);
    contains(&copy.files()["datacenters/fra/replication/config.json"], &["\"To\"", "ams", "sin"]).unwrap();
    copy.assert_settled(&[&fra, &ams, &sin]);
    copy.write("datacenters/ams/keys/config/limit", "1");
    copy.run(&client, "apply", 1, &["read-only copy in ams"]);

    // The new default group needs the old one to go first.
    directory.edit("datacenters/_all/config/sites.hcl", "\"sites\"", "\"all\"");
    directory.run(&client, "apply", 1, &["also sets DefaultForFailover"]);
    directory.run(&client, "apply -prune", 0, &["Applied 6 changes in 3"]);
    directory.remove("datacenters");
    directory.run(&client, "apply -prune", 0, &["sin - copy config/", "fra - grant config/ to ams"]);
    assert_eq!(sin.get("/v1/kv/?keys").unwrap().json().unwrap(), json!(["config/limit"]), "a copy leaves its keys");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn interrupted_and_concurrent_applies_keep_track_of_their_objects() {
    const POLICIES: usize = 200;
    let lab = Lab::invite([Member::new("fra", 1, 0), Member::new("ams", 1, 0)]);
    let token = lab.management_token(0);
    let [fra, ams] = lab.servers().map(|server| server.with_secret(&token));
    let directory = TestDirectory::with("platform", &[]);
    for number in 0..POLICIES {
        directory.write(&format!("policies/p{number}.hcl"), format!("key \"{number}\" {{ policy = \"read\" }}"));
        directory.write(&format!("datacenters/_all/keys/k/{number}"), "1");
    }
    wait("the token is replicated", || directory.try_run(&ams, "apply -diff", 2, &[]).map(drop));
    step("slow the link", || lab.delay(Duration::from_secs(1)));

    for signal in [Signal::SIGINT, Signal::SIGKILL] {
        let before = count_policies(&fra);
        let apply = start_apply(&directory, &ams, &token);
        wait("the first policies are created", || {
            ensure!(count_policies(&fra) > before, "none yet");
            Ok(())
        });
        kill(Pid::from_raw(apply.id().cast_signed()), signal).unwrap();
        let output = apply.wait_with_output().unwrap();
        if signal == Signal::SIGINT {
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert_eq!(output.status.code(), Some(1), "{text}");
            contains(&text, &["not done", "was interrupted"]).unwrap();
            let done = text.lines().filter(|line| line.contains("+ policy") && !line.ends_with("not done"));
            assert_eq!(done.count(), count_policies(&fra));
        }
    }

    // Either of the two may lose a race, and says so.
    for apply in [start_apply(&directory, &ams, &token), start_apply(&directory, &ams, &token)] {
        apply.wait_with_output().unwrap();
    }
    step("restore the link", || lab.delay(Duration::ZERO));
    directory.run(&ams, "apply", 0, &[]);
    directory.assert_settled(&[&fra, &ams]);

    fra.ok("PUT", "/v1/acl/policy", &json!({"Name": "by-hand"})).unwrap();
    directory.remove("policies");
    directory.remove("datacenters");
    directory.run(&ams, "apply -prune", 0, &["Applied 600 changes"]);
    assert_eq!(count_policies(&fra), 1);
    for server in [&fra, &ams] {
        assert_eq!(server.get("/v1/kv/?keys").unwrap().json().unwrap(), Value::Array(Vec::new()));
    }
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_restricted_datacenter_is_written_only_at_its_own_address() {
    let lab = Lab::invite([Member::new("fra", 1, 0), Member { is_restricted: true, ..Member::new("shop", 1, 0) }]);
    let [fra, shop] = lab.operators();
    let files = [("datacenters/_all/keys/shared", "1"), ("datacenters/shop/keys/till", "1")];
    let directory = TestDirectory::with("platform", &files);
    wait("fra has the restriction", || fra.shows("shop", "Trust", "restricted"));
    directory.run(&fra, "apply", 1, &["fra + key shared", "at its own address with -datacenter=shop"]);
    let query = r#"{"Name": "q", "Token": "<secret:OF_FRA>", "Service": {"Service": "a"}}"#;
    directory.write("datacenters/fra/queries/q.json", query);
    directory.run(&shop, "apply -datacenter=shop", 0, &["shop + key till", "Applied 2 changes"]);
    directory.remove("datacenters/shop");
    directory.run(&fra, "apply -datacenter=shop", 1, &["at its own address"]);
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn http_checks_and_grants_are_compared_and_checked_across_datacenters() {
    const FILE: &str = "datacenters/ams/external/api.json";
    let lab = Lab::invite([Member::new("fra", 1, 0), Member::new("ams", 1, 0)]);
    let token = lab.management_token(0);
    let [fra, ams] = lab.servers().map(|server| server.with_secret(&token));
    let definition =
        json!({"HTTP": "http://u:hunter2@192.0.2.1/old", "Header": {"Cookie": ["hunter2"]}, "Interval": "1m"});
    let registration = json!({
        "Node": "saas", "Address": "192.0.2.1", "Service": {"Service": "api", "Port": 80},
        "Check": {"CheckID": "up", "ServiceID": "api", "Definition": definition},
    });
    let directory = TestDirectory::with("platform", &[(FILE, &registration.to_string())]);
    wait("the token is replicated", || directory.try_run(&fra, "apply", 0, &["Applied 2 changes"]).map(drop));
    directory.assert_settled(&[&fra, &ams]);
    directory.edit(FILE, "/old", "/new");
    directory.run(&fra, "apply", 0, &["~ external api on saas (Checks)"]);

    let copy = TestDirectory::empty();
    copy.run(&fra, "export", 0, &["Exported 2 objects"]);
    copy.assert_settled(&[&fra, &ams]);
    copy.run(&fra, "apply -rewrite-secrets", 0, &["No changes"]);
    copy.edit("datacenters/ams/external/api-on-saas.json", "80", "81");
    copy.run(&fra, "apply", 1, &["would lose its", "an agent of that datacenter"]);
    copy.run(&ams, "apply", 0, &["Applied 1 change"]);
    contains(&ams.get("/v1/health/node/saas").unwrap().text(), &["u:hunter2@192.0.2.1/new"]).unwrap();
    directory.remove("datacenters");
    directory.run(&fra, "apply -prune", 0, &["- external api on saas", "- node saas"]);

    let rules = r#"operator = "write" key_prefix "" { policy = "write" } key_prefix "a/no/" { policy = "deny" }"#;
    let narrow = fra.using(&fra.create_token("narrow", rules).unwrap());
    directory.write("datacenters/fra/keys/a/b", "1");
    directory.write("datacenters/fra/replication/a.hcl", r#"Prefix = "a/", Allow = ["ams"]"#);
    directory.run(&narrow, "apply", 1, &["key:read", "Nothing was written"]);
}
