//! Traffic rules: the shares of a service's lookups that its tags get.
//!
//! A rule only changes the [ranks](crate::instance_rank) of the instances that an answer would have anyway, so it never
//! makes one empty. Priorities and zones choose within each tag. The instances that they choose all get one rank, and
//! an [`InstanceShare`] from which each protocol derives its weights.

mod split;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

pub use split::{InstanceTraffic, TagTraffic, TrafficSplit, split_traffic};

use crate::ids::FoldedName;
use crate::instance_rank::{InstanceRank, InstanceStanding};

/// Maximum number of tags in a rule. Every change of a service is sent to other nodes together with its rule.
pub const TRAFFIC_TAGS_MAX: usize = 32;

/// The settings of a `service-traffic` entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TrafficRule {
    /// The tags. An instance that has several of them counts for the first.
    pub shares: Vec<TagShare>,
}

/// One tag of a rule.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TagShare {
    /// The tag, which matches regardless of case.
    pub tag: SmolStr,
    /// Its share, relative to those of the other tags. 0 makes it a standby.
    pub share: u16,
}

/// What a rule makes of an instance. A role gets traffic only while no instance has a lower one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TrafficRole {
    /// Its tag has a share, or there is no rule.
    Active,
    /// Its tag has the share 0.
    Standby,
    /// It has none of the tags.
    Unlisted,
}

/// The claim of an instance that gets traffic under a rule. See [`traffic_fractions`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct InstanceShare {
    /// Identifies the instances that divide `share` among them.
    pub group: usize,
    /// The share of the group, at least 1.
    pub share: u16,
    /// The weight of the instance within its group, at least 1.
    pub weight: u16,
}

/// An instance to which a rule is applied.
#[derive(Debug, Clone, Copy)]
pub struct TrafficCandidate {
    /// The result of [`TrafficTagIndex::position_of`].
    pub tag: Option<usize>,
    /// Its rank among the instances with that tag.
    pub rank: InstanceRank,
    /// Its weight for its present health.
    pub weight: u16,
    /// Whether the client could connect to it. Otherwise it holds no share for its tag.
    pub is_usable: bool,
}

/// The positions of the tags in a rule.
#[derive(Debug, Clone, Default)]
pub struct TrafficTagIndex(BTreeMap<FoldedName, usize>);

impl TrafficRule {
    /// Returns the index that finds the tag of an instance.
    pub fn tag_index(&self) -> TrafficTagIndex {
        TrafficTagIndex(self.shares.iter().map(|it| FoldedName::new(&it.tag)).zip(0..).collect())
    }

    /// Returns the standing of each candidate. Unless none is usable, at least one gets a share.
    pub fn steer(&self, candidates: &[TrafficCandidate]) -> Vec<InstanceStanding> {
        let placed: Vec<_> = candidates.iter().map(|candidate| self.place(candidate)).collect();
        let usable = || placed.iter().zip(candidates).filter(|(_, it)| it.is_usable).map(|(placed, _)| *placed);
        let Some(best) = usable().map(|(rank, _)| rank).min() else {
            return placed.into_iter().map(|(rank, _)| InstanceStanding { rank, share: None }).collect();
        };

        let mut best_by_group = BTreeMap::new();
        for (rank, share) in usable().filter(|(rank, _)| rank.competes_with(best)) {
            let group_best = best_by_group.entry(share.group).or_insert(rank);
            *group_best = rank.min(*group_best);
        }

        let mut standings = Vec::with_capacity(candidates.len());
        for (&(rank, share), candidate) in placed.iter().zip(candidates) {
            let standing = if !rank.competes_with(best) {
                InstanceStanding { rank, share: None }
            } else if !candidate.is_usable {
                // A client of the other address family may get it, so a host name must not outrank it here.
                InstanceStanding { rank: best, share: None }
            } else if best_by_group.get(&share.group) == Some(&rank) {
                // Clients compare weights only within one rank.
                InstanceStanding { rank: best, share: Some(share) }
            } else {
                InstanceStanding { rank, share: None }
            };
            standings.push(standing);
        }
        standings
    }

    /// Returns the rank of a candidate with its role, and the share that it gets if it is chosen. Standbys have no
    /// shares to divide by, so they form one group, as do the unlisted instances.
    fn place(&self, candidate: &TrafficCandidate) -> (InstanceRank, InstanceShare) {
        let (role, group, share) = match candidate.tag.and_then(|tag| Some((tag, self.shares.get(tag)?.share))) {
            Some((_, 0)) => (TrafficRole::Standby, 0, 1),
            Some((tag, share)) => (TrafficRole::Active, tag, share),
            None => (TrafficRole::Unlisted, 0, 1),
        };
        (InstanceRank { role, ..candidate.rank }, InstanceShare { group, share, weight: candidate.weight.max(1) })
    }
}

impl TrafficTagIndex {
    /// Returns the position of the first tag in the rule that is among `tags`.
    pub fn position_of(&self, tags: &[impl AsRef<str>]) -> Option<usize> {
        if self.0.is_empty() {
            return None;
        }
        tags.iter().filter_map(|tag| self.0.get(&FoldedName::new(tag.as_ref()))).min().copied()
    }
}

/// Returns the fraction of the traffic that each instance gets, or 0 for one without a share.
///
/// Only the given instances count: a group without one gives its share away, and the fractions add up to 1.
pub fn traffic_fractions(shares: impl IntoIterator<Item = Option<InstanceShare>>) -> Vec<f64> {
    let shares: Vec<_> = shares.into_iter().collect();
    let mut group_weights = BTreeMap::<usize, f64>::new();
    let mut total = 0.0;
    for it in shares.iter().flatten() {
        if !group_weights.contains_key(&it.group) {
            total += f64::from(it.share);
        }
        *group_weights.entry(it.group).or_default() += f64::from(it.weight);
    }
    let fraction = |it: InstanceShare| f64::from(it.share) / total * f64::from(it.weight) / group_weights[&it.group];
    shares.iter().map(|share| share.map_or(0.0, fraction)).collect()
}

#[cfg(test)]
pub(crate) mod tests;
