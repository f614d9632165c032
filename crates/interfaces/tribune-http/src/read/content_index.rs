//! The index of a response that combines several datacenters, whose own indexes cannot be compared.
//!
//! ```text
//!   | 37 bits: time in ticks since 2020 | 16 bits: hash of the content |
//! ```
//!
//! The time makes the index increase on every server of the datacenter, without coordination. The hash tells any server
//! whether a client already has the current content. Both fit in the 53 bits that a double represents exactly.
//!
//! This requires the clocks of those servers to be synchronized.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tribune_core::Index;

/// Number of bits for the hash. One in 65,536 changes between two requests is noticed only when the wait ends.
const HASH_BITS: u32 = 16;
/// Selects the hash of an index.
const HASH_MASK: u64 = (1 << HASH_BITS) - 1;
/// Length of a tick in milliseconds: long enough for the ticks to last until 2089.
const TICK_MILLIS: u128 = 16;
/// The last tick.
const TICK_MAX: u64 = Index::MAX.0 >> HASH_BITS;
/// How many ticks a burst of changes may run ahead of the clock, and so of other servers: about a second.
const LEAD_TICKS_MAX: u64 = 64;
/// The start of 2020, as time since the Unix epoch.
const FIRST_TICK: Duration = Duration::from_secs(1_577_836_800);

/// A clock in ticks that never runs backward.
#[derive(Debug, Default)]
pub(crate) struct IndexClock(AtomicU64);

impl IndexClock {
    /// Returns the tick of `now`, or the latest tick returned so far if that is later. Never zero.
    pub(crate) fn tick_at(&self, now: SystemTime) -> u64 {
        let elapsed = now.duration_since(UNIX_EPOCH + FIRST_TICK).unwrap_or_default();
        let tick = u64::try_from(elapsed.as_millis() / TICK_MILLIS).unwrap_or(TICK_MAX).clamp(1, TICK_MAX);
        self.0.fetch_max(tick, Ordering::Relaxed).max(tick)
    }
}

/// The last index that this server issued for one query. With it, changes within one tick raise the index even for
/// clients that send none.
#[derive(Debug, Default)]
pub(crate) struct LastContentIndex(AtomicU64);

impl LastContentIndex {
    /// Returns the tick for content with this hash when the clock is at `now`.
    pub(crate) fn advance(&self, now: u64, hash: u64) -> u64 {
        let last = self.0.load(Ordering::Relaxed);
        let would_fall = hash & HASH_MASK < last & HASH_MASK;
        let tick = ((last >> HASH_BITS) + u64::from(would_fall)).clamp(now, now + LEAD_TICKS_MAX).min(TICK_MAX);
        self.0.fetch_max((tick << HASH_BITS) | (hash & HASH_MASK), Ordering::Relaxed);
        tick
    }
}

/// Returns whether `index` was issued for content with this hash.
pub(crate) fn describes_content(index: Index, hash: u64) -> bool {
    (Index(1)..=Index::MAX).contains(&index) && index.0 & HASH_MASK == hash & HASH_MASK
}

/// Returns the index for content that is new to a client at `known`. It exceeds `known` even if that came from a server
/// whose clock is ahead, unless no greater index exists.
pub(crate) fn next_content_index(known: Index, tick: u64, hash: u64) -> Index {
    let after_known = Some((known.0 >> HASH_BITS) + 1).filter(|next| *next <= TICK_MAX);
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
        assert_eq!(clock.tick_at(start + Duration::from_secs(1)), 62);
        assert_eq!(clock.tick_at(start), 62);
    }

    #[test]
    fn no_clock_or_client_pushes_an_index_past_53_bits() {
        let late = IndexClock::default().tick_at(UNIX_EPOCH + 10 * FIRST_TICK);
        for known in [Index(0), Index(Index::MAX.0 - HASH_MASK - 1), Index::MAX, Index(u64::MAX)] {
            assert!([1, late].iter().all(|tick| next_content_index(known, *tick, u64::MAX) <= Index::MAX), "{known}");
        }
        assert!(!describes_content(Index(u64::MAX), u64::MAX));
    }

    #[test]
    fn changes_within_one_tick_raise_the_index() {
        let last = LastContentIndex::default();
        let indexes = [5, 3, 9, 1].map(|hash| next_content_index(Index(0), last.advance(100, hash), hash));
        assert!(indexes.is_sorted_by(|one, next| one < next), "{indexes:?}");
        assert_eq!((0..1000).map(|change| last.advance(100, change % 2)).max(), Some(100 + LEAD_TICKS_MAX));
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
