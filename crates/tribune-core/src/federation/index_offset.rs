//! The index of a discovery read of another datacenter, which depends on two logs: that datacenter's for the data, and
//! this one's for the caller's rights. Clients see the sum of both indexes, so a change to either raises it.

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

    /// Converts an index of the other datacenter to the one that the client sees.
    pub fn to_client(self, at_source: Index) -> Index {
        Index(at_source.0.saturating_add(self.0.0)).min(Index::MAX)
    }

    /// Converts a client's `?index` to an index of the other datacenter. Zero means that the read must not block.
    pub fn to_source(self, of_client: Index) -> Index {
        Index(of_client.0.saturating_sub(self.0.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_rights_outdates_the_index_of_a_client() {
        let seen = IndexOffset(Index(5)).to_client(Index(20));
        assert_eq!([5, 6, 99].map(|offset| IndexOffset(Index(offset)).to_source(seen).0), [20, 19, 0]);
        assert_eq!(IndexOffset(Index(5)).to_client(Index::MAX), Index::MAX);
    }
}
