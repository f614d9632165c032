//! Brings the hosts of [`super`] into their states, and archives them.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tribune_core::federation::AclVersion;
use tribune_core::state::SnapshotRecord;
use tribune_core::takeover::TakeoverState;
use tribune_core::{DatacenterName, Index};
use tribune_integration::agent::{Agent, READ_ALL};
use tribune_integration::machine::{Machine, PENDING_FILE, altered, succeeded, tribune};
use tribune_integration::step::wait;
use tribune_integration::{Backend, end_program};

use super::STATE_FILE;
use crate::fixtures::host_archive::pack;
use crate::fixtures::released_hosts::{
    MIGRATED_TOKEN, PRIMARY_NAME, RECORDS_FILE, SECRET_FILE, SERVER_PORT, WAN_PORT, archive_of, decode, host,
    parse_records, point_at,
};
use crate::formats::{snapshot_often, wait_for_raft_snapshot};
use crate::repository;

const DIRECTORIES: [&str; 2] = ["config", "data"];

/// The address of `restored`. A host stores its interface only for one that is not a loopback address.
const RESTORED_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 11);

/// Writes the archives of all hosts to a new directory. Needs user namespaces and `ip`.
pub(in crate::formats) fn record(fleet: &Path) -> Result<()> {
    fs::create_dir_all(fleet)?;
    let mut primary = host("primary").configured(&snapshot_often()).initialized();
    let operator = primary.operator();
    restore_with(&primary, &operator, None)?;
    record_departed(&primary, fleet)?;
    record_interrupted(&primary, fleet)?;

    let mut clients = [join_client(&primary)?, start_unattended(&primary)?];
    let mut secondary = host("secondary").configured(&snapshot_often());
    point_at(&primary, &secondary)?;
    secondary = secondary.federated(&invite_datacenter(&primary, "dc2"));
    primary.run("federation restrict shop-*")?;
    let token = operator.create_token("replicated", READ_ALL)?;
    wait("the token is replicated", || secondary.agent().accepts(&token));

    primary.run("tls ca rotate")?;
    for client in &mut clients {
        wait_for_file(client, "data/ca-history.json");
        wait_for_file(client, "data/serf/servers.json");
        client.kill();
        pack(client, &DIRECTORIES, &archive_of(fleet, &client.name))?;
    }
    let invited = host("invited");
    point_at(&primary, &invited)?;
    invited.join("-wan", &invite_datacenter(&primary, "dc3"))?;
    pack(&invited, &DIRECTORIES, &archive_of(fleet, "invited"))?;

    let local = secondary.operator();
    wait_for_kinds(&secondary, &local, &["AclOrigin", "AclVersion", "AclSecretsHashed", "Inviter", "Restrictions"]);
    pack_server(&mut secondary, &local, &[], &archive_of(fleet, "secondary"))?;

    succeeded(tribune(&format!("backup secret -new -data-dir={}", primary.path("data").display())).output()?)?;
    fs::write(primary.path(SECRET_FILE), operator.get("/v1/tribune/backup-secret")?.body)?;
    record_restored(&primary, fleet)?;
    wait_for_kinds(&primary, &operator, &["CutLink", "DepartedNode", "Restored"]);
    lose_a_lock_holder(&operator)?;
    pack_server(&mut primary, &operator, &[SECRET_FILE], &archive_of(fleet, "primary"))?;

    record_promoted(secondary, fleet)?;
    record_migrated(fleet)
}

fn invite_client(primary: &Machine) -> String {
    primary.invite(&format!("-client -address={PRIMARY_NAME}:{SERVER_PORT}"))
}

fn invite_datacenter(primary: &Machine, name: &str) -> String {
    primary.invite(&format!("-datacenter={name} -address={PRIMARY_NAME}:{WAN_PORT}"))
}

fn join_client(primary: &Machine) -> Result<Machine> {
    let client = host("client");
    point_at(primary, &client)?;
    let client = client.joined(&invite_client(primary));
    let service = json!({"Name": "web", "Port": 80, "Address": "10.1.0.1"});
    client.with_token(&primary.management_token()).ok("PUT", "/v1/agent/service/register", &service)?;
    Ok(client)
}

fn start_unattended(primary: &Machine) -> Result<Machine> {
    let mut client = host("unattended");
    point_at(primary, &client)?;
    fs::write(client.path("config/invitation.json"), json!({"invitation": invite_client(primary)}).to_string())?;
    client.start();
    client.wait_for_dns();
    Ok(client)
}

fn record_departed(primary: &Machine, fleet: &Path) -> Result<()> {
    let mut server = host("departed").joined(&primary.invite("-server"));
    wait("it votes", || primary.has_voters(2));
    server.run_as_root("leave")?;
    wait("it exits", || server.exit_code().map(drop));
    pack(&server, &DIRECTORIES, &archive_of(fleet, "departed"))
}

fn record_interrupted(primary: &Machine, fleet: &Path) -> Result<()> {
    let client = host("interrupted");
    // No server listens on the host's own address, so the command keeps trying.
    let own = format!("{}:{}", client.address, client.https().port());
    fs::write(client.path("invitation"), altered(&primary.invite("-client"), |code| code.addresses = vec![own]))?;
    let mut join =
        client.host_command(&format!("join -invite-file={}", client.path("invitation").display())).spawn()?;
    wait_for_file(&client, PENDING_FILE);
    end_program(&mut join);
    pack(&client, &DIRECTORIES, &archive_of(fleet, "interrupted"))
}

