//! The indexes of provisional catalogs.
//!
//! ```text
//!   block 0                 block 2                         block 3
//!   | log ─▶                | server C ─▶  | log ─▶         | server A ─▶  | log ─▶
//!                                          ▲ C's ceiling                   ▲ A's ceiling
//! ```
//!
//! Indexes are divided into blocks of 2^32, which the servers take in turn. A provisional catalog uses the lower half
//! of a block that is far ahead of the log. The log is later shifted to the middle of that block, from where it needs
//! 2^31 entries to reach the next one.

use crate::ids::Index;

const BLOCK: u64 = 1 << 32;

/// Bound of the offset within a block at which a server starts.
const OFFSET_MAX: u64 = BLOCK / 4;

/// Indexes that are kept for changes of reachability after agents' commands are rejected.
const RESERVE: u64 = BLOCK / 64;

/// How far a datacenter's provisional indexes are assumed to be ahead of its log, even after several restarts.
const LEAD_MAX: u64 = 64 * BLOCK;

/// Clients in JavaScript represent integers exactly only below this.
const INDEX_MAX: u64 = 1 << 53;

/// The indexes that one provisional catalog may issue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProvisionalRange {
    pub(super) first: Index,
    /// The first index after the range.
    pub(super) ceiling: Index,
}

impl ProvisionalRange {
    /// Returns the next range above `used` for the server at `position` among `servers`, or `None` if no safe indexes
    /// remain. `random` separates servers that disagree on the membership and so may choose the same block.
    pub fn above(used: Index, position: usize, servers: usize, random: u64) -> Option<Self> {
        let position = position as u64;
        let servers = servers.max(1) as u64;
        let earliest = used.0.div_ceil(BLOCK) + 1;
        let block = earliest + (position % servers + servers - earliest % servers) % servers;
        let start = block.checked_mul(BLOCK).filter(|start| *start < INDEX_MAX - BLOCK)?;
        Some(Self { first: Index(start + random % OFFSET_MAX), ceiling: Index(start + BLOCK / 2) })
    }

    /// Returns whether `index` is in the range of any provisional catalog.
    pub fn is_provisional(index: Index) -> bool {
        index.0 >= BLOCK && index.0 % BLOCK < BLOCK / 2
    }

    /// Returns whether a server of a datacenter at `index` can have chosen `ceiling`, even after several restarts.
    /// Gossip is not trusted to use up the indexes.
    pub fn is_plausible(ceiling: Index, index: Index) -> bool {
        ceiling.0 % BLOCK == BLOCK / 2 && ceiling.0 < INDEX_MAX && ceiling.0.saturating_sub(index.0) <= LEAD_MAX
    }

    /// Returns an index for the log above those that a datacenter at `index` has plausibly issued in later outages.
    pub fn ceiling_after_outages(index: Index) -> Index {
        Index((index.0 - index.0 % BLOCK).saturating_add(LEAD_MAX + BLOCK / 2))
    }

    pub(super) fn is_nearly_used(self, last: Index) -> bool {
        last.0 >= self.ceiling.0 - RESERVE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_ranges_are_disjoint_and_above_the_log_index() {
        let indexes = [1, 7, BLOCK - 1, BLOCK, BLOCK + 1, 5 * BLOCK / 2, 7 * BLOCK / 2 + 9].map(Index);
        let range = |used, position| ProvisionalRange::above(used, position, 3, u64::MAX).unwrap();
        for (used, position) in indexes.into_iter().flat_map(|used| (0..3).map(move |position| (used, position))) {
            let own = range(used, position);
            assert!(own.first.0 >= used.0 + BLOCK && own.first < own.ceiling, "{used} {own:?}");
            assert!(ProvisionalRange::is_plausible(own.ceiling, used));
            assert_eq!([own.first, own.ceiling].map(ProvisionalRange::is_provisional), [true, false]);
            assert!(ProvisionalRange::ceiling_after_outages(used) > own.ceiling);
            assert!(!own.is_nearly_used(own.first) && own.is_nearly_used(Index(own.ceiling.0 - 1)));
            assert!(range(own.ceiling, position).first > own.ceiling);
            assert!(indexes.iter().all(|other| range(*other, (position + 1) % 3).ceiling != own.ceiling));
        }
    }

    #[test]
    fn ranges_fit_in_javascript_safe_integers() {
        for used in [INDEX_MAX - BLOCK, INDEX_MAX, u64::MAX] {
            assert_eq!(ProvisionalRange::above(Index(used), 0, 3, 0), None);
        }
        assert!(!ProvisionalRange::is_plausible(Index(INDEX_MAX / 2 + BLOCK / 2), Index(10)));
        assert!(!ProvisionalRange::is_plausible(Index(3 * BLOCK), Index(10)));
    }
}
