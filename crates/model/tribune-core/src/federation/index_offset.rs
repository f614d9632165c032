//! The index of a discovery read of another datacenter, which depends on two logs: that datacenter's for the data, and
//! this one's for the caller's rights. It is based on the sum of both indexes, so a change to either raises it.
//!
//! The client sees twice the sum, plus one if the mirror has found records. Rights that hide a service lower its index,
//! so the sum alone could be that of an earlier response with the service. The odd index also marks a change of rights
//! that leaves the sum of a forwarded query as it was.
//!
//! A caller whose rights have never changed sees the other datacenter's index as it is.

use super::CopyPosition;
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

    /// Converts the position of a read in the mirror to the index that the client sees.
    pub fn mirror_index(self, position: CopyPosition) -> Index {
        // The source raises its index to the last change of the caller's rights, of which the mirror has only a bound.
        let has_new_rights = self != Self::default() || position.has_revised_rights;
        let at_source = if has_new_rights { position.index.max(position.rights_index_max) } else { position.index };
        // Never 0, which clients interpret as a non-blocking query.
        self.to_client(at_source.max(Index(1)), !position.is_empty)
    }

    /// Converts a client's `?index` to an index of the other datacenter. Zero means that the read must not block.
    pub fn to_source(self, of_client: Index) -> Index {
        if self == Self::default() {
            return of_client;
        }
        Index((of_client.0 / 2).saturating_sub(self.0.0))
    }

    fn to_client(self, at_source: Index, is_odd: bool) -> Index {
        if self == Self::default() {
            return at_source.min(Index::MAX);
        }
        let sum = at_source.0.saturating_add(self.0.0);
        Index(sum.saturating_mul(2).saturating_add(u64::from(is_odd))).min(Index::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHANGED: IndexOffset = IndexOffset(Index(5));

    fn at(index: Index) -> CopyPosition {
        CopyPosition { index, ..CopyPosition::default() }
    }

    #[test]
    fn rights_that_only_the_source_has_raise_the_index() {
        let before = CopyPosition { rights_index_max: Index(10), ..at(Index(20)) };
        let revised = CopyPosition { rights_index_max: Index(30), has_revised_rights: true, ..before };
        for offset in [IndexOffset::default(), CHANGED] {
            assert!(offset.mirror_index(before) < offset.mirror_index(revised));
            // Replication then brings the change here, and ends the revision.
            let replicated = CopyPosition { has_revised_rights: false, ..revised };
            assert!(offset.mirror_index(revised) < IndexOffset(Index(6)).mirror_index(replicated));
        }
    }

    #[test]
    fn a_hidden_service_never_has_the_index_of_a_visible_one() {
        let hidden = CopyPosition { is_empty: true, ..at(Index(3)) };
        for offset in 6..100 {
            assert_ne!(IndexOffset(Index(offset)).mirror_index(hidden), CHANGED.mirror_index(at(Index(20))));
        }
    }

    #[test]
    fn a_change_of_rights_outdates_the_index_of_a_client() {
        for seen in [CHANGED.forwarded_index(Index(20)), CHANGED.mirror_index(at(Index(20)))] {
            assert_eq!([5, 6, 99].map(|offset| IndexOffset(Index(offset)).to_source(seen).0), [20, 19, 0]);
        }
        assert_eq!(CHANGED.mirror_index(at(Index::MAX)), Index::MAX);
    }

    #[test]
    fn the_mirror_supersedes_a_forwarded_response_until_the_next_change() {
        let mirrored = CHANGED.mirror_index(at(Index(20)));
        assert!(CHANGED.forwarded_index(Index(20)) < mirrored);
        assert!(CHANGED.forwarded_index(Index(21)) > mirrored);
    }

    #[test]
    fn indexes_still_rise_after_the_largest_jumps() {
        let largest = IndexOffset(Index::JUMP_TARGET_MAX).mirror_index(at(Index::JUMP_TARGET_MAX));
        assert!(Index::MAX.0 - largest.0 > 1 << 50);
    }

    #[test]
    fn unchanged_rights_keep_the_index_of_the_source() {
        let unchanged = IndexOffset::default();
        assert_eq!(unchanged.forwarded_index(Index(20)), Index(20));
        assert_eq!(unchanged.mirror_index(at(Index(20))), Index(20));
        assert_eq!(unchanged.to_source(Index(20)), Index(20));
    }
}
