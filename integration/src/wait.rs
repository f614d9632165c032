//! Polling for conditions, so that tests never rely on fixed sleeps.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Polling interval: short relative to any timeout, long relative to one attempt.
const BETWEEN: Duration = Duration::from_millis(20);

/// Polls until `condition` holds. Fails after `limit`, or immediately if the condition returns an error.
pub fn eventually(description: &str, limit: Duration, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    loop {
        if condition()? {
            return Ok(());
        }
        if started.elapsed() > limit {
            bail!("timed out after {limit:?} waiting for: {description}");
        }
        std::thread::sleep(BETWEEN);
    }
}

/// Sets a stop flag on drop, including during a panic. Without it, the thread scope of a failed test would wait forever
/// for workers that run until the flag is set.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}
