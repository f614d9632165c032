//! Runs real third-party clients of the registry.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

use crate::program::{Program, end_program, request_shutdown};

/// Directories searched after `PATH`, because daemons are often not in a user's path.
const EXTRA_DIRS: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];

/// A client program that runs until it is dropped.
pub struct Client {
    child: Child,
}

impl Client {
    /// Returns the path of an installed program.
    pub fn find(name: &str) -> Result<PathBuf> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let dirs = std::env::split_paths(&path).chain(EXTRA_DIRS.map(PathBuf::from));
        let found = dirs.map(|dir| dir.join(name)).find(|file| file.is_file());
        found.with_context(|| format!("this test needs {name} in PATH: install it, as the scripts in .ci do on Debian"))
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

/// Reports that the running test does not apply to Consul, bypassing the capture of test output.
///
/// Panics if Tribune is under test: a test whose prerequisite is missing must fail.
pub fn skip(reason: &str) {
    assert!(Program::under_test().is_consul(), "only a run against Consul may skip a test: {reason}");
    let test = std::thread::current().name().unwrap_or("a test").to_owned();
    // If stderr is closed, there is nowhere to report the error.
    let _ = writeln!(std::io::stderr(), "skipped {test}: {reason}");
}
