//! Runs real third-party clients of the registry, if they are installed.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

use crate::program::{end_program, request_shutdown};

/// Directories searched after `PATH`, because daemons are often not in a user's path.
const EXTRA_DIRS: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];
/// Environment variable that makes a test fail instead of being skipped when a client is missing.
const DEMANDED: &str = "TRIBUNE_REQUIRE_CLIENTS";

/// A client program that runs until it is dropped.
pub struct Client {
    child: Child,
}

impl Client {
    /// Looks up a binary. If it is missing, prints that the test is skipped, or panics if `TRIBUNE_REQUIRE_CLIENTS=1`.
    pub fn find(name: &str) -> Option<PathBuf> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let dirs = std::env::split_paths(&path).chain(EXTRA_DIRS.map(PathBuf::from));
        let found = dirs.map(|dir| dir.join(name)).find(|file| file.is_file());
        if found.is_none() {
            Self::missing(&format!("{name} is not installed: apt-get install {name}"));
        }
        found
    }

    /// Skips the test because a client is missing, or fails it if clients are required.
    pub fn missing(reason: &str) {
        skip_unless_demanded(reason, DEMANDED);
    }

    /// Starts the program with its output redirected to the file `log`.
    pub fn start(program: &Path, arguments: &[&str], log: &Path) -> Result<Self> {
        let log = std::fs::File::create(log)?;
        let child = Command::new(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("failed to start {}", program.display()))?;
        Ok(Self { child })
    }

    /// Stops the program gracefully and waits for it to exit, so that it can do its shutdown work.
    pub fn end(&mut self) -> Result<()> {
        request_shutdown(&mut self.child)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        end_program(&mut self.child);
    }
}

/// Reports the running test as skipped, or panics if the environment variable `variable` is set.
pub(crate) fn skip_unless_demanded(reason: &str, variable: &str) {
    assert!(std::env::var_os(variable).is_none(), "{reason} (required by {variable})");
    skip(reason);
}

/// Reports the running test as skipped, bypassing the capture of test output.
pub fn skip(reason: &str) {
    let test = std::thread::current().name().unwrap_or("a test").to_owned();
    // If stderr is closed, there is nowhere to report the error.
    let _ = writeln!(std::io::stderr(), "skipped {test}: {reason}");
}
