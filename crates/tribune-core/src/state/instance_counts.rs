//! Instance counts by health: the summary that one datacenter sends to others.

use serde::{Deserialize, Serialize};

use super::State;
use crate::authority::Authority;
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

/// The instance counts that changed between two positions of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InstanceCountChanges {
    /// Services whose instances changed in any way, as they are now.
    pub changed: Vec<(ServiceName, InstanceCounts)>,
    /// Services without any instance left.
    pub removed: Vec<FoldedName>,
}

impl State {
    /// Returns the changes since `after`, or all counts if it is zero. Returns `None` if the tombstones no longer reach
    /// back that far, in which case the caller must restart from zero.
    pub fn instance_counts_after(&self, after: Index, authority: &Authority) -> Option<InstanceCountChanges> {
        if after > Index(0) && after < self.topics.service_tombstones.floor {
            return None;
        }
        let view = self.view(authority);
        let changed = self.services.iter().filter(|(_, service)| service.index > after);
        let changed = changed.filter_map(|(key, _)| {
            let name = view.service(key.as_str())?.name().clone();
            Some((name, InstanceCounts::count_statuses(view.instances(key.as_str()).map(|instance| instance.status()))))
        });
        let gone = self.topics.service_tombstones.indexes.iter();
        let gone = gone.filter(|(_, index)| after > Index(0) && **index > after).map(|(key, _)| key.clone());
        Some(InstanceCountChanges { changed: changed.collect(), removed: gone.collect() })
    }
}
