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

use crate::command::Command;
use crate::model::ServiceInstance;

/// The set of features that a server supports. Each level includes all lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u32")]
pub struct FeatureLevel(u32);

impl FeatureLevel {
    /// The commands that predate feature levels, which every server supports.
    pub const FIRST: Self = Self(1);

    /// Adds mesh services and multi-port services, and allows re-registering a node without a liveness check under a
    /// new ID.
    pub const MESH_ROLES: Self = Self(3);

    /// Restores that leave a [`RestoreMark`](crate::state::RestoreMark).
    pub const RESTORE_MARK: Self = Self(3);

    /// Adds ACLs.
    pub const ACCESS_CONTROL: Self = Self(4);

    /// Adds the links to other datacenters.
    pub const DATACENTER_LINKS: Self = Self(5);

    /// Adds hashed token secrets and the admission of datacenters.
    pub const HASHED_SECRETS: Self = Self(6);

    /// Remembers the addresses of agents whose nodes are removed.
    pub const DEPARTED_NODES: Self = Self(6);

    /// Adds [`Command::Degrade`].
    pub const DEGRADATIONS: Self = Self(6);

    /// Adds the directory of datacenters, promotions, configuration entries, and sameness groups in prepared queries.
    pub const FEDERATION: Self = Self(7);

    /// Adds [`Command::ShiftIndex`].
    pub const INDEX_SHIFT: Self = Self(8);

    /// Adds [`Command::SetTakeover`].
    pub const TAKEOVER: Self = Self(9);

    /// The level of this build. Level 2 adds [`Command::RaiseFeatureLevel`]; the constants above describe the others.
    pub const CURRENT: Self = Self(9);

    /// Parses the level that a server advertises, capped at [`FeatureLevel::CURRENT`]. A server that advertises none
    /// predates feature levels.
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
            Self::Register(registration) => level_of_services(registration.service.as_ref()),
            Self::Transaction(transaction) => level_of_services(transaction.written_services()),
            Self::PutQuery { query, .. } if query.service.uses_sameness_fields() => FeatureLevel::FEDERATION,
            Self::Deregister(_)
            | Self::SetAutopilot { .. }
            | Self::Kv(_)
            | Self::Session(_)
            | Self::PutCoordinates(_)
            | Self::PutQuery { .. }
            | Self::DeleteQuery(_) => FeatureLevel::FIRST,
            Self::Federation(_) | Self::Config(_) => FeatureLevel::FEDERATION,
            Self::ShiftIndex(_) => FeatureLevel::INDEX_SHIFT,
            Self::SetTakeover(_) => FeatureLevel::TAKEOVER,
            Self::Degrade(_) => FeatureLevel::DEGRADATIONS,
            Self::Acl(change) => change.feature_level(),
            Self::SetDatacenterLink { .. } => FeatureLevel::DATACENTER_LINKS,
            Self::RaiseFeatureLevel(level) => (*level).max(FeatureLevel(2)),
        }
    }
}

