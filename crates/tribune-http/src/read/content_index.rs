//! The index of a response that combines several datacenters, whose own indexes cannot be compared.
//!
//! ```text
//!   | 46 bits: time in ticks since 2020 | 18 bits: hash of the content |
//! ```
//!
//! The time makes the index increase on every server of the datacenter, without coordination. The hash tells any server
//! whether a client already has the current content.
//!
//! This requires the clocks of those servers to be synchronized.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tribune_core::Index;

/// Number of bits for the hash. One in 262,144 changes between two requests is noticed only when the wait ends.
const HASH_BITS: u32 = 18;
/// Selects the hash of an index.
const HASH_MASK: u64 = (1 << HASH_BITS) - 1;
/// Length of a tick in microseconds: shorter than any write, and long enough for a signed index to last until 2091.
const TICK_MICROS: u128 = 64;
/// The start of 2020, as time since the Unix epoch.
const FIRST_TICK: Duration = Duration::from_secs(1_577_836_800);

/// A clock in ticks that never runs backward.
#[derive(Debug, Default)]
pub(crate) struct IndexClock(AtomicU64);

impl IndexClock {
    /// Returns the tick of `now`, or the latest tick returned so far if that is later. Never zero.
    pub(crate) fn tick_at(&self, now: SystemTime) -> u64 {
        let elapsed = now.duration_since(UNIX_EPOCH + FIRST_TICK).unwrap_or_default();
        let tick = u64::try_from(elapsed.as_micros() / TICK_MICROS).unwrap_or(u64::MAX).max(1);
        self.0.fetch_max(tick, Ordering::Relaxed).max(tick)
    }
}

/// Returns whether `index` was issued for content with this hash.
pub(crate) fn describes_content(index: Index, hash: u64) -> bool {
    index > Index(0) && index.0 & HASH_MASK == hash & HASH_MASK
}

/// Returns the index for content that is new to a client at `known`. It exceeds `known` even if that came from a server
/// whose clock is ahead, unless no greater index exists.
pub(crate) fn next_content_index(known: Index, tick: u64, hash: u64) -> Index {
    let after_known = Some((known.0 >> HASH_BITS) + 1).filter(|next| *next <= u64::MAX >> HASH_BITS);
    Index((tick.max(after_known.unwrap_or_default()) << HASH_BITS) | (hash & HASH_MASK))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_never_runs_backward() {
        let clock = IndexClock::default();
        let start = UNIX_EPOCH + FIRST_TICK;
        assert_eq!(clock.tick_at(UNIX_EPOCH), 1);
        assert_eq!(clock.tick_at(start + Duration::from_secs(1)), 15_625);
        assert_eq!(clock.tick_at(start), 15_625);
    }

    #[test]
    fn an_index_describes_its_content_only() {
        let index = next_content_index(Index(0), 100, 0xabcd_ef01);
        assert!(describes_content(index, 0xabcd_ef01) && !describes_content(index, 0xabcd_ef02));
        assert!(!describes_content(Index(0), 0));
    }

    #[test]
    fn new_content_raises_the_index_despite_clock_skew() {
        let known = next_content_index(Index(0), 100, HASH_MASK);
        for tick in [1, 100, 101, 5000] {
            assert!(next_content_index(known, tick, 0) > known, "{tick}");
        }
        assert!(next_content_index(Index(0), 101, 0) > known);
        assert_eq!(next_content_index(Index(u64::MAX), 100, HASH_MASK), known);
    }
}
