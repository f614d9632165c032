//! A disk whose fsync latency a test can change at any time. It is a preloaded library, so it needs a C compiler and a
//! dynamically linked binary, but not root.

use std::fs::{self, File};
use std::io::Read;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::program::Program;

/// Delays every fsync of the processes that were started with its [wrapper](Self::wrapper).
pub struct SlowDisk {
    dir: TempDir,
}

impl SlowDisk {
    /// Creates a disk without delay. Fails if it would have no effect on the program under test.
    pub fn create() -> Result<Self> {
        ensure!(is_dynamically_linked(&Program::under_test())?, "a slow disk needs a dynamically linked binary");
        let dir = TempDir::with_prefix("tribune-slow-disk-")?;
        fs::write(dir.path().join("slow_disk.c"), include_str!("slow_disk.c"))?;
        let arguments = ["-shared", "-fPIC", "-o", "slow_disk.so", "slow_disk.c"];
        let output = Command::new("cc").args(arguments).current_dir(dir.path()).output().context("failed to run cc")?;
        ensure!(output.status.success(), "cc: {}", String::from_utf8_lossy(&output.stderr));
        Ok(Self { dir })
    }

    /// Returns the command prefix that runs a program on this disk.
    pub fn wrapper(&self) -> Vec<String> {
        let dir = self.dir.path().display();
        vec!["env".to_owned(), format!("LD_PRELOAD={dir}/slow_disk.so"), format!("SLOW_DISK_DELAY_FILE={dir}/delay")]
    }

    /// Sets the delay of each later fsync.
    pub fn delay(&self, fsync: Duration) -> Result<()> {
        let next = self.dir.path().join("delay.next");
        fs::write(&next, fsync.as_micros().to_string())?;
        Ok(fs::rename(next, self.dir.path().join("delay"))?)
    }
}

/// Looks for the path of the dynamic loader, which follows the ELF headers.
fn is_dynamically_linked(program: &Program) -> Result<bool> {
    let mut headers = [0; 4096];
    File::open(program.path()?)?.read_exact(&mut headers)?;
    Ok(String::from_utf8_lossy(&headers).contains("/ld-"))
}
