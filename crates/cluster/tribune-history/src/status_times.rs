//! The time at which each check entered its current status, retained longer than the changes themselves.

use serde::{Deserialize, Serialize};
use tribune_core::{Authority, Change, Check, HealthStatus, InstanceId, NodeName, RecordChange, State, Timestamp};

use crate::stable_hash::stable_hash;

/// Hashes of node, instance and check: the names would take ten times the memory.
type CheckHash = (u64, u64, u64);

/// The time at which a check entered its current status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatusSince {
    /// The exact time of the transition.
    At(Timestamp),
    /// An upper bound: the transition happened no later than this.
    Before(Timestamp),
}

impl StatusSince {
    /// Returns the time of the transition, if known exactly.
    pub fn exact(self) -> Option<Timestamp> {
        match self {
            Self::At(time) => Some(time),
            Self::Before(_) => None,
        }
    }

    /// Returns the exact time or the upper bound.
    pub fn time(self) -> Timestamp {
        match self {
            Self::At(time) | Self::Before(time) => time,
        }
    }
}

/// The time of the last status change of each check in the catalog.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct StatusTimes {
    times: imbl::OrdMap<CheckHash, (Timestamp, HealthStatus)>,
    /// The time since which no change has been missed.
    known_since: Timestamp,
}

fn node_hash(node: &NodeName) -> u64 {
    stable_hash(b'n', node.folded().as_str())
}

fn instance_hash(instance: Option<&InstanceId>) -> u64 {
    instance.map_or(0, |instance| stable_hash(b'i', instance.folded().as_str()))
}

impl StatusTimes {
    pub(crate) fn new(known_since: Timestamp) -> Self {
        Self { times: imbl::OrdMap::new(), known_since }
    }

    pub(crate) fn check_count(&self) -> usize {
        self.times.len()
    }

    /// Applies a change.
    pub(crate) fn follow(&mut self, change: &Change, time: Timestamp) {
        match change {
            Change::Check { node, check, owner, to, .. } => {
                let owner = instance_hash(owner.as_ref().map(|(instance, _)| instance));
                let hash = (node_hash(node), owner, stable_hash(b'c', check.folded().as_str()));
                match to {
                    Some(to) => drop(self.times.insert(hash, (time, *to))),
                    None => drop(self.times.remove(&hash)),
                }
            }
            Change::Instance { node, instance, what: RecordChange::Removed, .. } => {
                let node = node_hash(node);
                let instance = instance_hash(Some(instance));
                self.remove_range((node, instance, 0), (node, instance, u64::MAX));
            }
            Change::Node { node, what: RecordChange::Removed, .. } => {
                let node = node_hash(node);
                self.remove_range((node, 0, 0), (node, u64::MAX, u64::MAX));
            }
            Change::Node { .. }
            | Change::Instance { .. }
            | Change::Key { .. }
            | Change::Session { .. }
            | Change::Leader { .. }
            | Change::DatacenterLink { .. }
            | Change::Acl { .. }
            | Change::Config { .. }
            | Change::Purge(_) => {}
        }
    }

    fn remove_range(&mut self, first: CheckHash, last: CheckHash) {
        let gone: Vec<CheckHash> = self.times.range(first..=last).map(|(hash, _)| *hash).collect();
        for hash in gone {
            self.times.remove(&hash);
        }
    }

    /// After a gap, drops the entries that no longer match `state`.
    pub(crate) fn forget_all_but(&mut self, state: &State, time: Timestamp) {
        let authority = Authority::unrestricted();
        let checks = state.view(&authority).checks();
        let kept = checks.filter_map(|seen| {
            let hash = check_hash(&seen.node.value.name, &seen.check.value);
            let held = self.times.get(&hash)?;
            (held.1 == seen.check.value.status).then_some((hash, *held))
        });
        *self = Self { times: kept.collect(), known_since: time };
    }

    /// Returns when a check entered its current status.
    pub(crate) fn since(&self, node: &NodeName, check: &Check) -> StatusSince {
        match self.times.get(&check_hash(node, check)) {
            Some((time, status)) if *status == check.status => StatusSince::At(*time),
            _ => StatusSince::Before(self.known_since),
        }
    }
}

fn check_hash(node: &NodeName, check: &Check) -> CheckHash {
    (node_hash(node), instance_hash(check.service_id.as_ref()), stable_hash(b'c', check.id.folded().as_str()))
}
