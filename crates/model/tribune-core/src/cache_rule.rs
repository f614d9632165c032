//! The one rule for every cache of another node's answers. It omits how a cache stores and refreshes them.
//!
//! 1. **Never go back.** Per query and caller, a cache keeps the newest data that it has returned, and does not replace
//!    it with that of a server that lags ([`DataPosition`]).
//! 2. **Data is as good as it was when contact ended.** If it was current then, it is served at once, for up to
//!    [`OUTAGE_MAX`]. Anything older waits for the servers first, and is not served if it was older than
//!    [`UNVERIFIED_MAX`]. Earlier outages do not count toward that age.
//! 3. **A refusal is not an outage.** Nothing that is cached stands in for it.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::authority::Authority;
use crate::catalog::FoundRecords;
use crate::ids::Index;
use crate::state::Topic;
use crate::watch::WatchedTopics;

/// How long cached discovery is served while no server responds, unless a setting or the request has a limit. It leaves
/// the time to restore the servers from a backup.
pub const OUTAGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// How old data may have been when contact ended. The servers may long since have had other data.
pub const UNVERIFIED_MAX: Duration = Duration::from_secs(600);

/// How far a server that reports itself as current can be behind its leader, or behind another datacenter.
const UNREPORTED_LAG_MAX: Duration = Duration::from_secs(5);

/// Maximum number of datacenters in a position, which has to fit into a header.
const PARTS_MAX: usize = 128;

/// Orders the answers of different servers to one query of one caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataPosition {
    /// A hash of what must be equal for indexes to be comparable: the datacenters, their provisional catalogs, and the
    /// caller's rights. It omits the lineage of a log, which an absent service lacks. [`Self::lags`] tells a replaced log
    /// from an outdated copy by its age.
    history: u64,
    indexes: Vec<Index>,
}

impl DataPosition {
    /// Returns the position of an answer that one index of a log describes, including the caller's rights.
    pub fn of_index(index: Index) -> Self {
        Self { history: 0, indexes: vec![index] }
    }

    /// Returns the position of the records of `topic`, or `None` if they have no order. `context` is the index of
    /// whatever else has shaped the answer.
    pub fn of_records(parts: &[FoundRecords], topic: &Topic, context: Index) -> Option<Self> {
        if parts.len() > PARTS_MAX || parts.iter().any(|part| part.version.is_none()) {
            return None;
        }
        // A copy of the nodes has no index for one that was removed.
        let topics = WatchedTopics::new(if matches!(topic, Topic::Node(_)) { Topic::Nodes } else { topic.clone() });
        // Servers order the datacenters differently.
        let mut parts: Vec<&FoundRecords> = parts.iter().collect();
        parts.sort_by_key(|part| &part.datacenter);

        let mut history = DefaultHasher::new();
        topic.hash(&mut history);
        let mut indexes = vec![context];
        for FoundRecords { datacenter, state, authority, .. } in parts {
            let index = topics.data_index(state.view(authority));
            let rights = if let Authority::Token(token) = authority { token.rights.digest() } else { 0 };
            let (provisional, _) = state.provisional_position(index.max(context));
            (datacenter, provisional, rights).hash(&mut history);
            indexes.push(index);
        }
        Some(Self { history: history.finish(), indexes })
    }

    /// Parses the output of `Display`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.splitn(PARTS_MAX + 2, ',').map(|number| number.parse().ok());
        let history = numbers.next()??;
        let indexes = numbers.map(|number| number.map(Index)).collect::<Option<_>>()?;
        Some(Self { history, indexes })
    }

    /// Returns the size on the heap, in bytes.
    pub fn bytes(&self) -> usize {
        size_of_val(self.indexes.as_slice())
    }

    /// Returns whether some of the data is older than at `known`, and none is newer.
    pub fn precedes(&self, known: &Self) -> bool {
        self.history == known.history
            && self.indexes != known.indexes
            && self.indexes.iter().zip(&known.indexes).all(|(own, known)| own <= known)
    }

    /// Returns whether this is the answer of a server that has yet to reach `known`. The server reports `staleness`,
    /// and `known` was received `known_age` before it was asked.
    ///
    /// A server that has been current since then cannot lag. Its lower index means that the servers were replaced or
    /// have lost data, and must be believed.
    pub fn lags(&self, staleness: Duration, known: &Self, known_age: Duration) -> bool {
        self.precedes(known) && known_age < staleness.saturating_add(UNREPORTED_LAG_MAX)
    }
}

impl fmt::Display for DataPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.history)?;
        self.indexes.iter().try_for_each(|index| write!(f, ",{}", index.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_may_have_missed_the_known_data_lags() {
        let known = DataPosition::parse("7,10,20").unwrap();
        for (text, staleness, known_age, expected) in [
            ("7,9,20", 0, 1, true),
            ("7,10,19", 3600, 3599, true),
            ("7,9,20", 0, 6, false),
            ("7,10,20", 60, 1, false),
            ("7,9,21", 60, 1, false),
            ("8,9,20", 60, 1, false),
        ] {
            let position = DataPosition::parse(text).unwrap();
            assert_eq!(position.to_string(), text);
            let lags = position.lags(Duration::from_secs(staleness), &known, Duration::from_secs(known_age));
            assert_eq!(lags, expected, "{text}");
        }
    }

    #[test]
    fn invalid_and_excessive_positions_are_rejected() {
        for text in ["", "x", "1,", "1,-2", &["1"; PARTS_MAX + 3].join(",")] {
            assert_eq!(DataPosition::parse(text), None, "{text}");
        }
    }
}
