//! Backups and snapshots that are larger than any buffer, and than the room on their disk.

use std::fs;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use rand::Rng as _;
use serde_json::json;
use tribune_core::state::SnapshotRecord;
use tribune_core::{Command, Index, KvChange, KvKey, KvPut, KvPutMode, State};
use tribune_integration::Request;
use tribune_integration::agent::contains;
use tribune_integration::machine::{Machine, succeeded, tribune};
use tribune_integration::step::{step, wait};
use tribune_snapshot::{ArchiveMeta, inspect_archive, write_archive};

use super::backups::{destroy, restore, save};
use crate::LIMIT;

const VALUE_BYTES: usize = 500_000;

/// The most memory that a process may take for an archive that it only passes on.
const EXTRA_MIB_MAX: usize = 95;

/// Stores values that do not compress.
fn fill(server: &Machine, megabytes: usize) {
    for number in 0..megabytes * 1_000_000 / VALUE_BYTES {
        let mut value = vec![0; VALUE_BYTES];
        rand::rng().fill_bytes(&mut value);
        let request = Request::new("PUT", &format!("/v1/kv/large/{number}")).body(value);
        let request = request.header("X-Consul-Token", &server.management_token());
        wait("store a value", || contains(&request.send_within(server.http(), LIMIT)?.text(), &["true"]));
    }
}

/// Runs a command at `entry`, and checks that neither it nor the `agents` hold the archive in memory.
fn run_streaming(entry: &Machine, token: &str, arguments: &str, agents: &[&Machine]) {
    let reset_peak = |agent: &&Machine| {
        fs::write(format!("/proc/{}/clear_refs", agent.pid()), "5").unwrap();
        agent.peak_resident_mib()
    };
    let before: Vec<usize> = agents.iter().map(reset_peak).collect();

    let mut command = tribune(arguments);
    command.env("CONSUL_HTTP_ADDR", entry.http().to_string()).env("CONSUL_HTTP_TOKEN", token);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut peak_kib = 0;
    while child.try_wait().unwrap().is_none() {
        let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
        if let Some(peak) = status.lines().find_map(|line| line.strip_prefix("VmHWM:")) {
            peak_kib = peak.trim_end_matches("kB").trim().parse().unwrap();
        }
        thread::sleep(Duration::from_millis(20));
    }
    step(arguments, || succeeded(child.wait_with_output()?));

    assert!((1..EXTRA_MIB_MAX << 10).contains(&peak_kib), "`{arguments}` took {peak_kib} KiB");
    for (agent, before) in agents.iter().zip(before) {
        let growth = agent.peak_resident_mib().saturating_sub(before);
        assert!(growth < EXTRA_MIB_MAX, "`{arguments}` took {growth} MiB at {}", agent.name);
    }
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_large_state_is_saved_in_little_memory_and_restored_through_every_entry_point() {
    let mut first = Machine::new("dc1-1").initialized();
    let client = Machine::new("dc1-client").joined(&first.invite("-client"));
    let remote = Machine::new("dc2-1").federated(&first.invite("-datacenter=dc2"));
    let token = first.management_token();
    // More than the memory budget of one caller, too.
    fill(&first, 340);
    save(&first);
    let [backup, secret, snapshot] =
        ["backup", "secret", "snapshot"].map(|name| first.path(name).display().to_string());

    run_streaming(&first, &token, &format!("backup save {backup}"), &[&first]);
    run_streaming(&first, &token, &format!("backup verify -secret-file={secret} {backup}"), &[]);
    run_streaming(&remote, &token, &format!("snapshot save -datacenter=dc1 {snapshot}"), &[&first, &remote]);

    let mut follower = Machine::new("dc1-2").joined(&first.invite("-server"));
    wait("the follower votes", || first.has_voters(2));
    for (entry, file, forwarders) in [
        (&client, format!("-secret-file={secret} {backup}"), &[&client][..]),
        (&remote, format!("-datacenter=dc1 {snapshot}"), &[&remote]),
        (&follower, snapshot.clone(), &[]),
    ] {
        wait("write a later key", || first.operator().ok("PUT", "/v1/kv/later", &json!(1)).map(drop));
        run_streaming(entry, &token, &format!("snapshot restore {file}"), forwarders);
        wait("the later key is gone", || first.operator().fails("GET", "/v1/kv/later", 404, ""));
    }

    follower.kill();
    destroy(&mut first);
    step("rebuild the datacenter", || restore(&first, &first, "-force"));
    first.start();
    wait("the last value is back", || first.operator().get("/v1/kv/large/679").map(drop));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_state_of_more_than_a_gibibyte_is_written_and_verified() {
    let mut state = State::default();
    let put =
        KvPut { key: KvKey::new("large").unwrap(), value: vec![0; 1 << 20].into(), flags: 0, mode: KvPutMode::Always };
    state.apply(Index(1), &Command::Kv(KvChange::Put(put).into()));
    let key = state.records().find(|record| matches!(record, SnapshotRecord::Kv(_))).unwrap();

    let mut archive = Vec::new();
    let records = || state.records().chain(std::iter::repeat_n(key.clone(), 1024));
    write_archive(&mut archive, ArchiveMeta::new(1, 1, 0, Vec::new()), 0, records).unwrap();
    let inspection = inspect_archive(archive.as_slice()).unwrap();
    assert!(inspection.meta.size > 1 << 30 && inspection.kinds["Kv"].count == 1025);
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn backups_on_the_data_disk_make_room_and_leave_it_writable() {
    let server = Machine::new("server").with_small_disk().initialized();
    fill(&server, 2);
    let dir = server.path("data/backups");
    let job = |keep: usize| {
        let before = fs::read_dir(&dir).into_iter().flatten().map(|entry| entry.unwrap().path()).max();
        // A name has the time in seconds, so a quick job replaces the last backup.
        wait("the job saves another backup", || {
            step("run the job", || server.run(&format!("backup save -dir={} -keep={keep}", dir.display())));
            let newest = fs::read_dir(&dir)?.map(|entry| entry.unwrap().path()).max();
            anyhow::ensure!(newest > before, "it has the same name");
            Ok(())
        });
    };

    // These would be more than the whole disk.
    for _ in 0..34 {
        job(48);
    }
    let kept = fs::read_dir(&dir).unwrap().count();
    assert!(kept > 2, "{kept}");
    step("a write is accepted", || server.operator().ok("PUT", "/v1/kv/after", &json!(1)));
    let status = step("status", || server.operator().try_run("status")).1;
    assert!(status.contains(&format!("only {kept} of 48 backups")), "{status}");
    assert!(!status.contains("of its quota"), "{status}");

    job(2);
    let status = step("status", || server.operator().try_run("status")).1;
    assert!(!status.contains("backups, because"), "{status}");
}