fn record_restored(primary: &Machine, fleet: &Path) -> Result<()> {
    let [backup, secret] = ["backup", "secret"].map(|name| primary.path(name));
    primary.run(&format!("backup save {}", backup.display()))?;
    fs::write(
        &secret,
        succeeded(tribune(&format!("backup secret -data-dir={}", primary.path("data").display())).output()?)?,
    )?;

    let server = host("restored").at_address(RESTORED_ADDRESS);
    let init = server.host_command(&format!("init -restore={} -secret-file={}", backup.display(), secret.display()));
    let script = format!(r#"ip address add {RESTORED_ADDRESS}/24 dev lo && ip link set lo up && exec "$@""#);
    let mut isolated = Command::new("unshare");
    isolated
        .args(["--map-root-user", "--net", "sh", "-c", &script, "sh"])
        .arg(init.get_program())
        .args(init.get_args());
    succeeded(isolated.output()?)?;
    pack(&server, &DIRECTORIES, &archive_of(fleet, "restored"))
}

/// Leaves a lock delay, for a minute.
fn lose_a_lock_holder(operator: &Agent) -> Result<()> {
    let session = operator.ok("PUT", "/v1/session/create", &json!({"LockDelay": "60s"}))?.json()?;
    let session = session["ID"].as_str().context("no session ID")?;
    wait("the lock delay of the restore ends", || {
        let acquired = operator.ok("PUT", &format!("/v1/kv/delayed?acquire={session}"), &json!(1))?;
        ensure!(acquired.text() == "true", "the lock was refused");
        Ok(())
    });
    operator.ok("PUT", &format!("/v1/session/destroy/{session}"), &Value::Null).map(drop)
}

fn record_promoted(mut server: Machine, fleet: &Path) -> Result<()> {
    server.start();
    server.wait_for_management();
    let operator = server.operator();
    // It ends with a warning, because the former primary cannot be told.
    operator.try_run("federation primary -force dc2")?;
    wait_for_kinds(&server, &operator, &["Promotion"]);

    // Replication leaves this record only for the moment between two of its writes.
    let version = AclVersion { generation: 0, primary: DatacenterName::new("dc1")?, index: Index(1000) };
    restore_with(&server, &operator, Some(SnapshotRecord::AclPartialVersion(Box::new(version))))?;
    pack_server(&mut server, &operator, &[], &archive_of(fleet, "promoted"))
}

fn record_migrated(fleet: &Path) -> Result<()> {
    let consul = repository().join("crates/cluster/tribune-snapshot/testdata/consul-1.16.4");
    let mut server = host("migrated").configured(&snapshot_often());
    succeeded(Command::new("cp").arg("-R").arg(consul.join("client")).arg(server.path("data")).output()?)?;
    // Their targets do not exist.
    fs::remove_dir_all(server.path("data/checks"))?;
    server.start();
    let operator = server.with_token(MIGRATED_TOKEN);
    let import = format!("snapshot restore {}", consul.join("full.snap").display());
    wait("import Consul's snapshot", || operator.run(&import).map(drop));

    // A real switch would need a running Consul.
    restore_with(&server, &operator, Some(SnapshotRecord::Takeover(TakeoverState::default().finished())))?;
    server.stop();
    let stand_in = Backend::start("consul", server.address)?;
    let takeover = json!({
        "http": format!("http://{}", stand_in.address()), "dns": stand_in.address(), "data_dir": server.path("data"),
    });
    server = server.configured(&json!({"takeover": takeover}));
    server.start();
    wait_for_file(&server, "data/tribune/takeover.json");
    wait("it serves", || operator.ok("PUT", "/v1/kv/ready", &json!(1)).map(drop));
    pack_server(&mut server, &operator, &[], &archive_of(fleet, "migrated"))
}

/// Restores a server's own snapshot, with one more record. The server then writes that to its own files.
fn restore_with(server: &Machine, operator: &Agent, added: Option<SnapshotRecord>) -> Result<()> {
    let mut contents = tribune_snapshot::read_archive(operator.get("/v1/snapshot")?.body.as_slice())?;
    contents.records.extend(added);
    let file = server.path("edited.snap");
    let records = contents.records;
    tribune_snapshot::write_archive(&mut fs::File::create(&file)?, contents.meta, 0, || records.iter().cloned())?;
    operator.run(&format!("snapshot restore {}", file.display())).map(drop)
}

/// Kills a server once its Raft snapshot has every write, and archives it with its records and the files `others`.
fn pack_server(server: &mut Machine, operator: &Agent, others: &[&str], file: &Path) -> Result<()> {
    wait_for_raft_snapshot(operator)?;
    save_records(server, operator)?;
    server.kill();
    pack(server, &[DIRECTORIES.as_slice(), &[STATE_FILE, RECORDS_FILE], others].concat(), file)
}

fn save_records(server: &Machine, operator: &Agent) -> Result<Vec<Value>> {
    fs::write(server.path(STATE_FILE), operator.get("/v1/snapshot")?.body)?;
    let records = decode(&server.path(STATE_FILE))?;
    fs::write(server.path(RECORDS_FILE), &records)?;
    parse_records(&records)
}

fn wait_for_kinds(server: &Machine, operator: &Agent, kinds: &[&str]) {
    wait("the state has the records", || {
        let records = save_records(server, operator)?;
        for kind in kinds {
            ensure!(records.iter().any(|record| record["Type"] == *kind), "{} lacks {kind}", server.name);
        }
        Ok(())
    });
}

fn wait_for_file(host: &Machine, name: &str) {
    wait(name, || Ok(fs::metadata(host.path(name)).map(drop)?));
}
