//! A child process that does not outlive this one, together with the processes that it starts.
//!
//! A process cannot clean up after SIGKILL or a crash, so each child has a guardian: a shell that blocks on a pipe to
//! this process, and stops the child when the kernel closes that pipe. The parent-death signal is no substitute,
//! because it reaches only the child itself. On a host without `/bin/sh`, children run without a guardian.

use std::io::{self, PipeWriter, Write as _};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::{sleep, timeout};

use crate::child_environment::withhold_secrets;

/// Grace period between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);

/// Interval between checks for remaining processes in the group.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reads the target of `kill`, waits for the end of its input, and stops the target within `$1` tenths of a second.
const GUARDIAN_SCRIPT: &str = r#"read -r target || exit; read -r _; kill -TERM "$target" || exit; left=$1
while [ $left -gt 0 ]; do sleep 0.1; kill -0 "$target" || exit; left=$((left - 1)); done; kill -KILL "$target""#;

/// A running child process. Dropping it kills the child and its process group.
#[derive(Debug)]
pub struct OwnedChild {
    child: Child,
    /// The recipient of signals: the child's PID, negated if it leads a group. `None` once it has been released.
    target: Option<Pid>,
    _guardian: Option<ChildGuardian>,
}

/// A guardian process. Dropping it kills the process before it closes the pipe, so the guardian does not act.
#[derive(Debug)]
struct ChildGuardian {
    _process: Child,
    pipe: PipeWriter,
}

impl OwnedChild {
    /// Starts a command in its own process group.
    pub fn spawn(mut command: Command) -> io::Result<Self> {
        command.process_group(0);
        Self::spawn_guarded(command, |id| -id)
    }

    /// Starts a command in the process group of this process, as it must be to read from the terminal. Only the child
    /// itself can then be stopped.
    pub fn spawn_in_foreground(command: Command) -> io::Result<Self> {
        Self::spawn_guarded(command, |id| id)
    }

    fn spawn_guarded(mut command: Command, target_of: fn(i32) -> i32) -> io::Result<Self> {
        let mut guardian = ChildGuardian::start().ok();
        withhold_secrets(command.as_std_mut());
        let child = command.spawn()?;
        let target = child.id().map(|id| Pid::from_raw(target_of(id.cast_signed())));
        if let (Some(guardian), Some(target)) = (&mut guardian, target) {
            // Fails only if the guardian has been killed, in which case the child runs without one.
            let _ = guardian.pipe.write_all(format!("{target}\n").as_bytes());
        }
        Ok(Self { child, target, _guardian: guardian })
    }

    /// Returns the child's PID, unless it is known to have exited.
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Takes the child's standard input, if it is piped.
    pub fn take_stdin(&mut self) -> Option<ChildStdin> {
        self.child.stdin.take()
    }

    /// Waits for the child itself to exit. Cancel-safe.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await;
        // The PID can now be reused, unless it is the ID of a group that still has members.
        self.target = self.target.filter(|target| target.as_raw() < 0);
        status
    }

    /// Leaves alone whatever a child that has exited started in the background, such as a service that it restarted.
    pub fn release(mut self) {
        self.target = None;
    }

    /// Sends SIGTERM to the child and its group, and SIGKILL after the grace period. Returns whether SIGTERM sufficed.
    pub async fn stop(mut self) -> bool {
        self.send_signal(Some(Signal::SIGTERM));
        let gone = async {
            // The exit status is of no use here.
            let _ = self.wait().await;
            while self.send_signal(None) {
                sleep(POLL_INTERVAL).await;
            }
        };

        let is_graceful = timeout(GRACE, gone).await.is_ok();
        if !is_graceful {
            self.send_signal(Some(Signal::SIGKILL));
            let _ = self.wait().await;
        }
        self.release();
        is_graceful
    }

    /// Returns whether any process was left to receive the signal.
    fn send_signal(&self, signal: Option<Signal>) -> bool {
        self.target.is_some_and(|target| kill(target, signal).is_ok())
    }
}

impl Drop for OwnedChild {
    fn drop(&mut self) {
        self.send_signal(Some(Signal::SIGKILL));
    }
}

impl ChildGuardian {
    /// Starts a guardian in its own process group, so that it survives a signal to the group of this process.
    fn start() -> io::Result<Self> {
        let (input, pipe) = io::pipe()?;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", GUARDIAN_SCRIPT, "child-guardian", &(GRACE.as_millis() / 100).to_string()]);
        command.stdin(input).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).kill_on_drop(true);
        withhold_secrets(command.as_std_mut());
        Ok(Self { _process: command.spawn()?, pipe })
    }
}