/// Returns the level that a server needs to represent these services fully.
fn level_of_services<'a>(services: impl IntoIterator<Item = &'a ServiceInstance>) -> FeatureLevel {
    let is_new = |service: &ServiceInstance| service.mesh.is_some() || !service.named_ports.is_empty();
    if services.into_iter().any(is_new) { FeatureLevel::MESH_ROLES } else { FeatureLevel::FIRST }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::command::{CommandOutcome, Registration};
    use crate::ids::{CheckId, Index, InstanceId, NodeName, ServiceName};
    use crate::model::{Check, HealthStatus, Node};
    use crate::state::{LIVENESS_CHECK, SnapshotRecord, State};
    use crate::txn::{CatalogOp, Transaction, TxnOp};

    #[test]
    fn the_oldest_server_decides_and_is_named() {
        let of = |levels: &[(&str, Option<&str>)]| {
            let servers = levels.iter().map(|(name, level)| (SmolStr::new(name), FeatureLevel::announced(*level)));
            let common = CommonFeatureLevel::of(servers);
            (common.level, common.held_back_by.join(" "))
        };
        let newest = FeatureLevel::CURRENT.to_string();
        assert_eq!(of(&[("a", Some(&newest)), ("b", None), ("c", Some("4"))]), (FeatureLevel::FIRST, "b".to_owned()));
        assert_eq!(of(&[("a", Some(&newest)), ("b", Some("77"))]), (FeatureLevel::CURRENT, String::new()));
        assert_eq!(of(&[("a", Some("two")), ("b", Some("0"))]).0, FeatureLevel::FIRST);
        assert_eq!(of(&[]).0, FeatureLevel::FIRST);
    }

    #[test]
    fn the_level_in_use_only_rises_and_goes_with_the_state() {
        let mut state = State::default();
        let raise = Command::RaiseFeatureLevel(FeatureLevel::CURRENT);
        assert_eq!(state.preview(&raise), CommandOutcome::Applied);
        assert_eq!(state.apply(Index(3), &raise).outcome, CommandOutcome::Applied);
        let lower = Command::RaiseFeatureLevel(FeatureLevel::FIRST);
        assert_eq!(state.apply(Index(4), &lower).outcome, CommandOutcome::Unchanged);
        assert_eq!(state.feature_level(), FeatureLevel::CURRENT);
        assert_eq!(State::from_records(state.records()), Ok(state.clone()));
        let mut restored = State::default();
        restored.take_over_from(&state, Index(5), None);
        assert_eq!(restored.feature_level(), FeatureLevel::CURRENT, "a restore does not forget it");
    }

    /// External monitors register a host again after it is reprovisioned.
    #[test]
    fn a_node_without_a_liveness_check_takes_another_id_once_all_servers_know_that_rule() {
        let node = |id: &str| Node { id: id.into(), ..Node::new(NodeName::new("ext").unwrap(), "10.0.0.1") };
        let register = |id| Command::from(Registration::new(node(id)));
        let mut state = State::default();
        state.apply(Index(1), &register("a"));
        assert!(matches!(state.apply(Index(2), &register("b")).outcome, CommandOutcome::Refused(_)));
        state.apply(Index(3), &Command::RaiseFeatureLevel(FeatureLevel::MESH_ROLES));
        assert_eq!(state.apply(Index(4), &register("b")).outcome, CommandOutcome::Applied);
        for (status, is_taken) in [(HealthStatus::Warning, true), (HealthStatus::Critical, false)] {
            let liveness = Check::new(CheckId::new(LIVENESS_CHECK).unwrap(), "alive", status);
            let checked = Registration { checks: vec![liveness], ..Registration::new(node("b")) };
            state.apply(Index(5), &checked.into());
            assert_eq!(matches!(state.preview(&register("c")), CommandOutcome::Refused(_)), is_taken, "{status}");
        }
    }

    #[test]
    fn what_older_servers_would_drop_needs_their_upgrade() {
        let mut service = ServiceInstance::new(InstanceId::new("p").unwrap(), ServiceName::new("p").unwrap());
        let level = |service: &ServiceInstance| {
            let node = Node::new(NodeName::new("n").unwrap(), "10.0.0.1");
            let on = Registration { service: Some(service.clone()), ..Registration::new(node) };
            let op = TxnOp::Service(on.node.name.clone(), CatalogOp::Set(Box::new(service.clone())));
            let alone = Command::from(on).feature_level();
            assert_eq!(Command::Transaction(Box::new(Transaction(vec![op]))).feature_level(), alone);
            alone
        };
        assert_eq!(level(&service), FeatureLevel::FIRST);
        service.mesh = Some(Arc::default());
        assert_eq!(level(&service), FeatureLevel::MESH_ROLES);
    }

    #[test]
    fn servers_of_the_first_level_can_read_a_state_that_uses_no_more() {
        let has_level = |record: SnapshotRecord| matches!(record, SnapshotRecord::FeatureLevel(_));
        assert!(!State::default().records().any(has_level));
    }

    #[test]
    fn a_newer_level_is_refused_with_a_reason() {
        let error = FeatureLevel::try_from(10).unwrap_err().to_string();
        assert_eq!(error, "feature level 10 is in use, but this version supports only up to level 9");
    }
}
