//! Runs `tribune demo` and checks that it leaves no processes or files behind, however it exits.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

/// Timeout on a busy machine for operations that take seconds.
const TEST_TIMEOUT: Duration = Duration::from_secs(300);

/// A demo whose files are in the test's directory.
struct Demo {
    child: Child,
    dir: tempfile::TempDir,
}

impl Demo {
    fn start(arguments: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let child = Command::new(env!("CARGO_BIN_EXE_tribune"))
            .arg("demo")
            .args(arguments)
            .env("TMPDIR", dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        Self { child, dir }
    }

    /// Waits for an output line that contains `text`. The remaining output is discarded.
    fn wait_for_output(&mut self, text: &'static str) {
        let mut lines = BufReader::new(self.child.stdout.take().unwrap()).lines();
        let (found, output) = mpsc::channel();
        std::thread::spawn(move || {
            // The receiver is gone if the test has already failed.
            let _ = found.send(lines.any(|line| line.unwrap().contains(text)));
            lines.for_each(drop);
        });
        match output.recv_timeout(TEST_TIMEOUT) {
            Ok(output) => assert!(output, "it ended before it showed {text:?}"),
            Err(_) => panic!("it did not show {text:?} within {TEST_TIMEOUT:?}"),
        }
    }

    /// Returns all output until the demo exits on its own.
    fn read_all_output(&mut self) -> String {
        let mut output = self.child.stdout.take().unwrap();
        let (ended, was_shown) = mpsc::channel();
        std::thread::spawn(move || {
            // The receiver is gone if the test has already failed.
            let _ = ended.send(std::io::read_to_string(&mut output).unwrap());
        });
        was_shown.recv_timeout(TEST_TIMEOUT).unwrap()
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().try_into().unwrap()), signal).unwrap();
    }

    fn wait_for_exit(&mut self) -> ExitStatus {
        let mut status = None;
        until("it ends", || {
            status = self.child.try_wait().unwrap();
            status.is_some()
        });
        status.unwrap()
    }

    fn agents(&self) -> usize {
        processes_matching(self.dir.path())
    }

    fn files(&self) -> usize {
        self.dir.path().read_dir().unwrap().count()
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the number of processes with this path in their command line.
fn processes_matching(path: &Path) -> usize {
    let text = path.to_str().unwrap();
    let mut system = System::new().unwrap();
    let details = ProcessRefreshKind::nothing().without_tasks().with_cmd(UpdateKind::Always);
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, details);
    let lines = system.processes().values().map(sysinfo::Process::cmd);
    lines.filter(|line| line.iter().any(|word| word.to_string_lossy().contains(text))).count()
}

fn until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TEST_TIMEOUT, "{description}: not after {TEST_TIMEOUT:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn sigterm_stops_the_demo_and_cleans_up() {
    let mut demo = Demo::start(&["-servers=1"]);
    demo.wait_for_output("dc2-1 is the leader");
    assert_eq!((demo.agents(), demo.files()), (2, 1));
    demo.signal(Signal::SIGTERM);
    assert!(demo.wait_for_exit().success());
    assert_eq!((demo.agents(), demo.files()), (0, 0));
}

/// The whole tour: an instance, a failover, the link, the leader.
#[test]
#[ignore = "slow; run .ci/run"]
fn scripted_tour_completes() {
    let mut demo = Demo::start(&["-script"]);
    let output = demo.read_all_output();
    assert!(demo.wait_for_exit().success(), "{output}");
    assert_eq!((demo.agents(), demo.files()), (0, 0));
    assert!(output.contains("Tour completed in"), "{output}");
    assert!(output.contains("web.service.consul failed over to dc2"), "{output}");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_key_kills_the_quorum_and_discovery_continues() {
    let mut demo = Demo::start(&[]);
    demo.child.stdin.take().unwrap().write_all(b"kq").unwrap();
    let output = demo.read_all_output();
    for text in ["their instances are gone", "registered search without a leader", "has a leader again"] {
        assert!(output.contains(text), "{output}");
    }
    assert!(demo.wait_for_exit().success(), "{output}");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn the_first_screen_fits_80_by_24() {
    let mut demo = Demo::start(&[]);
    demo.child.stdin.take().unwrap().write_all(b"hq").unwrap();
    let output = demo.read_all_output();
    let (screen, help) = output.split_once("  q  quit\n").unwrap();
    // The last key and the cursor take one more line each.
    assert!(screen.lines().count() + 2 <= 24, "{screen}");
    assert!(screen.lines().all(|line| line.chars().count() <= 80), "{screen}");
    assert!(screen.contains("/ui/") && screen.contains("web.service.consul SRV"), "{screen}");
    assert!(help.contains("federation -http-addr") && help.contains("billing-2"), "{help}");
}

/// The demo's files are left behind, but no agent keeps running.
#[test]
fn agents_do_not_outlive_the_demo() {
    let mut demo = Demo::start(&["-servers=1"]);
    demo.wait_for_output("dc2-1 is the leader");
    assert_eq!(demo.agents(), 2);
    demo.signal(Signal::SIGKILL);
    demo.wait_for_exit();
    until("all agents end", || demo.agents() == 0);
}
