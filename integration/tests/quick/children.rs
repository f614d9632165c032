//! No program that `lock` or an agent runs outlives it, and a lock survives a hangup under `nohup`.

use std::fs;

use nix::sys::signal::Signal;
use serde_json::json;
use tribune_integration::{NodeSettings, Program, TestNode, eventually, skip};

use crate::LIMIT;
use crate::fixtures::children::{RunningCommand, has_exited, read_pid, script};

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
