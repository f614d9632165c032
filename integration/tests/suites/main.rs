//! The opt-in tests with real processes. Each module is a suite, which a profile in `.config/nextest.toml` selects.
//!
//! Every test here has `#[ignore]`. Cargo builds this target only if a command names it, as with `--test suites`.

#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

#[allow(dead_code, reason = "each of the two targets uses only a part")]
#[path = "../fixtures/lib.rs"]
mod fixtures;

mod consul;
mod docs;
mod entry_points;
mod faults;
mod federation;
mod gate;
mod gate_root;
mod hashicorp;
mod load;
mod nacos;
mod resilience;
mod soak;
mod upgrades;

use fixtures::{LIMIT, crate_directory, repository};
