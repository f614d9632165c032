//! Random numbers that a simulation can seed.
//!
//! Election timeouts are random. In a simulation all random numbers of a thread come from one seed, so that the same
//! seed gives the same elections.

use std::cell::RefCell;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

thread_local! {
    /// The generator that a simulation has seeded on this thread, if there is one.
    static FIXED: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Range of simulated fsync latencies.
const DISK_DELAY_MICROS: std::ops::Range<u64> = 50..5_000;

/// Seeds the random numbers of replicas and of simulated disks on this thread.
#[cfg(feature = "testing")]
pub fn seed_randomness(seed: u64) {
    FIXED.with(|fixed| *fixed.borrow_mut() = Some(StdRng::seed_from_u64(seed)));
}

fn create_rng() -> StdRng {
    FIXED.with(|fixed| match &mut *fixed.borrow_mut() {
        Some(rng) => StdRng::seed_from_u64(rng.random()),
        None => StdRng::from_rng(&mut rand::rng()),
    })
}

/// Returns a random number, which is unpredictable outside of simulations.
pub(crate) fn random_number() -> u64 {
    create_rng().random()
}

/// Returns a random number from 0 to 1.
pub(crate) fn random_fraction() -> f64 {
    create_rng().random()
}

/// Returns a random latency for one simulated fsync.
pub(crate) fn random_disk_delay() -> Duration {
    Duration::from_micros(create_rng().random_range(DISK_DELAY_MICROS))
}
