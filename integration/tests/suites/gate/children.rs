//! No program that `lock` or `watch` runs outlives it, whatever the signal.

use nix::sys::signal::Signal;
use tribune_integration::{Program, TestNode, eventually, skip};

use crate::LIMIT;
use crate::fixtures::children::{RunningCommand, has_exited, read_pid, script};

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
