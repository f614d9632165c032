//! The quota: the size up to which the leader lets the state grow.
//!
//! Each server derives a quota from its memory and its disk, and the smallest applies. Only the leader checks it, before
//! it proposes a command, so applying the log and opening a larger state never depend on it.
//!
//! ```text
//!   0 ──── everything may grow ──── quota ──── the catalog and small parts may grow ──── quota + 25%
//! ```

use std::fmt;
use std::ops::Add;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::byte_size::format_bytes;

/// The configuration key that replaces the derived quota.
pub const QUOTA_SETTING: &str = "limits.state_max_bytes";

/// The largest quota. With the reserves on top of it, the state still fits the 4 GiB that servers transfer and restore.
pub const QUOTA_BYTES_MAX: u64 = 2816 << 20;

/// The memory for everything but the state: code, caches, requests, and what the allocator retains. A small server gives
/// it three quarters of what it has.
const OTHER_MEMORY_BYTES: u64 = 512 << 20;

/// Memory as a multiple of the quota. Beside the state and its reserve, a server holds the versions in its last snapshot
/// and in the one that it writes, which differ in every record that has changed since. A restore takes as much.
const MEMORY_FACTOR: u64 = 4;

/// Disk space as a multiple of the quota: three snapshots, a log of twice their size in pages that are up to half empty,
/// two backups, and the reserve of the state.
pub const DISK_FACTOR: u64 = 10;

/// The catalog may exceed the quota by the quota divided by this, if other parts have used it up.
const CATALOG_RESERVE_DIVISOR: u64 = 4;

/// A part may always grow to the quota divided by this, so that a runaway writer of keys stops no session or login.
const SMALL_PART_DIVISOR: u64 = 32;

/// The size of a state, or a change of it, in bytes of memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StateSize {
    /// Nodes, instances and checks.
    pub catalog: u64,
    /// Keys with their values.
    pub keys: u64,
    /// Sessions.
    pub sessions: u64,
    /// Tokens, policies and the other ACL objects.
    pub acls: u64,
    /// Prepared queries and configuration entries.
    pub other: u64,
}

/// The largest state that one server can hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerQuota {
    /// Its size.
    pub bytes: u64,
    /// What limits it.
    pub source: QuotaSource,
}

/// What limits the state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QuotaSource {
    /// The memory of the host or of the server's cgroup.
    Memory,
    /// The disk space that other programs leave.
    Disk,
    /// The largest state that can be restored.
    Maximum,
    /// [`QUOTA_SETTING`].
    Setting,
    /// A source that a later version has added.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The quota of a datacenter, which is the smallest among its servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatacenterQuota {
    /// The name of the server that has it.
    pub server: SmolStr,
    /// The quota of that server.
    pub quota: ServerQuota,
}

impl StateSize {
    /// Returns the sum of the parts.
    pub fn total(self) -> u64 {
        self.catalog + self.keys + self.sessions + self.acls + self.other
    }

    /// Returns by how much each part is larger than in `other`.
    #[must_use]
    pub fn saturating_sub(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    fn combine(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            catalog: combine(self.catalog, other.catalog),
            keys: combine(self.keys, other.keys),
            sessions: combine(self.sessions, other.sessions),
            acls: combine(self.acls, other.acls),
            other: combine(self.other, other.other),
        }
    }
}

impl Add for StateSize {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }
}

impl ServerQuota {
    /// Derives the quota of a server from its memory, and from the disk space for its log, snapshots and backups. What is
    /// `None` sets no limit.
    pub fn derive(memory_bytes: Option<u64>, disk_bytes: Option<u64>) -> Self {
        let mut quota = Self { bytes: QUOTA_BYTES_MAX, source: QuotaSource::Maximum };
        if let Some(memory) = memory_bytes {
            let for_state = memory - OTHER_MEMORY_BYTES.min(memory / 4 * 3);
            quota.lower_to(for_state / MEMORY_FACTOR, QuotaSource::Memory);
        }
        if let Some(disk) = disk_bytes {
            quota.lower_to(disk / DISK_FACTOR, QuotaSource::Disk);
        }
        quota
    }

    /// Returns the memory that a server with this quota has for states, if its memory has set the quota.
    pub fn memory_bytes(self) -> Option<u64> {
        (self.source == QuotaSource::Memory).then_some(self.bytes * MEMORY_FACTOR)
    }

