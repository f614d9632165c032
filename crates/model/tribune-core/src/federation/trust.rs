//! The trust level of a datacenter, and the restrictions that the federation shares.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::{SmolStr, StrExt as _};

use super::{ClusterId, DecisionTerm, matches_cased_pattern};
use crate::NAME_BYTES_MAX;
use crate::ids::DatacenterName;

/// Maximum number of patterns, including lifted ones. They are exchanged and recorded all at once.
pub const RESTRICTIONS_MAX: usize = 1024;

/// How far a datacenter is trusted, in ascending order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DatacenterTrust {
    /// It may read only exported services, and is believed only about itself.
    #[default]
    Restricted,
    /// The primary has not added it, so it has no admission. It may do what its tokens allow, but receives none.
    #[serde(rename = "not added")]
    NotAdded,
    /// It receives global tokens and relays requests.
    Trusted,
}

/// The name patterns of the restricted datacenters, each with a version and whether it is in force. A lifted pattern
/// stays as a tombstone, so that copies can be merged in any order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restrictions {
    term: DecisionTerm,
    versions: BTreeMap<SmolStr, PatternDecision>,
}

/// The latest decision about a pattern. The greater one wins a merge: the higher version, or else the restriction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PatternDecision {
    version: u64,
    is_restricted: bool,
}

impl Restrictions {
    /// Returns whether a text is a lowercase datacenter name, in which `*` may stand for any text.
    pub fn is_valid_pattern(pattern: &str) -> bool {
        (1..=NAME_BYTES_MAX).contains(&pattern.len())
            && pattern.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'*'))
    }

    /// Returns the patterns that are in force, in order.
    pub fn patterns(&self) -> impl Iterator<Item = &SmolStr> {
        self.versions.iter().filter(|(_, decision)| decision.is_restricted).map(|(pattern, _)| pattern)
    }

    /// Returns whether exactly this pattern is in force.
    pub fn contains(&self, pattern: &str) -> bool {
        self.versions.get(pattern).is_some_and(|decision| decision.is_restricted)
    }

    /// Returns the version of the pattern that is exactly this name, or 0 if there is none.
    pub(crate) fn version(&self, name: &DatacenterName) -> u64 {
        self.versions.get(name.as_str()).map_or(0, |decision| decision.version)
    }

    /// Returns whether a pattern that is in force matches a name.
    pub fn covers(&self, name: &DatacenterName) -> bool {
        let name = name.as_str().to_ascii_lowercase_smolstr();
        self.patterns().any(|pattern| matches_cased_pattern(pattern, &name))
    }

    /// Returns whether a pattern that is or was in force matches a name.
    pub fn has_ever_covered(&self, name: &DatacenterName) -> bool {
        let name = name.as_str().to_ascii_lowercase_smolstr();
        self.versions.keys().any(|pattern| matches_cased_pattern(pattern, &name))
    }

    /// Puts a pattern in force or lifts it. Does nothing if it is invalid or there is no room for it.
    pub fn set(&mut self, pattern: &SmolStr, is_restricted: bool) {
        if self.contains(pattern) != is_restricted {
            let version = self.versions.get(pattern).map_or(1, |decision| decision.version.saturating_add(1));
            self.term = self.term.deciding();
            self.raise(pattern, PatternDecision { version, is_restricted });
        }
    }

    /// Merges another copy of this datacenter's restrictions. The later term wins, and within a term the higher version
    /// of each pattern. A tie restricts, so no version can prevent a restriction.
    pub fn merge(&mut self, other: &Self) {
        if other.term >= self.term {
            self.merge_in_term(other, other.term.clone());
        }
    }

    /// Adopts the restrictions of the primary, whose Raft cluster is `primary_log`, in place of anyone else's.
    pub fn follow(&mut self, decided: &Self, primary_log: &ClusterId) {
        // A federation that has never had a restriction has nothing to record.
        if self.versions.is_empty() && decided.versions.is_empty() {
            return;
        }
        if let Some(term) = self.term.following(primary_log, &decided.term) {
            self.merge_in_term(decided, term);
        }
    }

    /// Merges what `sender` reports in a federation without ACLs, except the patterns that match its name. It could
    /// otherwise lift its restriction through a datacenter that has not heard of it yet.
    pub fn merge_report(&mut self, reported: &Self, sender: &DatacenterName) {
        let sender = sender.as_str().to_ascii_lowercase_smolstr();
        for (pattern, decision) in &reported.versions {
            if !matches_cased_pattern(pattern, &sender) {
                self.raise(pattern, *decision);
            }
        }
    }

    /// Adds the restrictions of a snapshot that is being restored.
    pub(crate) fn merge_archived(&mut self, archived: &Self) {
        if self.term.accepts_archived(&archived.term) {
            self.merge_in_term(archived, self.term.clone());
        }
    }

    fn merge_in_term(&mut self, other: &Self, term: DecisionTerm) {
        if self.term != term {
            *self = Self { term, versions: BTreeMap::new() };
        }
        for (pattern, decision) in &other.versions {
            self.raise(pattern, *decision);
        }
    }

    fn raise(&mut self, pattern: &SmolStr, decision: PatternDecision) {
        if let Some(known) = self.versions.get_mut(pattern) {
            *known = decision.max(*known);
        } else if self.versions.len() < RESTRICTIONS_MAX && Self::is_valid_pattern(pattern) {
            self.versions.insert(pattern.clone(), decision);
        }
    }
}

