//! The changes that one datacenter streams to others: a summary of each service. The records follow as slices.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::checksum::StableChecksum;
use super::{SnapshotRecord, State};
use crate::authority::Authority;
use crate::check::is_maintenance_check;
use crate::ids::{FoldedName, Index, ServiceName};
use crate::model::HealthStatus;

/// The numbers of passing, warning and critical instances of a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceCounts {
    /// With all checks passing.
    pub passing: u32,
    /// Usable, with a warning.
    pub warning: u32,
    /// Not usable.
    pub critical: u32,
}

impl InstanceCounts {
    /// Counts instances by their status.
    pub fn count_statuses(statuses: impl Iterator<Item = HealthStatus>) -> Self {
        let mut tally = Self::default();
        for status in statuses {
            match status {
                HealthStatus::Passing => tally.passing += 1,
                HealthStatus::Warning => tally.warning += 1,
                HealthStatus::Critical => tally.critical += 1,
            }
        }
        tally
    }

    /// Returns the total number of instances.
    pub fn total(&self) -> u32 {
        self.passing + self.warning + self.critical
    }
}

/// The instances of a service as an overview counts them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u32; 4]", into = "[u32; 4]")]
pub struct OutlineCounts {
    /// Those that are not in maintenance.
    pub in_service: InstanceCounts,
    /// Those in maintenance.
    pub maintenance: u32,
}

impl From<[u32; 4]> for OutlineCounts {
    fn from([passing, warning, critical, maintenance]: [u32; 4]) -> Self {
        Self { in_service: InstanceCounts { passing, warning, critical }, maintenance }
    }
}

impl From<OutlineCounts> for [u32; 4] {
    fn from(OutlineCounts { in_service, maintenance }: OutlineCounts) -> Self {
        [in_service.passing, in_service.warning, in_service.critical, maintenance]
    }
}

/// A service without its instances.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceOutline {
    /// The name in its original case, for ACL checks.
    pub name: ServiceName,
    /// The index of its topic.
    pub index: Index,
    /// The sorted tags of its instances.
    pub tags: Vec<SmolStr>,
    /// The numbers of its instances.
    pub counts: OutlineCounts,
}

/// The summaries that changed between two positions of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SummaryChanges {
    /// Services whose instances changed in any way, as they are now.
    pub changed: Vec<ServiceOutline>,
    /// Services without any instance left.
    pub removed: Vec<FoldedName>,
}

impl ServiceOutline {
    /// Returns the share of this service in [`State::summary_checksum`].
    pub fn checksum(&self) -> u64 {
        service_checksum(&self.name.folded(), self.index)
    }
}

fn service_checksum(name: &FoldedName, index: Index) -> u64 {
    StableChecksum::default().text(name.as_str()).number(index.0).finish()
}

impl SnapshotRecord {
    /// Returns whether this record of a slice has an index above [`Index::MAX`], which no honest server sends.
    #[expect(clippy::wildcard_enum_match_arm, reason = "readers of a slice see the indexes of no other record")]
    pub fn has_excessive_index(&self) -> bool {
        let highest = match self {
            Self::Header { index, node_floor, service_floor } => *index.max(node_floor).max(service_floor),
            Self::Restored(mark) => mark.at.max(Index(mark.index_shift)),
            Self::Node(it) => it.created.max(it.modified),
            Self::Instance(it) => it.created.max(it.modified),
            Self::Check(it) => it.created.max(it.modified),
            Self::ConfigEntry(it) => it.created.max(it.modified),
            Self::Topic(_, index) => *index,
            _ => Index(0),
        };
        highest > Index::MAX
    }
}

impl State {
    /// Returns the changes to the visible services since `after`, or all their summaries if it is zero. Returns `None`
    /// if the tombstones no longer reach back that far, in which case the caller must restart from zero.
    pub fn summaries_after(&self, after: Index, is_visible: impl Fn(&FoldedName) -> bool) -> Option<SummaryChanges> {
        let mut changes = SummaryChanges::default();
        for key in self.services_changed_after(after)?.into_iter().filter(is_visible) {
            match self.outline(&key) {
                Some(outline) => changes.changed.push(outline),
                None => changes.removed.push(key),
            }
        }
        Some(changes)
    }

