//! Which files a running datacenter restores, and which secrets open them.

use std::fs;

use serde_json::json;
use tribune_integration::agent::contains;
use tribune_integration::machine::{Machine, succeeded, tribune};
use tribune_integration::step::{step, wait};

use super::backups::{destroy, restore, save};

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn the_snapshot_commands_take_a_backup_also_after_its_secret_was_replaced() {
    let server = Machine::new("server").initialized();
    save(&server);
    let secret = |flags: &str| {
        let arguments = format!("backup secret {flags} -data-dir={}", server.path("data").display());
        let output = tribune(&arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let [second, third] = ["-new", "-new"].map(secret);
    assert_eq!(secret("-all"), [third.clone(), second, server.read("secret"), "\n".to_owned()].concat());

    let file = format!("-secret-file={} {}", server.path("secret").display(), server.path("backup").display());
    fs::write(server.path("secret"), third).unwrap();
    let refused = server.run(&format!("snapshot restore {file}")).unwrap_err().to_string();
    step("the refusal names the remedy", || contains(&refused, &["the secret is wrong", "backup secret -all"]));

    fs::write(server.path("secret"), secret("-all")).unwrap();
    step("verify", || succeeded(tribune(&format!("backup verify {file}")).output()?));
    step("inspect", || contains(&server.run(&format!("snapshot inspect -kvdetails {file}"))?, &["ready"]));
    step("decode", || contains(&server.run(&format!("snapshot decode {file}"))?, &[r#""Key":"ready""#]));
    step("delete the key", || server.run("kv delete ready"));

    let whole = fs::read(server.path("backup")).unwrap();
    fs::write(server.path("backup"), &whole[..whole.len() - 1]).unwrap();
    assert!(server.run(&format!("snapshot restore {file}")).unwrap_err().to_string().contains("damaged"));
    step("nothing was restored", || server.operator().fails("GET", "/v1/kv/ready", 404, ""));
    fs::write(server.path("backup"), whole).unwrap();
    step("restore", || server.run(&format!("snapshot restore {file}")));
    step("the key is back", || server.operator().get("/v1/kv/ready"));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_snapshot_of_another_cluster_needs_force_unless_the_target_is_empty() {
    let [staging, production] = ["staging", "production"].map(|name| Machine::new(name).initialized());
    let file = staging.path("staging.snap").display().to_string();
    step("save a snapshot", || staging.run(&format!("snapshot save {file}")));
    let _client = Machine::new("client").joined(&production.invite("-client"));
    let operator = production.operator();
    let is_refused = |data: &str| {
        let error = production.run(&format!("snapshot restore {file}")).unwrap_err().to_string();
        step("it is refused", || contains(&error, &["another cluster", &staging.rpc().to_string(), data, "-force"]));
    };

    is_refused("has keys");
    step("delete the key", || production.run("kv delete ready"));
    step("register", || operator.register("web", "10.1.0.1"));
    is_refused("has services");
    step("deregister", || operator.deregister("web", "10.1.0.1"));
    let token = step("create a token", || operator.ok("PUT", "/v1/acl/token", &json!({}))?.json());
    is_refused("has tokens");
    step("delete it", || production.run(&format!("acl token delete -id={}", token["AccessorID"].as_str().unwrap())));

    step("the empty cluster takes it", || production.run(&format!("snapshot restore {file}")));
    assert!(production.run_as_root(&format!("snapshot restore {file}")).is_err(), "it has keys now");
    step("force it", || production.run_as_root(&format!("snapshot restore -force {file}")));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_rebuilt_datacenter_restores_its_earlier_snapshots_but_not_those_of_a_rehearsal() {
    let mut server = Machine::new("server").initialized();
    let token = server.management_token();
    let [own, rehearsed] = ["own.snap", "rehearsed.snap"].map(|name| server.path(name).display().to_string());
    step("save a snapshot", || server.run(&format!("snapshot save {own}")));
    save(&server);
    destroy(&mut server);

    let [mut rebuilt, mut copy] = ["rebuilt", "copy"].map(Machine::new);
    for (host, flags) in [(&mut rebuilt, ""), (&mut copy, "-rehearse")] {
        step("restore", || restore(host, &server, flags));
        host.start();
        wait("it has the data", || host.with_token(&token).get("/v1/kv/ready").map(drop));
    }
    step("save the copy", || copy.with_token(&token).run(&format!("snapshot save {rehearsed}")));
    let (_, text) = step("restore it", || rebuilt.with_token(&token).try_run(&format!("snapshot restore {rehearsed}")));
    step("it is refused", || contains(&text, &["another cluster"]));
    step("its own is restored", || rebuilt.with_token(&token).run(&format!("snapshot restore {own}")));
}
