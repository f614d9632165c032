//! Which program the tests start.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::wait::eventually;

/// Names a Consul that the tests are to run against instead of our program.
const PEER: &str = "TRIBUNE_TEST_PEER";

/// Names an older build of our program, to upgrade from.
const OLDER: &str = "TRIBUNE_TEST_OLDER";

/// How long a program may take to end after it was asked to.
const END_LIMIT: Duration = Duration::from_secs(30);

/// Set for a program that was built to count what runs in it, which it writes down when it ends by itself.
const COUNTS: &str = "LLVM_PROFILE_FILE";

/// Which program to start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Program {
    /// Ours, as built together with the tests; `TRIBUNE_PROGRAM` names another build of it.
    Tribune,
    /// Ours, at this path.
    Build(PathBuf),
    /// A Consul at this path, to check that a test expects what is true.
    Consul(PathBuf),
}

impl Program {
    /// Ours, unless `TRIBUNE_TEST_PEER` names a Consul.
    pub fn under_test() -> Self {
        std::env::var_os(PEER).map_or(Self::Tribune, |path| Self::Consul(path.into()))
    }

    /// An older build of ours, if `TRIBUNE_TEST_OLDER` names one.
    pub fn older() -> Option<Self> {
        std::env::var_os(OLDER).map(|path| Self::Build(path.into()))
    }

    /// Whether this is a Consul.
    pub fn is_consul(&self) -> bool {
        matches!(self, Self::Consul(_))
    }

    /// The value of a port that makes this build choose a free one: `"auto"`, or 0 in builds that do not know that yet.
    pub(crate) fn any_port(&self) -> Result<Value> {
        static KNOWN: Mutex<BTreeMap<PathBuf, Value>> = Mutex::new(BTreeMap::new());
        let (path, mut known) = (self.path()?, KNOWN.lock().unwrap_or_else(PoisonError::into_inner));
        if !known.contains_key(&path) {
            let keys = Command::new(&path).args(["validate", "-keys"]).output();
            let keys = keys.with_context(|| format!("cannot start {}", path.display()))?;
            let knows_auto = String::from_utf8_lossy(&keys.stdout).contains("\"auto\"");
            known.insert(path.clone(), if knows_auto { json!("auto") } else { json!(0) });
        }
        Ok(known[&path].clone())
    }

    /// The file to execute.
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

/// Asks a program to end and waits until it has.
pub(crate) fn ask_to_end(child: &mut Child) -> Result<()> {
    if child.try_wait()?.is_none() {
        kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM)?;
    }
    eventually("the program ends", END_LIMIT, || Ok(child.try_wait()?.is_some()))
}

/// Ends a program that is no longer needed: at once, unless it has counts to write.
pub fn end_program(child: &mut Child) {
    if std::env::var_os(COUNTS).is_some() {
        // One that does not end is killed.
        let _ = ask_to_end(child);
    }
    // Both fail only when the process is gone already, which is what is wanted.
    let _ = child.kill();
    let _ = child.wait();
}

/// Tests run from `target/<profile>/deps`; the program that Cargo built for them lies one folder up.
fn beside_the_tests() -> Result<PathBuf> {
    let test = std::env::current_exe()?;
    let folder = test.parent().and_then(Path::parent).context("the tests run outside a target folder")?;
    let program = folder.join("tribune-under-test");
    if !program.exists() {
        bail!("{} is missing: run the tests with cargo, which builds it", program.display());
    }
    Ok(program)
}