    /// Returns the names in [`State::summaries_after`], visible or not. While the journal reaches back to `after`, this
    /// takes time in proportion to the changes since then, and not to the number of services.
    pub fn services_changed_after(&self, after: Index) -> Option<BTreeSet<FoldedName>> {
        if after == Index(0) {
            return Some(self.services.keys().cloned().collect());
        }
        if self.topics.catalog <= after {
            return Some(BTreeSet::new());
        }
        // An index shift changes every service without a journal entry, but it also raises this floor.
        let tombstones = &self.topics.service_tombstones;
        if after < tombstones.floor {
            return None;
        }
        // A provisional catalog raises the index of a service that the log has changed even if it changes no record.
        if self.journal.covers(after) && self.provisional_origin().is_none() {
            return Some(self.journaled_services(after));
        }

        let existing = self.services.iter().map(|(key, service)| (key, &service.index));
        let changed = existing.chain(tombstones.indexes.iter()).filter(|(_, index)| **index > after);
        Some(changed.map(|(key, _)| key.clone()).collect())
    }

    /// Returns the summaries of the [failing services](State::failing_services).
    pub fn failing_outlines(&self) -> Vec<ServiceOutline> {
        self.failing_services().iter().filter_map(|key| self.outline(key)).collect()
    }

    /// Returns the services that have a tombstone.
    pub fn removed_services(&self) -> impl Iterator<Item = &FoldedName> {
        self.topics.service_tombstones.indexes.keys().filter(|key| !self.services.contains_key(*key))
    }

    /// Returns the wrapping sum of the checksums of the visible services, whose indexes are raised to `index_min`.
    /// It visits every service.
    pub fn summary_checksum(&self, index_min: Index, is_visible: impl Fn(&FoldedName) -> bool) -> u64 {
        let visible = self.services.iter().filter(|(key, _)| is_visible(key));
        visible.map(|(key, service)| service_checksum(key, service.index.max(index_min))).fold(0, u64::wrapping_add)
    }

    /// Returns the services that the journal's entries after an index have changed.
    fn journaled_services(&self, after: Index) -> BTreeSet<FoldedName> {
        let mut services: BTreeSet<_> = self.journal.rules_after(after).cloned().collect();
        let mut nodes = BTreeSet::new();
        for name in self.journal.after(after) {
            match &name.instance {
                Some((_, service)) => services.insert(service.folded()),
                None => nodes.insert(name.node.folded()),
            };
        }
        // A node changes all services on it. One that has come or gone since then has an entry of its own.
        for node in nodes.iter().filter_map(|key| self.nodes.get(key)) {
            services.extend(node.service_keys());
        }
        services
    }

    fn outline(&self, key: &FoldedName) -> Option<ServiceOutline> {
        let service = self.services.get(key)?;
        let name = service.name()?.clone();
        let tags = service.tags().cloned().collect();
        let counts = self.outline_counts(&name);
        Some(ServiceOutline { name, index: service.index, tags, counts })
    }

    fn outline_counts(&self, service: &ServiceName) -> OutlineCounts {
        let everything = Authority::Unrestricted;
        let mut maintenance = 0;
        let statuses = self.view(&everything).instances(service.as_str()).filter_map(|instance| {
            let mut checks = instance.node_checks().chain(instance.own_checks()).map(|check| &check.value);
            let is_planned =
                checks.any(|it| it.status == HealthStatus::Critical && is_maintenance_check(it.id.as_str()));
            maintenance += u32::from(is_planned);
            (!is_planned).then(|| instance.status())
        });
        let in_service = InstanceCounts::count_statuses(statuses);
        OutlineCounts { in_service, maintenance }
    }
}
