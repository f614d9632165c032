//! Runs an agent as a child process of this binary, with its own configuration and log file.
//!
//! Agents run in separate process groups, so that Ctrl-C reaches only the demo, which then stops them gracefully. If
//! the demo is killed, they end too.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// Timeout for an agent's graceful shutdown.
const STOP_WAIT: Duration = Duration::from_secs(5);

/// An agent process, running or stopped.
#[derive(Debug)]
pub(super) struct AgentProcess {
    pub(super) name: String,
    configuration: PathBuf,
    log: PathBuf,
    child: Option<Child>,
}

impl AgentProcess {
    /// Writes the agent's configuration without starting it.
    pub(super) fn new(name: &str, dir: &Path, configuration: &Value) -> io::Result<Self> {
        let file = dir.join("agent.json");
        std::fs::write(&file, format!("{configuration:#}\n"))?;
        Ok(Self { name: name.to_owned(), configuration: file, log: dir.join("agent.log"), child: None })
    }

    /// Starts the agent and appends its output to its log file.
    pub(super) fn start(&mut self) -> io::Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(std::env::current_exe()?);
        for variable in tribune_agent::config::ConfigEnvironment::VARIABLES {
            command.env_remove(variable);
        }

        let child = command
            .arg("demo")
            .arg(format!("--agent={}", self.configuration.display()))
            .arg(format!("--parent={}", std::process::id()))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        self.child = Some(child);
        Ok(())
    }

    pub(super) fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the exit status if the agent has exited.
    pub(super) fn try_exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok().flatten()?;
        self.child = None;
        Some(status)
    }

    /// Kills the agent with SIGKILL.
    pub(super) async fn kill(&mut self) -> io::Result<()> {
        match self.child.take() {
            Some(mut child) => child.kill().await,
            None => Ok(()),
        }
    }

    /// Sends SIGTERM, without waiting.
    pub(super) fn request_stop(&self) {
        let id = self.child.as_ref().and_then(Child::id).and_then(|id| i32::try_from(id).ok());
        if let Some(id) = id {
            // It may have exited already, but it has not been reaped, so its PID cannot have been reused.
            let _ = kill(Pid::from_raw(id), Signal::SIGTERM);
        }
    }

    /// Waits for the agent to exit, and kills it after a timeout.
    pub(super) async fn wait_or_kill(&mut self) {
        if let Some(child) = &mut self.child
            && timeout(STOP_WAIT, child.wait()).await.is_err()
        {
            // If this fails, dropping the child tries again.
            let _ = child.kill().await;
        }
        self.child = None;
    }

    /// Returns the last `count` lines of the agent's log.
    pub(super) fn last_lines(&self, count: usize) -> io::Result<Vec<String>> {
        let bytes = std::fs::read(&self.log)?;
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        Ok(lines[lines.len().saturating_sub(count)..].to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_tail_returns_the_last_lines() {
        let dir = tempfile::tempdir().unwrap();
        let process = AgentProcess::new("dc1-1", dir.path(), &serde_json::json!({"server": true})).unwrap();
        assert!(process.last_lines(2).is_err());
        std::fs::write(dir.path().join("agent.log"), "one\ntwo\nthree\n").unwrap();
        assert_eq!(process.last_lines(2).unwrap(), ["two", "three"]);
        assert_eq!(process.last_lines(9).unwrap().len(), 3);
        let written = std::fs::read_to_string(dir.path().join("agent.json")).unwrap();
        assert_eq!(written, "{\n  \"server\": true\n}\n");
    }
}
