//! `tribune init`, `invite` and `join` with real processes. The longer tests are in the suites `gate` and `federation`.

mod hosts;
mod next_steps;
mod repetition;