    /// Returns whether a state of `size` may grow by `growth`.
    pub fn admits(self, size: StateSize, growth: StateSize) -> bool {
        let after = size + growth;
        if after.total() <= self.bytes {
            return true;
        }

        if growth.catalog > 0 {
            // Other parts that were larger before the quota applied do not take the reserve.
            let others = (after.total() - after.catalog).min(self.bytes);
            let bytes_max = self.bytes + self.bytes / CATALOG_RESERVE_DIVISOR;
            if after.catalog > self.bytes || after.catalog + others > bytes_max {
                return false;
            }
        }
        let parts = [
            (growth.keys, after.keys),
            (growth.sessions, after.sessions),
            (growth.acls, after.acls),
            (growth.other, after.other),
        ];
        parts.into_iter().all(|(added, bytes)| added == 0 || bytes <= self.bytes / SMALL_PART_DIVISOR)
    }

    fn lower_to(&mut self, bytes: u64, source: QuotaSource) {
        if bytes < self.bytes {
            *self = Self { bytes, source };
        }
    }
}

impl DatacenterQuota {
    /// Says how to get a larger quota, as a clause.
    pub fn remedy(&self) -> String {
        let server = &self.server;
        match self.quota.source {
            QuotaSource::Memory => format!("give {server} more memory ({QUOTA_SETTING} overrides the quota)"),
            QuotaSource::Disk => format!("give {server} more free disk space ({QUOTA_SETTING} overrides the quota)"),
            QuotaSource::Maximum => format!("move data to another datacenter ({QUOTA_SETTING} cannot be larger)"),
            QuotaSource::Setting | QuotaSource::Unknown => format!("raise {QUOTA_SETTING} on every server"),
        }
    }
}

/// The size and its reason, such as `64 MiB, set by the memory of s1`.
impl fmt::Display for DatacenterQuota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = format_bytes(self.quota.bytes);
        let server = &self.server;
        match self.quota.source {
            QuotaSource::Memory => write!(f, "{size}, set by the memory of {server}"),
            QuotaSource::Disk => write!(f, "{size}, set by the disk of {server}"),
            QuotaSource::Maximum => write!(f, "{size}, the maximum"),
            QuotaSource::Setting => write!(f, "{size}, set by the configuration of {server}"),
            QuotaSource::Unknown => write!(f, "{size}, set by {server}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const QUOTA: ServerQuota = ServerQuota { bytes: 3200, source: QuotaSource::Setting };

    fn size(catalog: u64, keys: u64, sessions: u64) -> StateSize {
        StateSize { catalog, keys, sessions, ..StateSize::default() }
    }

    #[test]
    fn the_scarcest_resource_sets_the_quota() {
        let cases = [
            (Some(256 * MIB), Some(1000 * MIB), 16 * MIB, QuotaSource::Memory),
            (Some(2560 * MIB), None, 512 * MIB, QuotaSource::Memory),
            (Some(8192 * MIB), Some(1000 * MIB), 100 * MIB, QuotaSource::Disk),
            (Some(u64::MAX), Some(u64::MAX), QUOTA_BYTES_MAX, QuotaSource::Maximum),
            (None, None, QUOTA_BYTES_MAX, QuotaSource::Maximum),
        ];
        for (memory, disk, bytes, source) in cases {
            assert_eq!(ServerQuota::derive(memory, disk), ServerQuota { bytes, source });
        }
    }

    #[test]
    fn a_runaway_part_stops_only_itself() {
        let cases = [
            ("up to the quota", size(0, 3100, 0), size(0, 100, 0), true),
            ("keys beyond it", size(0, 3101, 0), size(0, 100, 0), false),
            ("nothing added to a larger state", size(9000, 9000, 0), size(0, 0, 0), true),
            ("registrations beside full keys", size(2000, 1200, 0), size(800, 0, 0), true),
            ("the end of their reserve", size(2000, 1200, 0), size(801, 0, 0), false),
            ("registrations beside far too many keys", size(0, 9000, 0), size(800, 0, 0), true),
            ("a runaway catalog", size(3200, 0, 0), size(1, 0, 0), false),
            ("a few sessions beside full keys", size(0, 3200, 0), size(0, 0, 100), true),
            ("many sessions beside full keys", size(0, 3200, 100), size(0, 0, 1), false),
            ("keys that hide behind a registration", size(0, 3200, 0), size(1, 1, 0), false),
        ];
        for (name, before, growth, is_admitted) in cases {
            assert_eq!(QUOTA.admits(before, growth), is_admitted, "{name}");
        }
    }

    #[test]
    fn the_largest_admitted_state_can_be_restored() {
        let reserves = QUOTA_BYTES_MAX / CATALOG_RESERVE_DIVISOR + 4 * (QUOTA_BYTES_MAX / SMALL_PART_DIVISOR);
        assert!(QUOTA_BYTES_MAX + reserves + 128 * MIB <= 4096 * MIB);
    }
}
