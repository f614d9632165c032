//! A disk whose fsync latency a test can change at any time. It is a preloaded library, so it needs a C compiler and a
//! dynamically linked binary, but not root.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use tempfile::TempDir;

use crate::preload::compile_library;

/// Delays every fsync of the processes that were started with its [wrapper](Self::wrapper).
pub struct SlowDisk {
    dir: TempDir,
}

impl SlowDisk {
    /// Creates a disk without delay. Fails if it would have no effect on the program under test.
    pub fn create() -> Result<Self> {
        let dir = compile_library(include_str!("slow_disk.c"))?;
        Ok(Self { dir })
    }

    /// Returns the command prefix that runs a program on this disk.
    pub fn wrapper(&self) -> Vec<String> {
        let dir = self.dir.path().display();
        vec!["env".to_owned(), format!("LD_PRELOAD={dir}/library.so"), format!("SLOW_DISK_DELAY_FILE={dir}/delay")]
    }

    /// Sets the delay of each later fsync.
    pub fn delay(&self, fsync: Duration) -> Result<()> {
        let next = self.dir.path().join("delay.next");
        fs::write(&next, fsync.as_micros().to_string())?;
        Ok(fs::rename(next, self.dir.path().join("delay"))?)
    }
}
