//! A process of a product that the harness does not know, such as etcd, with its own address and directory.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail};
use tempfile::TempDir;
use tribune_integration::{end_program, eventually};

use crate::server::START_LIMIT;

/// A child process. It is killed on drop, and its directory is deleted.
pub(crate) struct PeerProcess {
    pub(crate) child: Child,
    dir: TempDir,
}

impl PeerProcess {
    /// Starts `command` in `dir`, which also gets its output.
    pub(crate) fn spawn(command: &mut Command, dir: TempDir) -> Result<Self> {
        let log = File::create(dir.path().join("log"))?;
        let child = command.current_dir(dir.path()).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn();
        let child = child.with_context(|| format!("failed to start {}", Path::new(command.get_program()).display()))?;
        Ok(Self { child, dir })
    }

    /// Blocks until `attempt` succeeds. Fails with the end of the output if the process exits, or takes too long.
    pub(crate) fn wait_until(&mut self, description: &str, mut attempt: impl FnMut() -> Result<()>) -> Result<()> {
        let mut last = Ok(());
        let waited = eventually(description, START_LIMIT, || {
            if let Some(status) = self.child.try_wait()? {
                bail!("the process exited ({status})");
            }
            last = attempt();
            Ok(last.is_ok())
        });
        waited.with_context(|| {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            let reason = last.err().map(|error| format!("{error:#}")).unwrap_or_default();
            format!("{reason}\n{}", lines[lines.len().saturating_sub(5)..].join("\n"))
        })
    }
}

impl Drop for PeerProcess {
    fn drop(&mut self) {
        end_program(&mut self.child);
    }
}
