//! Datacenters that lose all their servers, and are rebuilt from one backup and its secret.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::{AGENT_FILE, CA_FILE, Machine, succeeded, tribune};
use tribune_integration::step::{hold, step, wait};
use tribune_integration::{NodeSettings, TestNode, eventually};

use crate::federation::server_names::{NAME, point_name_at, renumbered};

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
fn no_lock_is_granted_during_the_lock_delay_after_a_rebuild() {
    let mut server = Machine::new("server").initialized();
    save(&server);
    destroy(&mut server);
    step("restore", || restore(&server, &server, ""));
    server.start();

    let operator = server.operator();
    let mut session = String::new();
    wait("a session is created", || {
        let created = operator.ok("PUT", "/v1/session/create", &json!({"Checks": []}))?.json()?;
        session = created["ID"].as_str().unwrap().to_owned();
        Ok(())
    });
    let acquire = || Ok(operator.ok("PUT", &format!("/v1/kv/lock?acquire={session}"), &json!(1))?.text() == "true");
    assert!(!acquire().unwrap(), "a holder from after the backup may still run");
    eventually("the lock is granted", crate::LIMIT, acquire).unwrap();
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_new_secret_applies_to_every_server_and_is_in_no_snapshot() {
    let mut first = Machine::new("first").initialized();
    let token = first.management_token();
    let [mut second, mut absent] = ["second", "absent"].map(|name| Machine::new(name).joined(&first.invite("-server")));
    wait("all servers vote", || first.has_voters(3));
    let old_snapshot = first.path("old.snap");
    step("save a snapshot", || first.run(&format!("snapshot save {}", old_snapshot.display())));
    let old = backup_secret(&first);
    absent.kill();

    let replace = |server: &Machine| {
        let output = tribune(&format!("backup secret -new -data-dir={}", server.path("data").display())).output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(fs::write(first.path("secret"), output.stdout)?)
    };
    wait("replace the secret", || replace(&second));
    let new = first.read("secret").trim().to_owned();
    assert_ne!(new, old);
    absent.start();
    let verify = |server: &Machine| {
        let backup = server.path("backup");
        wait("save a backup", || server.with_token(&token).run(&format!("backup save {}", backup.display())).map(drop));
        let arguments = format!("backup verify -secret-file={} {}", first.path("secret").display(), backup.display());
        step("the new secret opens it", || succeeded(tribune(&arguments).output()?));
    };
    [&first, &second, &absent].into_iter().for_each(verify);

    let inspected = step("inspect a snapshot", || {
        first.run(&format!("snapshot save {}", first.path("new.snap").display()))?;
        first.run(&format!("snapshot inspect {}", first.path("new.snap").display()))
    });
    assert!(!inspected.contains("BackupSecret"), "{inspected}");
    step("restore the old snapshot", || first.run(&format!("snapshot restore {}", old_snapshot.display())));
    verify(&second);

    // Without a quorum nothing is replaced, and a stopped server still has the secret of its backups.
    second.kill();
    absent.kill();
    assert!(replace(&first).is_err());
    first.kill();
    assert_eq!(backup_secret(&absent), new);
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

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn hosts_and_sites_use_only_the_rebuild_when_a_lost_server_returns() {
    let mut lost = Machine::new("dc1-1").initialized();
    let client = Machine::new("dc1-client").joined(&lost.invite("-client"));
    let mut late = Machine::new("dc1-late").joined(&lost.invite("-client"));
    let dc2 = Machine::new("dc2-1").federated(&lost.invite("-datacenter=dc2"));
    let token = lost.management_token();
    let writers = [(client.with_token(&token), "/v1/kv/local"), (dc2.with_token(&token), "/v1/kv/remote?dc=dc1")];
    let write = || writers.iter().try_for_each(|(agent, target)| agent.ok("PUT", target, &json!(1)).map(drop));
    wait("both write", write);
    save(&lost);
    lost.kill();
    late.kill();

    let mut rebuilt = Machine::new("dc1-2").with_ports_of(&lost);
    step("restore", || restore(&rebuilt, &lost, ""));
    rebuilt.start();
    wait("point the client at it", || client.run_as_root(&format!("join {}", rebuilt.gossip())).map(drop));
    wait("both write to the rebuild", write);

    lost.start();
    let address = lost.wan().to_string();
    wait("the other site names the server", || dc2.with_token(&token).reports(&["was rebuilt", &address]));
    wait("so does the rebuilt one", || rebuilt.with_token(&token).reports(&["was rebuilt", &address]));
    late.start();
    late.wait_for_dns();
    wait("status names a host that has gone back", || {
        contains(&rebuilt.with_token(&token).try_run("status")?.1, &["dc1-late"])
    });
    wait("its remedy works", || late.run_as_root(&format!("join {}", rebuilt.gossip())).map(drop));
    wait("it uses the rebuild", || late.agent().resolves("dc1-2.node", &[&rebuilt.address.to_string()]));
    // Without a working alternative, the lost server is most tempting.
    rebuilt.kill();
    hold("no write is acknowledged", 25, || {
        for (agent, target) in &writers {
            ensure!(agent.ok("PUT", target, &json!(2)).is_err(), "{target} was written");
        }
        Ok(())
    });
    rebuilt.start();
    wait("both write to the rebuild again", write);

    // A backup of the lost servers makes their data the latest rebuild too.
    rebuilt.kill();
    step("write newer data", || lost.operator().ok("PUT", "/v1/kv/newer", &json!(1)));
    save(&lost);
    lost.kill();
    let mut final_server = Machine::new("dc1-3").with_ports_of(&lost).at_address(lost.address);
    step("restore", || restore(&final_server, &lost, ""));
    final_server.start();
    wait("point the client at it", || client.run_as_root(&format!("join {}", final_server.gossip())).map(drop));
    wait("both write", write);
    step("the newer data is there", || dc2.with_token(&token).get("/v1/kv/newer?dc=dc1"));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_relayed_site_follows_a_quorum_recovery_and_a_host_does_not_go_back() {
    let mut primary = Machine::new("dc1-1").initialized();
    let token = primary.management_token();
    let invite = |name: &str| primary.invite(&format!("-datacenter={name}"));
    let _relay = Machine::new("dc2-1").federated(&invite("dc2"));
    let spoke = json!({"federation": {"via": ["dc1", "dc2"]}});
    let mut survivor = Machine::new("dc3-1").configured(&spoke).federated(&invite("dc3"));
    let observer = Machine::new("dc4-1").federated(&invite("dc4"));
    let join = |name: &str, role: &str| {
        let mut invitation = String::new();
        wait("invite", || survivor.with_token(&token).run(&format!("invite {role}")).map(|text| invitation = text));
        Machine::new(name).joined(invitation.split(' ').next().unwrap())
    };
    let mut lost = ["dc3-2", "dc3-3"].map(|name| join(name, "-server"));
    let mut client = join("dc3-client", "-client");
    let remote_write = || observer.with_token(&token).ok("PUT", "/v1/kv/remote?dc=dc3", &json!(1)).map(drop);
    wait("all servers vote", || {
        let peers = survivor.with_token(&token).run("operator raft list-peers")?;
        ensure!(peers.matches("true").count() == 3, "{peers}");
        remote_write()
    });

    for server in lost.iter_mut().chain([&mut primary, &mut survivor]) {
        server.kill();
    }
    let own = format!("{}={}", survivor.read("data/node-id").trim(), survivor.rpc());
    let recover = format!("operator raft recover -data-dir={} -server={own}", survivor.path("data").display());
    step("recover", || succeeded(tribune(&recover).output()?));
    survivor.start();
    wait("the relayed site writes without the primary", remote_write);
    wait("the host has followed", || contains(&client.read("data/server-addresses.json"), &[r#""recoveries":1"#]));

    survivor.kill();
    client.kill();
    lost.iter_mut().chain([&mut client]).for_each(Machine::start);
    wait("the lost servers have a leader", || lost[0].with_token(&token).get("/v1/kv/ready").map(drop));
    hold("the host does not use them", 10, || {
        ensure!(client.with_token(&token).ok("PUT", "/v1/kv/local", &json!(1)).is_err(), "a write was acknowledged");
        Ok(())
    });

    // "Going back to the lost servers" in the manual.
    let file = lost[0].path("latest.snap").display().to_string();
    step("save their data", || lost[0].run_as_root(&format!("snapshot save {file}")));
    step("restore it", || lost[0].run_as_root(&format!("snapshot restore {file}")));
    wait("the relayed site writes to them", remote_write);
    wait("point the host at them", || client.run_as_root(&format!("join {}", lost[0].gossip())).map(drop));
    wait("it writes to them", || client.with_token(&token).ok("PUT", "/v1/kv/local", &json!(1)).map(drop));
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
    let output = tribune(&arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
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

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_server_without_the_built_in_ca_saves_snapshots_and_reports_a_denied_job() {
    let node = TestNode::start_with(NodeSettings::with_access_control()).unwrap();
    let server = Agent::at("server", node.http(), node.dns(), None);
    let dir = node.dir().join("backups");
    let job = format!("backup save -data-dir={} -dir={}", node.data_dir().display(), dir.display());
    let denied = step("run the job without access", || server.with_secret("wrong").try_run(&job));
    step("it names the remedy", || contains(&denied.1, &["operator_socket.token"]));
    step("status reports it", || contains(&server.try_run("status")?.1, &["last attempt to save a backup"]));

    step("run the job", || server.run(&job));
    assert!(!step("status", || server.run("status")).contains("last attempt"));
    let file = fs::read_dir(&dir).unwrap().next().unwrap().unwrap().path();
    step("the file can be restored", || server.run(&format!("snapshot restore {}", file.display())));
}
