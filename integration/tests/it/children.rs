//! No program that `lock`, `watch` or an agent runs outlives it, whatever the signal.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use tribune_integration::{NodeSettings, Program, TestNode, end_program, eventually, skip};

use crate::LIMIT;

/// A command that is ended on drop.
struct RunningCommand(Child);

impl RunningCommand {
    /// Runs `tribune` with these arguments and a shell script. `signals` is the option of `env` that sets the actions
    /// of signals, so that they do not depend on how the tests were started.
    fn start(node: &TestNode, signals: &str, arguments: &str, script: &str) -> Self {
        let mut command = Command::new("env");
        command.arg(signals).arg(Program::under_test().path().unwrap()).args(arguments.split(' ')).arg(script);
        command.env("CONSUL_HTTP_ADDR", node.http().to_string()).env("SHELL", "/bin/sh");
        let mut child = command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        // Writes fail, as they do after the terminal is closed.
        drop(child.stderr.take());
        Self(child)
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id().cast_signed()), signal).unwrap();
    }

    fn succeeds(&mut self) -> bool {
        eventually("the command exits", LIMIT, || Ok(self.0.try_wait()?.is_some())).unwrap();
        self.0.wait().unwrap().success()
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        end_program(&mut self.0);
    }
}

/// Returns a script that starts a process of its own, writes its PID to `file`, and waits for it.
fn script(file: &Path) -> String {
    format!("sleep 300 & echo $! > {}; wait", file.display())
}

fn read_pid(file: &Path) -> u32 {
    let read = || fs::read_to_string(file).ok()?.strip_suffix('\n')?.parse().ok();
    eventually("the script runs", LIMIT, || Ok(read().is_some())).unwrap();
    read().unwrap()
}

/// A zombie counts as gone, because not every init process reaps orphans.
fn has_exited(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).ok().is_none_or(|stat| stat.contains(") Z "))
}

#[test]
#[ignore = "slow; run .ci/run"]
fn children_of_lock_and_watch_exit_with_their_parent() {
    if Program::under_test().is_consul() {
        return skip("its programs survive SIGKILL");
    }
    let node = TestNode::start().unwrap();
    let handled = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM];
    let mut running = Vec::new();
    for signal in handled.into_iter().chain([Signal::SIGUSR1, Signal::SIGKILL]) {
        let commands =
            [format!("lock {signal}"), format!("lock -pass-stdin {signal}-stdin"), "watch -type=nodes".to_owned()];
        for arguments in commands {
            let file = node.dir().join(format!("pid-{}", running.len()));
            let command = RunningCommand::start(&node, "--default-signal", &arguments, &script(&file));
            running.push((command, read_pid(&file), signal, arguments));
        }
    }

    running.iter().for_each(|(command, _, signal, _)| command.signal(*signal));
    for (mut command, pid, signal, arguments) in running {
        assert_eq!(command.succeeds(), handled.contains(&signal), "{arguments}, {signal}");
        eventually(&format!("{signal} ends the program of {arguments}"), LIMIT, || Ok(has_exited(pid))).unwrap();
    }
    for signal in handled {
        let locks = node.get(&format!("/v1/kv/{signal}?recurse")).unwrap().text();
        assert!(!locks.contains("Session"), "the lock is released on {signal}: {locks}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs GNU env")]
fn a_lock_is_neither_suspended_nor_hung_up_under_nohup() {
    if Program::under_test().is_consul() {
        return skip("it can be suspended");
    }
    let node = TestNode::start().unwrap();
    let file = node.dir().join("pid");
    let script = format!("echo $$ > {0}; while [ -e {0} ]; do sleep 0.05; done; touch {0}.done", file.display());
    let mut command = RunningCommand::start(&node, "--ignore-signal=HUP", "lock job", &script);
    read_pid(&file);
    command.signal(Signal::SIGHUP);
    command.signal(Signal::SIGTSTP);
    fs::remove_file(&file).unwrap();
    assert!(command.succeeds() && file.with_extension("done").exists());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn checks_and_watch_handlers_exit_with_the_agent() {
    if Program::under_test().is_consul() {
        return skip("its programs survive SIGKILL");
    }
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let dir = tempfile::tempdir().unwrap();
        let files = ["check", "watch"].map(|name| dir.path().join(name));
        let configuration = json!({
            "enable_local_script_checks": true,
            "check": {"name": "slow", "args": ["sh", "-c", script(&files[0])], "interval": "1s", "timeout": "5m"},
            "watches": [{"type": "nodes", "args": ["sh", "-c", script(&files[1])]}],
        });
        let mut node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
        let pids = files.map(|file| read_pid(&file));
        node.signal(signal).unwrap();
        node.wait_end().unwrap();
        eventually(&format!("{signal} ends the programs"), LIMIT, || Ok(pids.into_iter().all(has_exited))).unwrap();
    }
}
