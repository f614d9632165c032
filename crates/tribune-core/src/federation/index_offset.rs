//! The index of a discovery read of another datacenter, which depends on two logs: that datacenter's for the data, and
//! this one's for the caller's rights. It is based on the sum of both indexes, so a change to either raises it.
//!
//! A forwarded response has twice the sum, and the mirror's one more. A client that moves to the mirror therefore gets
//! the mirror's response before it waits. The odd index also marks a change of rights that leaves the sum as it was.
//!
//! A caller whose rights have never changed sees the other datacenter's index as it is.

use crate::authority::{Authority, TokenSource};
use crate::ids::Index;

/// The local index at which a caller's rights last changed. Zero if they never have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IndexOffset(pub Index);

impl IndexOffset {
    /// Returns the offset of a caller that this server has resolved.
    pub fn of(caller: &Authority) -> Self {
        let Some(TokenSource::State { changed_at, .. }) = caller.source() else { return Self::default() };
        Self(*changed_at)
    }

    /// Converts the index of a forwarded response to the one that the client sees.
    pub fn forwarded_index(self, at_source: Index) -> Index {
        self.to_client(at_source, false)
    }

    /// Converts an index in the mirror to the one that the client sees.
    pub fn mirror_index(self, at_source: Index) -> Index {
        self.to_client(at_source, true)
    }

    /// Converts a client's `?index` to an index of the other datacenter. Zero means that the read must not block.
    pub fn to_source(self, of_client: Index) -> Index {
        if self == Self::default() {
            return of_client;
        }
        Index((of_client.0 / 2).saturating_sub(self.0.0))
    }

    fn to_client(self, at_source: Index, is_from_mirror: bool) -> Index {
        if self == Self::default() {
            return at_source.min(Index::MAX);
        }
        let sum = at_source.0.saturating_add(self.0.0);
        Index(sum.saturating_mul(2).saturating_add(u64::from(is_from_mirror))).min(Index::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHANGED: IndexOffset = IndexOffset(Index(5));

    #[test]
    fn a_change_of_rights_outdates_the_index_of_a_client() {
        for seen in [CHANGED.forwarded_index(Index(20)), CHANGED.mirror_index(Index(20))] {
            assert_eq!([5, 6, 99].map(|offset| IndexOffset(Index(offset)).to_source(seen).0), [20, 19, 0]);
        }
        assert_eq!(CHANGED.mirror_index(Index::MAX), Index::MAX);
    }

    #[test]
    fn the_mirror_supersedes_a_forwarded_response_until_the_next_change() {
        let mirrored = CHANGED.mirror_index(Index(20));
        assert!(CHANGED.forwarded_index(Index(20)) < mirrored);
        assert!(CHANGED.forwarded_index(Index(21)) > mirrored);
    }

    #[test]
    fn indexes_still_rise_after_the_largest_jumps() {
        let largest = IndexOffset(Index::JUMP_TARGET_MAX).mirror_index(Index::JUMP_TARGET_MAX);
        assert!(Index::MAX.0 - largest.0 > 1 << 50);
    }

    #[test]
    fn unchanged_rights_keep_the_index_of_the_source() {
        let unchanged = IndexOffset::default();
        assert_eq!(unchanged.forwarded_index(Index(20)), Index(20));
        assert_eq!(unchanged.mirror_index(Index(20)), Index(20));
        assert_eq!(unchanged.to_source(Index(20)), Index(20));
    }
}
