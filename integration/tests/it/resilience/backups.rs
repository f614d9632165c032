//! Datacenters that lose all their servers, and are rebuilt from one backup and its secret.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::enrollment::machine::{AGENT_FILE, CA_FILE, Machine, succeeded, tribune};
use crate::wan_acceptance::server_names::{NAME, point_name_at, renumbered};
use crate::wan_acceptance::step::{step, wait};

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn hosts_and_sites_return_to_a_restored_primary_and_secondary() {
    let mut dc1 = Machine::new("dc1-1").initialized();
    let mut follower = Machine::new("dc1-2").joined(&dc1.invite("-server"));
    let client = Machine::new("dc1-client").joined(&dc1.invite("-client"));
    let mut dc2 = Machine::new("dc2-1").federated(&dc1.invite("-datacenter=dc2"));
    let application = client.with_token(&dc1.management_token());
    wait("the sites are linked", || application.get("/v1/kv/ready?dc=dc2").map(drop));
    assert_eq!(backup_secret(&follower), backup_secret(&dc1));
    step("rotate the CA", || dc1.run("tls ca rotate"));
    save(&dc1);
    save(&dc2);

    follower.kill();
    for server in [&mut dc1, &mut dc2] {
        destroy(server);
        step("restore", || restore(server, server, ""));
        server.start();
        wait("the old token reads the old data", || server.operator().get("/v1/kv/ready").map(drop));
        wait("the client writes", || application.ok("PUT", "/v1/kv/after", &json!(1)).map(drop));
        wait("also to dc2", || application.ok("PUT", "/v1/kv/after?dc=dc2", &json!(1)).map(drop));
    }

    let replacement = Machine::new("dc1-2").joined(&dc1.invite("-server"));
    wait("a new server votes", || dc1.has_voters(2));
    assert_eq!(backup_secret(&replacement), backup_secret(&follower));
    assert!(!client.read("log").contains("no longer enrolled"));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_refused_restore_changes_nothing_and_a_rehearsal_has_another_ca() {
    let server = Machine::new("old").initialized();
    let mut new = Machine::new("new");
    let before = new.files();
    let is_refused = |reason: &str| {
        let error = restore(&new, &server, "").unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert!(new.files() == before && !new.path("data").exists(), "{reason}");
    };
    save(&server);
    is_refused("still responds");
    fs::write(server.path("secret"), format!("{}=", "A".repeat(43))).unwrap();
    is_refused("the secret is wrong");
    save(&server);
    let bytes = fs::read(server.path("backup")).unwrap();
    fs::write(server.path("backup"), &bytes[..bytes.len() / 2]).unwrap();
    is_refused("damaged");

    save(&server);
    step("rehearse", || restore(&new, &server, "-rehearse"));
    let repeated = step("repeat it", || restore(&new, &server, "-rehearse"));
    assert!(repeated.contains("already restored"), "{repeated}");
    let error = restore(&new, &server, "-force").unwrap_err().to_string();
    assert!(error.contains("already a server"), "a rehearsal must not pass for a restore: {error}");
    new.start();
    wait("the copy has the data", || new.with_token(&server.management_token()).get("/v1/kv/ready").map(drop));
    assert!(!new.stores(&server.signing_key_line()) && !new.stores(&backup_secret(&server)));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn hosts_and_sites_find_a_restored_server_by_its_name_alone() {
    let mut server = Machine::new("server-1").initialized();
    let [client, site] = ["client-1", "site-1"].map(Machine::new);
    point_name_at(&server, [&client, &site]);
    let client = client.joined(&server.invite(&format!("-client -address={NAME}:{}", server.rpc().port())));
    let site = site.federated(&server.invite(&format!("-datacenter=dc2 -address={NAME}:{}", server.wan().port())));
    let application = client.with_token(&server.management_token());
    wait("the site has completed its setup", || {
        ensure!(!site.path("data/setup.json").exists(), "the setup file remains");
        server.operator().reaches("dc2")
    });
    save(&server);
    destroy(&mut server);

    // The site moves too, so that the server cannot call it, as if it were behind NAT.
    let [mut server, mut site] = [server, site].map(renumbered);
    site.start();
    step("restore", || restore(&server, &server, ""));
    server.start();
    point_name_at(&server, [&client, &site]);
    wait("the client writes", || application.ok("PUT", "/v1/kv/after", &json!(1)).map(drop));
    wait("also to dc2", || application.ok("PUT", "/v1/kv/after?dc=dc2", &json!(1)).map(drop));
}

pub(super) fn destroy(server: &mut Machine) {
    server.kill();
    fs::remove_dir_all(server.path("data")).unwrap();
    for file in [AGENT_FILE, CA_FILE] {
        fs::remove_file(server.path(file)).unwrap();
    }
}

fn backup_secret(server: &Machine) -> String {
    let arguments = format!("backup secret -data-dir={}", server.path("data").display());
    step("print the secret", || succeeded(tribune(&arguments).output()?))
}

pub(crate) fn save(server: &Machine) {
    step("save a backup", || server.run(&format!("backup save {}", server.path("backup").display())));
    fs::write(server.path("secret"), backup_secret(server)).unwrap();
}

pub(crate) fn restore(host: &Machine, saved: &Machine, flags: &str) -> Result<String> {
    let mut command = host.host_command(&format!("init {flags}"));
    command.arg(format!("-restore={}", saved.path("backup").display()));
    command.arg(format!("-secret-file={}", saved.path("secret").display()));
    succeeded(command.output()?)
}
