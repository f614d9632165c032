//! The named steps of a test. A step that fails panics with its name and the last error.

use std::fmt::Display;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;

/// Time allowed for any condition: several times the slowest goal.
pub const LIMIT: Duration = Duration::from_secs(90);
/// The polling interval, which bounds the precision of the measured times.
const INTERVAL: Duration = Duration::from_millis(50);

/// Runs a step that must succeed at the first attempt.
#[track_caller]
pub fn step<T>(description: &str, action: impl FnOnce() -> Result<T>) -> T {
    match action() {
        Ok(value) => value,
        Err(error) => panic!("step failed: {description}: {error:#}"),
    }
}

/// Repeats a check until it succeeds, and returns the time that took.
#[track_caller]
pub fn wait(description: &str, mut check: impl FnMut() -> Result<()>) -> Duration {
    let started = Instant::now();
    while let Err(error) = check() {
        assert!(started.elapsed() < LIMIT, "step timed out: {description}: {error:#}");
        sleep(INTERVAL);
    }
    started.elapsed()
}

/// Repeats a check for some seconds. It must succeed every time.
#[track_caller]
pub fn hold(description: &str, seconds: u64, mut check: impl FnMut() -> Result<()>) {
    let started = Instant::now();
    while started.elapsed().as_secs() < seconds {
        step(description, &mut check);
        sleep(4 * INTERVAL);
    }
}

/// Prints a measurement next to its goal.
pub fn report_measurement(description: &str, measured: impl Display, goal: &str) {
    println!("figure: {description} = {measured} (goal {goal})");
}

/// Prints a measured time next to its goal.
pub fn timing(description: &str, measured: Duration, goal: &str) {
    report_measurement(description, format!("{:.2} s", measured.as_secs_f64()), goal);
}
