//! Orders the decisions of successive primaries about a name, or about the restrictions.
//!
//! Versions order the decisions of one primary. Another one, or one that was rebuilt, counts from what it happens to
//! know, and cannot ask the others because it does not believe them. A datacenter therefore starts a term whenever the
//! author changes, and a later term replaces an earlier one whatever their versions.

use serde::{Deserialize, Serialize};

use super::ClusterId;

/// A period in which one log makes the decisions. Terms are comparable only within a datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DecisionTerm {
    number: u64,
    /// The Raft cluster of the primary and the number of its own term. `None` if this datacenter decides.
    author: Option<(ClusterId, u64)>,
}

impl DecisionTerm {
    /// Returns the term of a decision that the Raft cluster `primary_log` has made in its term `reported`, or `None` if
    /// the report comes from a server that is a term behind.
    pub(super) fn following(&self, primary_log: &ClusterId, reported: &Self) -> Option<Self> {
        if let Some((log, number)) = &self.author
            && log == primary_log
            && reported.number < *number
        {
            return None;
        }
        Some(self.with_author(Some((primary_log.clone(), reported.number))))
    }

    /// Returns the term of a decision that this datacenter makes.
    pub(super) fn deciding(&self) -> Self {
        self.with_author(None)
    }

    /// Returns the next term of the same author.
    pub(super) fn successor(&self) -> Self {
        Self { number: self.number.saturating_add(1), author: self.author.clone() }
    }

    /// Returns whether a restore adds the decisions of an archive to those of this term. It does not if they may have
    /// been replaced.
    pub(crate) fn accepts_archived(&self, archived: &Self) -> bool {
        self.number == 0 || self == archived
    }

    fn with_author(&self, author: Option<(ClusterId, u64)>) -> Self {
        if self.author == author { self.clone() } else { Self { author, ..self.successor() } }
    }
}