/// Logs, snapshots and messages hold a decision as a pair, without the names of its fields.
impl Serialize for PatternDecision {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.version, self.is_restricted).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for PatternDecision {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (version, is_restricted) = Deserialize::deserialize(deserializer)?;
        Ok(Self { version, is_restricted })
    }
}

impl fmt::Display for DatacenterTrust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Restricted => "restricted",
            Self::NotAdded => "not added",
            Self::Trusted => "trusted",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shops(version: u64, is_restricted: bool) -> Restrictions {
        let decision = PatternDecision { version, is_restricted };
        Restrictions { versions: [("shop-*".into(), decision)].into(), ..Restrictions::default() }
    }

    #[test]
    fn the_higher_version_wins_and_a_tie_restricts() {
        let shop = DatacenterName::new("shop-1").unwrap();
        let cases = [
            (shops(1, true), shops(2, false), false),
            (shops(3, true), shops(2, false), true),
            (shops(2, true), shops(2, false), true),
        ];
        for (one, other, expected) in cases {
            for (mut merged, offered) in [(one.clone(), &other), (other.clone(), &one)] {
                merged.merge(offered);
                assert_eq!(merged.covers(&shop), expected, "{one:?} {other:?}");
            }
        }

        let mut exhausted = shops(u64::MAX, false);
        exhausted.set(&"shop-*".into(), true);
        assert!(exhausted.covers(&shop));
    }

    #[test]
    fn the_primary_replaces_all_other_restrictions_for_good() {
        let log = ClusterId("primary".into());
        let earlier = shops(u64::MAX, true);
        let mut known = earlier.clone();
        known.follow(&shops(2, false), &log);
        known.set(&"local".into(), true);
        known.follow(&shops(2, false), &log);

        // Neither a lagging server of either datacenter nor a restore brings them back.
        known.follow(&shops(1, true), &log);
        known.merge(&earlier);
        known.merge_archived(&earlier);
        assert_eq!(known.patterns().next(), None);
    }

    #[test]
    fn merged_patterns_are_valid_and_limited_in_number() {
        let invalid = [String::new(), "A".to_owned(), "a".repeat(NAME_BYTES_MAX + 1)];
        let patterns = (0..=RESTRICTIONS_MAX).map(|number| format!("dc{number}")).chain(invalid);
        let mut merged = Restrictions::default();
        let decision = PatternDecision { version: 1, is_restricted: true };
        let versions = patterns.map(|pattern| (pattern.into(), decision)).collect();
        merged.merge(&Restrictions { versions, ..Restrictions::default() });
        assert_eq!(merged.patterns().filter(|pattern| pattern.starts_with("dc")).count(), RESTRICTIONS_MAX);
    }
}
