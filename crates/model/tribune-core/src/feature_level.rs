//! Feature levels: a single number that identifies the commands a server supports.
//!
//! A server stops at a log entry that it cannot decode, because skipping it would make its state diverge. In a
//! mixed-version cluster, the leader therefore proposes only commands that every server supports. The level in use is
//! part of the state, and a server with a lower level does not start on that state.
//!
//! When adding a command, or a field that changes a command's behavior, raise [`FeatureLevel::CURRENT`] and return the
//! new level from [`Command::feature_level`].

use std::fmt;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::acl::{AclChange, AclObject};
use crate::command::Command;
use crate::config_entry::ConfigKind;

/// The set of features that a server supports. Each level includes all lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u32")]
pub struct FeatureLevel(u32);

impl FeatureLevel {
    /// The commands of the first release, which every server supports. Stored data may also hold the levels 2 and 3,
    /// which add nothing to these.
    pub const FIRST: Self = Self(1);

    /// Purging values from the history.
    pub const HISTORY_PURGE: Self = Self(4);

    /// Configuration entries of the kind `service-traffic`.
    pub const TRAFFIC_RULES: Self = Self(5);

    /// Auth methods of the type `oidc`. An older server would show their client secret to every reader of ACLs.
    pub const PEOPLE: Self = Self(6);

    /// The level of this build.
    pub const CURRENT: Self = Self::PEOPLE;

    /// A level for tests, in place of that of a later version. This build neither advertises nor decodes it.
    #[doc(hidden)]
    pub const UNRELEASED: Self = Self(Self::CURRENT.0 + 1);

    /// Parses the level that a server advertises, capped at [`FeatureLevel::CURRENT`]. A missing or invalid level
    /// counts as the first.
    pub fn announced(text: Option<&str>) -> Self {
        let level = text.and_then(|text| text.parse().ok()).unwrap_or(Self::FIRST.0);
        Self(level).clamp(Self::FIRST, Self::CURRENT)
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A log or snapshot requires a feature level that this build does not support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "feature level {0} is in use, but this version supports only up to level {current}",
    current = FeatureLevel::CURRENT
)]
pub struct NewerFeatureLevel(u32);

impl TryFrom<u32> for FeatureLevel {
    type Error = NewerFeatureLevel;

    fn try_from(level: u32) -> Result<Self, NewerFeatureLevel> {
        if level > Self::CURRENT.0 { Err(NewerFeatureLevel(level)) } else { Ok(Self(level)) }
    }
}

/// The feature level that all servers of a datacenter support.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CommonFeatureLevel {
    /// The lowest of their levels.
    pub level: FeatureLevel,
    /// The names of the servers at this level, if it is below the level of this build.
    pub held_back_by: Vec<SmolStr>,
}

impl CommonFeatureLevel {
    /// Computes the common level from server names and levels.
    pub fn of(servers: impl IntoIterator<Item = (SmolStr, FeatureLevel)>) -> Self {
        let servers: Vec<_> = servers.into_iter().collect();
        let level = servers.iter().map(|(_, level)| *level).min().unwrap_or_default();
        let behind = servers.into_iter().filter(|(_, other)| *other == level && level < FeatureLevel::CURRENT);
        Self { level, held_back_by: behind.map(|(name, _)| name).collect() }
    }
}

impl Command {
    /// Returns the level that a server needs to decode this command and apply it consistently.
    pub fn feature_level(&self) -> FeatureLevel {
        match self {
            Self::Config(change) if change.kind() == ConfigKind::ServiceTraffic => FeatureLevel::TRAFFIC_RULES,
            Self::Acl(change) if stores_oidc_method(change) => FeatureLevel::PEOPLE,
            Self::Register(_)
            | Self::Deregister(_)
            | Self::Degrade(_)
            | Self::Transaction(_)
            | Self::SetAutopilot { .. }
            | Self::Kv(_)
            | Self::Session(_)
            | Self::PutCoordinates(_)
            | Self::PutQuery { .. }
            | Self::DeleteQuery(_)
            | Self::Federation(_)
            | Self::Config(_)
            | Self::ShiftIndex(_)
            | Self::SetTakeover(_)
            | Self::SetBackupSecret(_)
            | Self::Acl(_)
            | Self::ChangeAlerts(_)
            | Self::KvReplication(_)
            | Self::SetDatacenterLink { .. } => FeatureLevel::FIRST,
            Self::PurgeHistory(_) => FeatureLevel::HISTORY_PURGE,
            Self::RaiseFeatureLevel(level) => *level,
        }
    }
}

fn stores_oidc_method(change: &AclChange) -> bool {
    matches!(change, AclChange::Put { object: AclObject::AuthMethod(method), .. } if method.is_oidc())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::CommandOutcome;
    use crate::ids::Index;
    use crate::state::{RestoreMark, SnapshotRecord, State};

    #[test]
    fn common_level_is_the_lowest_and_names_its_servers() {
        let previous = FeatureLevel(FeatureLevel::CURRENT.0 - 1);
        let common = CommonFeatureLevel::of([("a".into(), FeatureLevel::CURRENT), ("b".into(), previous)]);
        assert_eq!(common, CommonFeatureLevel { level: previous, held_back_by: vec!["b".into()] });

        assert!(CommonFeatureLevel::of([("a".into(), FeatureLevel::CURRENT)]).held_back_by.is_empty());
        assert_eq!(CommonFeatureLevel::of([]).level, FeatureLevel::FIRST);
    }

    #[test]
    fn announced_level_is_clamped_to_supported_levels() {
        assert_eq!(FeatureLevel::announced(Some(&FeatureLevel::UNRELEASED.to_string())), FeatureLevel::CURRENT);
        for invalid in [None, Some("two"), Some("0")] {
            assert_eq!(FeatureLevel::announced(invalid), FeatureLevel::FIRST);
        }
    }

    #[test]
    fn level_only_rises_and_survives_snapshot_and_restore() {
        let mut state = State::default();
        let raise = Command::RaiseFeatureLevel(FeatureLevel::UNRELEASED);
        assert_eq!(state.preview(&raise), CommandOutcome::Applied);
        assert_eq!(state.apply(Index(3), &raise).outcome, CommandOutcome::Applied);

        let lower = Command::RaiseFeatureLevel(FeatureLevel::FIRST);
        assert_eq!(state.apply(Index(4), &lower).outcome, CommandOutcome::Unchanged);
        assert_eq!(State::from_records(state.records()), Ok(state.clone()));

        let mut restored = State::default();
        restored.take_over_from(&state, RestoreMark { at: Index(5), ..RestoreMark::default() });
        assert_eq!(restored.feature_level(), FeatureLevel::UNRELEASED);
    }

    #[test]
    fn snapshot_omits_the_first_level() {
        let has_level = |record: SnapshotRecord| matches!(record, SnapshotRecord::FeatureLevel(_));
        assert!(!State::default().records().any(has_level));
    }

    #[test]
    fn newer_level_is_rejected_with_a_reason() {
        let error = FeatureLevel::try_from(FeatureLevel::UNRELEASED.0).unwrap_err().to_string();
        assert_eq!(error, "feature level 7 is in use, but this version supports only up to level 6");
    }
}
