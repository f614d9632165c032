//! Copies from `init -restore -rehearse`, and other clusters with the name of a running primary, harm nobody.

use std::net::TcpListener;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{READ_ALL, contains};
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};

use super::backups::{restore, save};

const NEVER_FEDERATES: &str = "rehearsal copy, which never connects to another datacenter";

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_copy_stays_one_and_its_snapshot_does_not_harm_the_original() {
    let real = Machine::new("real").initialized();
    let _client = Machine::new("web1").joined(&real.invite("-client"));
    let dc2 = Machine::new("dc2-1").federated(&real.invite("-datacenter=dc2"));
    let token = real.management_token();
    wait("the sites are linked", || real.operator().reaches("dc2"));
    let mut copy = rehearse(Machine::new("copy"), &real);
    wait("it is a copy", || is_copy(&copy, &token));
    step("it cannot be joined by address", || {
        contains(&copy.with_token(&token).try_run(&format!("join -wan {}", dc2.wan()))?.1, &[NEVER_FEDERATES])
    });

    step("restore a snapshot of the original", || restore_snapshot_of(&real, &copy));
    step("rotate the CA", || copy.run_as_root("tls ca rotate"));
    copy.kill();
    copy.start();
    wait("it is still a copy", || is_copy(&copy, &token));
    let invitation = step("invite a server", || copy.run_as_root("invite -server"));
    let second = Machine::new("copy-2").joined(invitation.split(' ').next().unwrap());
    wait("so is a further server", || is_copy(&second, &token));

    std::fs::write(second.path("config/management.token"), &token).unwrap();
    save(&second);
    let saved =
        step("run its backup job", || second.run(&format!("backup save -dir={}", second.path("job").display())));
    assert!(saved.contains("job/rehearsal-dc1-"), "{saved}");
    let [secret, backup] = ["secret", "backup"].map(|file| second.path(file).display().to_string());
    step("verify says so", || {
        contains(&second.run(&format!("backup verify -secret-file={secret} {backup}"))?, &["rehearsal copy"])
    });
    let mut descendant = Machine::new("descendant");
    let refusal = restore(&descendant, &second, "").unwrap_err().to_string();
    assert!(refusal.contains("backup of a rehearsal copy"), "{refusal}");
    step("force a restore of its backup", || restore(&descendant, &second, "-force"));
    descendant.start();
    wait("that is a copy too", || is_copy(&descendant, &token));

    step("restore a snapshot of the copy in the original", || restore_snapshot_of(&copy, &real));
    step("its server is still enrolled", || real.host_id("real")?.context("the server was revoked"));
    let status = step("it is no copy", || real.operator().try_run("status")).1;
    assert!(!status.to_lowercase().contains("rehearsal"), "{status}");
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_copy_with_the_configuration_of_the_original_connects_to_nothing() {
    let listeners = ["webhook", "watch", "check", "primary"].map(|name| (name, listen()));
    let [webhook, watch, check, primary] = listeners.each_ref().map(|(_, it)| it.local_addr().unwrap());
    let handler = json!({"path": format!("http://{watch}/")});
    let token = "5a7a0c1e-8b0c-4f0e-9d2e-0d4c3b2a1f00";
    let configuration = json!({
        "acl": {"tokens": {"initial_management": token}},
        "alerts": {"webhook": format!("http://{webhook}/")},
        "watches": [{"type": "nodes", "token": token, "handler_type": "http", "http_handler_config": handler}],
        "external_checks": {"networks": ["127.0.0.1"]},
        "retry_join_wan": [primary],
    });
    let mut real = Machine::new("real").configured(&configuration).initialized();
    let definition = json!({"TCP": check, "Interval": "1s"});
    let external = json!({
        "Node": "db", "Address": "127.0.0.1", "NodeMeta": {"external-node": "true"},
        "Check": {"Name": "Port", "Definition": definition},
    });
    step("register an external node", || real.operator().ok("PUT", "/v1/catalog/register", &external));
    step("cause an alert", || real.operator().set_health("web", "10.1.0.1", "critical"));
    let public_key = include_str!("../../../../crates/cluster/tribune-auth/testdata/rsa_public_key.pem");
    let method = json!({"Name": "sso", "Type": "jwt", "Config": {"JWTValidationPubKeys": [public_key]}});
    step("create an auth method", || real.operator().ok("PUT", "/v1/acl/auth-method", &method));
    save(&real);
    for (name, listener) in &listeners {
        wait(&format!("the original connects to the {name}"), || Ok(listener.accept().map(drop)?));
    }
    real.kill();
    for (_, listener) in &listeners {
        while listener.accept().is_ok() {}
    }

    let mut copy = Machine::new("copy").configured(&configuration);
    step("rehearse", || restore(&copy, &real, "-rehearse"));
    copy.start();
    wait("it is a copy", || is_copy(&copy, token));
    let login = json!({"AuthMethod": "sso", "BearerToken": "eyJhbGciOiJSUzI1NiJ9.e30.c2ln"});
    let refusal = step("log in", || copy.agent().send("POST", "/v1/acl/login", &login));
    assert!(refusal.status == 403 && refusal.text().contains("rehearsal copy"), "{}", refusal.text());
    step("test the webhook", || contains(&copy.with_token(token).try_run("alerts test")?.1, &["rehearsal copy"]));
    hold("nothing is contacted", 20, || {
        for (name, listener) in &listeners {
            ensure!(listener.accept().is_err(), "the copy has connected to the {name}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_copy_of_a_secondary_does_not_take_its_place() {
    let dc1 = Machine::new("dc1-1").initialized();
    let mut dc2 = Machine::new("dc2-1").federated(&dc1.invite("-datacenter=dc2"));
    let token = dc1.management_token();
    wait("the sites are linked", || dc1.operator().reaches("dc2"));
    let mut copy = rehearse(Machine::new("copy"), &dc2);
    wait("it is a copy", || is_copy(&copy, &token));
    copy.kill();
    dc2.kill();

    let invitation = dc1.invite("-datacenter=dc2");
    step("it does not join", || copy.is_refused("-wan -force", &invitation, NEVER_FEDERATES));
    step("the invitation is unused", || dc1.lists(&invitation, "open", 0));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_running_primary_is_replaced_only_by_force() {
    let real = Machine::new("real").initialized();
    let mut dc2 = Machine::new("dc2-1").federated(&real.invite("-datacenter=dc2"));
    let follows_real = |dc2: &Machine, name: &str| {
        let token = step("create a token", || real.operator().create_token(name, READ_ALL));
        wait("it is replicated", || dc2.agent().accepts(&token));
    };
    follows_real(&dc2, "before");
    let staging = Machine::new("staging").initialized();
    let invitation = staging.invite("-datacenter=dc2");
    step("the join is refused", || dc2.fails_to_join("-wan", &invitation, "is connected to a running dc1"));
    step("the invitation is unused", || staging.lists(&invitation, "open", 0));

    dc2.kill();
    step("a stopped server cannot tell yet", || dc2.join("-wan", &invitation));
    dc2.start();
    wait("it ignores the invitation", || contains(&dc2.read("log"), &["ignoring an invitation"]));
    assert!(!dc2.path("data/setup.json").exists(), "it would be applied in the next outage");
    follows_real(&dc2, "after");

    step("force it", || dc2.join("-wan -force", &invitation));
    wait("the link to the former primary ends", || dc2.operator().shows("dc1", "State", "unreachable"));
    wait("let the new cluster have the name", || dc2.run_as_root("federation add -replace-acls dc1").map(drop));
    wait("it follows the new one", || dc2.with_token(&staging.management_token()).reaches("dc1"));
}

/// Saves a backup of `original`, and starts a copy of it on `host`.
fn rehearse(mut host: Machine, original: &Machine) -> Machine {
    save(original);
    step("rehearse", || restore(&host, original, "-rehearse"));
    host.start();
    host
}

/// Checks that a server says first that it belongs to a healthy copy, and neither advises nor creates an invitation.
fn is_copy(server: &Machine, token: &str) -> Result<()> {
    let operator = server.with_token(token);
    let status = operator.run("status")?;
    ensure!(status.starts_with("Rehearsal copy of dc") && !status.contains("tribune join"), "{status}");
    let datacenter = &status["Rehearsal copy of ".len()..][.."dc1".len()];
    let page = server.agent().send("GET", &format!("/ui/{datacenter}/services"), &Value::Null)?.text();
    contains(&page, &["This is a rehearsal copy"])?;
    let refusal = if datacenter == "dc1" { NEVER_FEDERATES } else { "only the primary datacenter invites" };
    contains(&operator.try_run("invite -datacenter=dc9")?.1, &[refusal])
}

fn restore_snapshot_of(source: &Machine, target: &Machine) -> Result<String> {
    let file = source.path("latest.snap").display().to_string();
    source.run_as_root(&format!("snapshot save {file}"))?;
    target.run_as_root(&format!("snapshot restore -force {file}"))
}

fn listen() -> TcpListener {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}
