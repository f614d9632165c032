//! The duties of PID 1, for an agent that is the first process of a container.
//!
//! Orphaned processes become children of PID 1, and remain zombies until it reaps them. The agent cannot reap any child
//! that exits, because it would take the exit statuses of its own script checks. So PID 1 only starts the agent as its
//! child, forwards signals, and reaps.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use anyhow::Context as _;
use nix::sys::signal::Signal::{SIGCHLD, SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use nix::sys::signal::kill;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use crate::cli::connection::block_on;
use crate::cli::output::CommandResult;
use crate::signals::HandledSignals;

/// Runs this command line again as a child process, and exits as it does.
pub(super) fn supervise_agent() -> CommandResult {
    block_on(async {
        let mut signals = HandledSignals::listen(&[SIGCHLD, SIGINT, SIGTERM, SIGHUP, SIGUSR1])?;
        let mut arguments = std::env::args_os();
        let name = arguments.next().unwrap_or_default();
        // The path of the binary is unknown if /proc is not mounted.
        let mut command = Command::new(std::env::current_exe().unwrap_or_else(|_| name.clone().into()));
        // In the process group of a terminal, the agent would receive Ctrl-C twice and skip its graceful shutdown.
        let child = command.arg0(name).args(arguments).process_group(0).spawn();
        let agent = Pid::from_raw(child.context("failed to start the agent as a child of PID 1")?.id().cast_signed());
        loop {
            match signals.next().await {
                SIGCHLD => {
                    if let Some(code) = reap_children(agent) {
                        return Ok(code);
                    }
                }
                // Fails only if the agent has exited, which the next SIGCHLD reports.
                signal => drop(kill(agent, signal)),
            }
        }
    })
}

/// Reaps all children that have exited. Returns the exit code of `agent` if it is among them.
fn reap_children(agent: Pid) -> Option<ExitCode> {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)).ok()? {
            WaitStatus::Exited(pid, code) if pid == agent => return Some(ExitCode::from(code as u8)),
            WaitStatus::Signaled(pid, signal, _) if pid == agent => return Some(ExitCode::from(128 + signal as u8)),
            WaitStatus::StillAlive => return None,
            _ => {}
        }
    }
}
