//! Random numbers that are a function of the seed, a key and the time, and so do not depend on the order of calls.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use tokio::time::Instant;

pub(crate) struct SeededRandom {
    seed: u64,
    started: Instant,
}

impl SeededRandom {
    pub(crate) fn new(seed: u64) -> Self {
        Self { seed, started: Instant::now() }
    }

    /// Returns the same number for a key throughout a run.
    pub(crate) fn always(&self, key: impl Hash, range: Range<u64>) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.seed, key).hash(&mut hasher);
        range.start + hasher.finish() % (range.end - range.start)
    }

    /// Returns the number for a key at this instant.
    pub(crate) fn now(&self, key: impl Hash, range: Range<u64>) -> u64 {
        self.always((key, self.started.elapsed()), range)
    }
}
