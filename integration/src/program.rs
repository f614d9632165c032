//! Selection and shutdown of the binary under test.

use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::wait::eventually;

/// Environment variable with a Consul binary to run the tests against instead of Tribune.
const PEER: &str = "TRIBUNE_TEST_PEER";

/// Environment variable with an older Tribune build to upgrade from.
const OLDER: &str = "TRIBUNE_TEST_OLDER";

/// Time allowed for a process to exit after SIGTERM.
const END_LIMIT: Duration = Duration::from_secs(30);

/// The binary to start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Program {
    /// Tribune as built with the tests, unless `TRIBUNE_PROGRAM` specifies another build.
    Tribune,
    /// The Tribune build at this path.
    Build(PathBuf),
    /// The Consul binary at this path, used to validate a test's expectations.
    Consul(PathBuf),
}

impl Program {
    /// Returns Tribune, unless `TRIBUNE_TEST_PEER` specifies a Consul binary.
    pub fn under_test() -> Self {
        std::env::var_os(PEER).map_or(Self::Tribune, |path| Self::Consul(path.into()))
    }

    /// Returns the older Tribune build that `TRIBUNE_TEST_OLDER` specifies.
    pub fn older() -> Result<Self> {
        let Some(path) = std::env::var_os(OLDER) else {
            bail!("this test needs an older build: run .ci/suite upgrades, or set {OLDER} to its binary");
        };
        Ok(Self::Build(path.into()))
    }

    /// Returns whether this is Consul.
    pub fn is_consul(&self) -> bool {
        matches!(self, Self::Consul(_))
    }

    /// Returns the path of the executable.
    pub fn path(&self) -> Result<PathBuf> {
        match self {
            Self::Build(path) | Self::Consul(path) => Ok(path.clone()),
            Self::Tribune => match std::env::var_os("TRIBUNE_PROGRAM") {
                Some(path) => Ok(path.into()),
                None => beside_the_tests(),
            },
        }
    }
}

/// Sends SIGTERM to a process and waits for it to exit.
pub fn request_shutdown(child: &mut Child) -> Result<()> {
    if child.try_wait()?.is_none() {
        kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM)?;
    }
    eventually("the process exits", END_LIMIT, || Ok(child.try_wait()?.is_some()))
}

/// Kills a process that is no longer needed.
pub fn end_program(child: &mut Child) {
    // Both calls fail only if the process has already exited.
    let _ = child.kill();
    let _ = child.wait();
}

/// Tests run from a directory below `target/<profile>`, which holds the binary that Cargo built for them.
fn beside_the_tests() -> Result<PathBuf> {
    let test = std::env::current_exe()?;
    let mut candidates = test.ancestors().map(|directory| directory.join("tribune"));
    let program = candidates.find(|candidate| candidate.is_file());
    program.with_context(|| format!("no `tribune` is above {}: run the tests with cargo", test.display()))
}
