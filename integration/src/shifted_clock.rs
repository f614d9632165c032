//! A system clock that a test can step at any time. Like the slow disk, it is a preloaded library.

use std::fs;

use anyhow::Result;
use tempfile::TempDir;

use crate::preload::compile_library;

/// Shifts the system clock of the processes that were started with its [environment](Self::environment).
pub struct ShiftedClock {
    dir: TempDir,
    library: String,
    shift_file: String,
}

impl ShiftedClock {
    /// Creates a clock that shows the right time.
    pub fn create() -> Result<Self> {
        let dir = compile_library(include_str!("shifted_clock.c"))?;
        let library = dir.path().join("library.so").display().to_string();
        let shift_file = dir.path().join("shift").display().to_string();
        Ok(Self { dir, library, shift_file })
    }

    /// Returns the variables that make a program use this clock.
    pub fn environment(&self) -> [(&str, &str); 2] {
        [("LD_PRELOAD", self.library.as_str()), ("CLOCK_SHIFT_FILE", self.shift_file.as_str())]
    }

    /// Sets how far the clock is ahead of the right time.
    pub fn shift(&self, seconds: i64) -> Result<()> {
        let next = self.dir.path().join("shift.next");
        fs::write(&next, seconds.to_string())?;
        Ok(fs::rename(next, &self.shift_file)?)
    }
}
