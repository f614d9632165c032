//! The demo's scripted tour on a laptop: with the limits of macOS, and with agents that a busy machine pauses.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};
use tribune_integration::Program;

/// Length of a pause: longer than an election timeout, and than the default timeout of a client's request.
const PAUSE: Duration = Duration::from_secs(6);

/// Parts of the headings that start the steps of the tour.
const STEPS: [&str; 5] = ["Queries", "web-1 at", "All instances of", "The link between", "Killed"];

/// Leaves only 127.0.0.1 on the loopback interface, and runs its arguments with 256 open files and no capabilities.
const LIKE_MACOS: &str = "ip link set lo up
    ip address del 127.0.0.1/8 dev lo
    ip address add 127.0.0.1/32 dev lo
    ulimit -n 256
    exec setpriv --bounding-set=-all --inh-caps=-all \"$@\"";

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn tour_needs_one_loopback_address_and_no_privileges() {
    let dir = tempfile::tempdir().unwrap();
    // No Unix socket fits below a path of this length.
    let long_path = dir.path().join("t".repeat(108));
    std::fs::create_dir(&long_path).unwrap();
    let output = Command::new("unshare")
        .args(["--net", "sh", "-ec", LIKE_MACOS, "sh"])
        .arg(Program::Tribune.path().unwrap())
        .args(["demo", "-script", "-servers=5"])
        .env("TMPDIR", long_path)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    assert!(text.contains("Tour completed in"), "{text}");
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn tour_survives_a_pause_of_all_agents_in_every_step() {
    let mut command = Command::new(Program::Tribune.path().unwrap());
    let mut demo = command.args(["demo", "-script"]).stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let mut pauses = 0;
    // The demo's own timeouts end this loop.
    for line in BufReader::new(demo.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        println!("{line}");
        if STEPS.iter().any(|step| line.starts_with(step)) {
            pause_children(demo.id());
            pauses += 1;
        }
    }
    assert!(demo.wait().unwrap().success());
    assert_eq!(pauses, 8);
}

/// Freezes the children of a process for [`PAUSE`].
fn pause_children(parent: u32) {
    let mut system = System::new().unwrap();
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, ProcessRefreshKind::nothing().without_tasks());
    let mut children = Vec::new();
    for (id, process) in system.processes() {
        if process.parent() == Some(sysinfo::Pid::from_u32(parent)) {
            children.push(Pid::from_raw(id.as_u32().cast_signed()));
        }
    }

    // A signal fails only for the leader that the demo has just killed.
    for child in &children {
        let _ = kill(*child, Signal::SIGSTOP);
    }
    std::thread::sleep(PAUSE);
    for child in &children {
        let _ = kill(*child, Signal::SIGCONT);
    }
}
