//! The child process of `tribune lock`. It runs in its own process group, so that its descendants stop with it.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::Command;
use tribune_agent::shell;

/// Grace period between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);

/// Interval between checks for remaining processes in the group.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running child process.
#[derive(Debug)]
pub(super) struct ChildProcess {
    child: tokio::process::Child,
    id: i32,
    leads_group: bool,
}

impl ChildProcess {
    /// Starts the command line in `words`.
    pub(super) fn start(words: &[String], with_shell: bool, pass_stdin: bool) -> io::Result<Self> {
        let words = shell::words(words, with_shell);
        let input = if pass_stdin { Stdio::inherit() } else { Stdio::null() };
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).env("CONSUL_LOCK_HELD", "true").stdin(input).kill_on_drop(true);
        if !pass_stdin {
            // A child that reads the terminal must stay in the foreground process group, so only detach the others.
            command.process_group(0);
        }
        let child = command.spawn()?;
        let id = child.id().and_then(|id| i32::try_from(id).ok()).unwrap_or_default();
        Ok(Self { child, id, leads_group: !pass_stdin })
    }

    pub(super) fn id(&self) -> i32 {
        self.id
    }

    /// Waits for the child to exit and returns whether it succeeded.
    pub(super) async fn wait_for_success(&mut self) -> bool {
        self.child.wait().await.is_ok_and(|status| status.success())
    }

    /// Sends SIGTERM to the child and its descendants. Returns whether they exited within the grace period.
    pub(super) async fn terminate(&mut self) -> bool {
        self.send_signal(Signal::SIGTERM);
        let gone = async {
            // `wait` only reports the child itself, so poll for the rest of the group.
            let _ = self.child.wait().await;
            while self.leads_group && killpg(Pid::from_raw(self.id), None).is_ok() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(GRACE, gone).await.is_ok()
    }

    /// Sends SIGKILL and waits until it has exited.
    pub(super) async fn kill(&mut self) {
        self.send_signal(Signal::SIGKILL);
        // SIGKILL cannot be ignored, and the exit status is of no use here.
        let _ = self.child.wait().await;
    }

    fn send_signal(&self, signal: Signal) {
        // A PID is not reused while its process is unreaped or its process group has members.
        if self.id <= 0 || (!self.leads_group && self.child.id().is_none()) {
            return;
        }
        let to = Pid::from_raw(self.id);
        let _ = if self.leads_group { killpg(to, signal) } else { nix::sys::signal::kill(to, signal) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Timeout for starting and reaping processes on a busy machine.
    const PATIENCE: Duration = Duration::from_secs(60);

    fn start(words: &[&str]) -> io::Result<ChildProcess> {
        let words: Vec<String> = words.iter().map(|&word| word.to_owned()).collect();
        ChildProcess::start(&words, false, false)
    }

    #[tokio::test]
    async fn the_program_knows_that_the_lock_is_held() {
        let mut good = start(&["sh", "-c", "test $CONSUL_LOCK_HELD = true"]).unwrap();
        assert!(good.wait_for_success().await);
        assert!(!start(&["false"]).unwrap().wait_for_success().await);
        assert!(start(&["/no/such/program"]).is_err());
    }

    #[tokio::test]
    async fn all_that_the_program_started_ends_with_it() {
        // What it started takes no notice of being asked, and the program itself ends at once.
        let folder = tempfile::tempdir().unwrap();
        let ready = folder.path().join("ready");
        let stubborn = format!("trap : TERM; touch {}; while :; do sleep 0.1; done", ready.display());
        let mut child = start(&["sh", "-c", &format!("sh -c '{stubborn}' & wait")]).unwrap();
        let group = Pid::from_raw(child.id());
        let started = async {
            while !ready.exists() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(PATIENCE, started).await.unwrap();
        assert!(!child.terminate().await, "it still runs");
        child.kill().await;
        let gone = async {
            while killpg(group, None).is_ok() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(PATIENCE, gone).await.unwrap();
    }
}
