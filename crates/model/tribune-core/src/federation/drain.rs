//! A datacenter's statement that it is drained for maintenance. The effect on lookups is up to
//! [`LookupPlan`](crate::lookup::LookupPlan).

use serde::{Deserialize, Serialize};

use crate::ids::Index;

/// Whether a datacenter is drained. Of two statements, the greater one wins.
///
/// It is a version number that is odd while the datacenter is drained. The last version means "not drained", so that a
/// forged drain can always be refuted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DrainStatement(u64);

impl DrainStatement {
    /// Returns whether the datacenter is drained.
    pub fn is_drained(self) -> bool {
        self.0 % 2 == 1 && self.0 < u64::MAX
    }

    /// Returns the statement of an operator at a log index. Indexes jump in a restore, so it also supersedes the
    /// statements that were lost with a cluster.
    pub(crate) fn decide(self, is_drained: bool, index: Index) -> Self {
        Self(self.0.max(index.0)).saying(is_drained)
    }

    /// Returns a statement with the same meaning that `reported` does not supersede.
    pub(crate) fn defend_against(self, reported: Self) -> Self {
        self.max(reported).saying(self.is_drained())
    }

    /// Returns a statement with the same meaning that supersedes one that was lost in a restore. A report from beyond
    /// `applied`, the known end of the log, is ignored: it is either a newer decision or meant to exhaust the versions.
    #[must_use]
    pub fn supersede_lost(self, reported: Self, applied: Index) -> Self {
        if reported.0 <= applied.0 { self.defend_against(reported) } else { self }
    }

    fn saying(self, is_drained: bool) -> Self {
        if self.is_drained() == is_drained { self } else { Self(self.0.saturating_add(1)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_forged_version_keeps_a_datacenter_drained() {
        for forged in [1, 2, u64::MAX - 2, u64::MAX - 1, u64::MAX].map(DrainStatement) {
            let defended = DrainStatement::default().defend_against(forged);
            assert!(defended >= forged && !defended.is_drained(), "{forged:?}");
        }
    }
}
