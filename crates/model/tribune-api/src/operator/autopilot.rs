//! Bodies of `/v1/operator/autopilot/…`.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use tribune_core::autopilot::{AutopilotReport, Config, ServerHealth};
use tribune_core::membership::Liveness;
use tribune_core::quota::QuotaSource;
use tribune_core::{Authority, State, Versioned};

use crate::decode::{ObjectDecoder, or_default, parse_body};
use crate::duration::GoDuration;
use crate::error::ApiError;
use crate::timestamp::format_rfc3339;

/// Body of `/v1/operator/autopilot/configuration`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutopilotConfiguration {
    /// Whether failed servers are removed from the Raft configuration.
    pub cleanup_dead_servers: bool,
    /// Maximum time since the last contact for a server to count as healthy.
    pub last_contact_threshold: String,
    /// Maximum number of log entries by which a healthy server may lag.
    pub max_trailing_logs: u64,
    /// Removing failed servers never leaves fewer voters than this.
    pub min_quorum: u64,
    /// How long a server must be healthy before it becomes a voter.
    pub server_stabilization_time: String,
    /// Stored, but has no effect.
    pub redundancy_zone_tag: String,
    /// Stored, but has no effect.
    pub disable_upgrade_migration: bool,
    /// Stored, but has no effect.
    pub upgrade_version_tag: String,
    /// Index at which the configuration was created.
    pub create_index: u64,
    /// Index of the last modification.
    pub modify_index: u64,
}

/// Decodes an autopilot configuration from a request body. Omitted fields get their defaults, as in Consul.
pub fn decode_autopilot_configuration(body: &[u8]) -> Result<Config, ApiError> {
    let read = || {
        let mut object = ObjectDecoder::new(parse_body(body)?)?;
        let defaults = Config::default();
        let at_least_zero = |span: GoDuration| span.to_positive_duration().unwrap_or_default();
        let read = Config {
            cleanup_dead_servers: object.take_bool(&["CleanupDeadServers"])?.unwrap_or(defaults.cleanup_dead_servers),
            last_contact_threshold: object
                .take_go_duration(&["LastContactThreshold"])?
                .map_or(defaults.last_contact_threshold, at_least_zero),
            max_trailing_logs: object
                .take_integer(&["MaxTrailingLogs"], 0..=i64::MAX)?
                .map_or(defaults.max_trailing_logs, i64::unsigned_abs),
            min_quorum: object.take_count(&["MinQuorum"], u64::MAX)?,
            server_stabilization_time: object
                .take_go_duration(&["ServerStabilizationTime"])?
                .map_or(defaults.server_stabilization_time, at_least_zero),
            redundancy_zone_tag: object.take_text(&["RedundancyZoneTag"])?.into(),
            disable_upgrade_migration: object.take_bool(&["DisableUpgradeMigration"])?.unwrap_or(false),
            upgrade_version_tag: object.take_text(&["UpgradeVersionTag"])?.into(),
        };

        for index in ["CreateIndex", "ModifyIndex"] {
            object.take_count(&[index], u64::MAX)?;
        }
        object.finish(read)
    };
    read().map_err(|error| ApiError::bad_request(format!("Error parsing autopilot config: {error}")))
}

impl From<&Versioned<Config>> for AutopilotConfiguration {
    fn from(stored: &Versioned<Config>) -> Self {
        let config = &stored.value;
        Self {
            cleanup_dead_servers: config.cleanup_dead_servers,
            last_contact_threshold: GoDuration::from(config.last_contact_threshold).to_string(),
            max_trailing_logs: config.max_trailing_logs,
            min_quorum: config.min_quorum,
            server_stabilization_time: GoDuration::from(config.server_stabilization_time).to_string(),
            redundancy_zone_tag: config.redundancy_zone_tag.to_string(),
            disable_upgrade_migration: config.disable_upgrade_migration,
            upgrade_version_tag: config.upgrade_version_tag.to_string(),
            create_index: stored.created.0,
            modify_index: stored.modified.0,
        }
    }
}

/// Body of `/v1/operator/autopilot/health`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutopilotHealth {
    /// Whether all servers are healthy.
    pub healthy: bool,
    /// Number of additional voters that can fail without losing quorum.
    pub failure_tolerance: usize,
    /// The health of each server.
    #[serde(deserialize_with = "or_default")]
    pub servers: Vec<ServerHealthBody>,
}

/// The health of one server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServerHealthBody {
    /// Stable server ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Node name.
    pub name: String,
    /// Address at which other servers reach it.
    pub address: String,
    /// `alive`, `failed`, `left` or `none`.
    pub serf_status: String,
    /// The Consul version whose API it advertises.
    pub version: String,
    /// Whether the server is the leader.
    pub leader: bool,
    /// Time since the leader's last contact with it; `-1ns` when there was none.
    pub last_contact: String,
    /// Raft term of the server's last log entry.
    pub last_term: u64,
    /// Index of the server's last log entry.
    pub last_index: u64,
    /// Whether the server is healthy.
    pub healthy: bool,
    /// Whether the server is a voter.
    pub voter: bool,
    /// Time at which the server's health last changed.
    pub stable_since: String,
}

impl From<&AutopilotReport> for AutopilotHealth {
    fn from(report: &AutopilotReport) -> Self {
        Self {
            healthy: report.healthy,
            failure_tolerance: report.failure_tolerance,
            servers: report.servers.iter().map(ServerHealthBody::from).collect(),
        }
    }
}

impl From<&ServerHealth> for ServerHealthBody {
    fn from(server: &ServerHealth) -> Self {
        Self {
            id: server.id.to_string(),
            name: server.name.to_string(),
            address: server.address.to_string(),
            serf_status: serf_status_text(server.liveness).to_owned(),
            version: server.version.to_string(),
            leader: server.leader,
            last_contact: server.last_contact.map_or(GoDuration(-1), GoDuration::from).to_string(),
            last_term: server.last_term,
            last_index: server.last_index.0,
            healthy: server.healthy,
            voter: server.voter,
            stable_since: format_rfc3339(server.stable_since),
        }
    }
}

fn serf_status_text(liveness: Option<Liveness>) -> &'static str {
    match liveness {
        Some(Liveness::Alive) => "alive",
        Some(Liveness::Failed | Liveness::Missing | Liveness::Unconfirmed) => "failed",
        Some(Liveness::Left) => "left",
        None => "none",
    }
}

/// Body of `/v1/operator/autopilot/state`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutopilotState {
    /// Whether all servers are healthy.
    pub healthy: bool,
    /// Number of additional voters that can fail without losing quorum.
    pub failure_tolerance: usize,
    /// The failure tolerance if servers fail one at a time. Without redundancy zones it is the same.
    pub optimistic_failure_tolerance: usize,
    /// The servers by ID.
    #[serde(deserialize_with = "or_default")]
    pub servers: BTreeMap<String, AutopilotServer>,
    /// ID of the leader.
    pub leader: String,
    /// IDs of the voters.
    #[serde(deserialize_with = "or_default")]
    pub voters: Vec<String>,
    /// IDs of the read replicas, which never vote.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    pub read_replicas: Vec<String>,
    /// The rotation of the gossip key. Only in a datacenter with the built-in CA, whose leader rotates it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gossip_key: Option<GossipKeyStage>,
}

/// The stage of the rotation of the gossip key that follows an expulsion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GossipKeyStage {
    /// No expelled host has the key.
    Current,
    /// The hosts are fetching a new key.
    Installing,
    /// The hosts are starting to encrypt with it.
    Activating,
    /// The hosts are removing all other keys.
    Retiring,
    /// A stage that a later version has added. It counts as a rotation in progress.
    #[serde(other)]
    Unknown,
}

impl GossipKeyStage {
    /// Describes the step in progress, or returns `None` if there is none.
    pub fn progress(self) -> Option<&'static str> {
        match self {
            Self::Current => None,
            Self::Installing => Some("step 1 of 3, installing the new key"),
            Self::Activating => Some("step 2 of 3, switching to the new key"),
            Self::Retiring => Some("step 3 of 3, removing the old key"),
            Self::Unknown => Some("a step that only a newer CLI can describe"),
        }
    }
}

/// One server in [`AutopilotState`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutopilotServer {
    /// Stable server ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Node name.
    pub name: String,
    /// Address at which other servers reach it.
    pub address: String,
    /// `alive`, `failed`, `left` or `none`.
    pub node_status: String,
    /// The server's Tribune version.
    pub version: String,
    /// Time since the leader's last contact with it.
    pub last_contact: String,
    /// Raft term of the server's last log entry.
    pub last_term: u64,
    /// Index of the server's last log entry.
    pub last_index: u64,
    /// Whether the server is healthy.
    pub healthy: bool,
    /// Time at which the server's health last changed.
    pub stable_since: String,
    /// Whether the server is a read replica.
    pub read_replica: bool,
    /// Its role in Raft.
    pub status: AutopilotRole,
    /// The server's metadata.
    #[serde(deserialize_with = "or_default")]
    pub meta: BTreeMap<String, String>,
    /// `voter` or `read-replica`.
    pub node_type: String,
    /// Tribune's measurements, which Consul does not have.
    pub vitals: VitalsBody,
}

/// A server's role in Raft, as Autopilot reports it. It is displayed as in JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AutopilotRole {
    /// The leader, which also votes.
    Leader,
    /// A follower that votes.
    Voter,
    /// A read replica, or a server that has not been promoted yet.
    NonVoter,
    /// Autopilot has not reported the role.
    #[default]
    #[serde(rename = "")]
    Unknown,
    /// A role of a later version or of Consul, such as `staging`.
    #[serde(untagged)]
    Other(String),
}

impl AutopilotRole {
    /// Returns whether the server is known to count toward the quorum.
    pub fn is_voter(&self) -> bool {
        matches!(self, Self::Leader | Self::Voter)
    }
}

impl fmt::Display for AutopilotRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The state of a server's disk, data, clock and link to the leader. A time is zero until it has been measured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VitalsBody {
    /// The shortest of its recent fsyncs, in milliseconds.
    pub fsync_ms: u64,
    /// The shortest of the leader's recent round trips to it, in milliseconds.
    pub round_trip_ms: u64,
    /// Whether its disk has no room for clients' writes.
    pub disk_full: bool,
    /// Whether its state differs from that of the other servers at the same index.
    pub diverged: bool,
    /// How far its system clock is ahead of the time on which the servers agree, in milliseconds.
    pub clock_offset_ms: i64,
    /// Whether it has no agreed time, and so cannot tell what has expired.
    pub clock_unconfirmed: bool,
    /// The size of its state.
    pub state_bytes: u64,
    /// The largest state that it can hold. Zero if it has not reported one.
    pub quota_bytes: u64,
    /// What limits that size.
    pub quota_source: QuotaSource,
}

impl AutopilotState {
    /// Combines a report with the metadata of the servers' nodes in the catalog.
    pub fn new(report: &AutopilotReport, state: &State) -> Self {
        let view = state.view(&Authority::Unrestricted);
        let meta = |name: &str| {
            let meta = view.node(name)?.node().value.meta.iter();
            Some(meta.map(|(key, value)| (key.to_string(), value.to_string())).collect())
        };

        let ids = |predicate: fn(&ServerHealth) -> bool| {
            report.servers.iter().filter(|it| predicate(it)).map(|it| it.id.to_string()).collect()
        };
        let server = |it: &ServerHealth| {
            let mut server = AutopilotServer::new(it, meta(&it.name).unwrap_or_default());
            // The report is seconds old, in which a writer can fill the quota.
            if it.leader {
                server.vitals.state_bytes = state.size().total();
            }
            (it.id.to_string(), server)
        };
        Self {
            healthy: report.healthy,
            failure_tolerance: report.failure_tolerance,
            optimistic_failure_tolerance: report.failure_tolerance,
            servers: report.servers.iter().map(server).collect(),
            leader: report.leader.to_string(),
            voters: ids(|it| it.voter),
            read_replicas: ids(|it| it.read_replica),
            gossip_key: None,
        }
    }
}

impl AutopilotServer {
    fn new(server: &ServerHealth, meta: BTreeMap<String, String>) -> Self {
        let health = ServerHealthBody::from(server);
        let status = match (server.leader, server.voter) {
            (true, _) => AutopilotRole::Leader,
            (false, true) => AutopilotRole::Voter,
            (false, false) => AutopilotRole::NonVoter,
        };

        Self {
            id: health.id,
            name: health.name,
            address: health.address,
            node_status: health.serf_status,
            version: server.release.to_string(),
            last_contact: health.last_contact,
            last_term: health.last_term,
            last_index: health.last_index,
            healthy: health.healthy,
            stable_since: health.stable_since,
            read_replica: server.read_replica,
            status,
            meta,
            node_type: if server.read_replica { "read-replica" } else { "voter" }.to_owned(),
            vitals: VitalsBody {
                fsync_ms: server.vitals.fsync.as_millis() as u64,
                round_trip_ms: server.vitals.round_trip.as_millis() as u64,
                disk_full: server.vitals.is_disk_full,
                diverged: server.vitals.has_diverged,
                clock_offset_ms: server.vitals.clock.and_then(|clock| clock.offset_ms()).unwrap_or_default(),
                clock_unconfirmed: server.vitals.clock.is_some_and(|clock| clock.agreed.is_none()),
                state_bytes: server.vitals.state_bytes,
                quota_bytes: server.vitals.quota.map_or(0, |quota| quota.bytes),
                quota_source: server.vitals.quota.map(|quota| quota.source).unwrap_or_default(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::AutopilotRole;
    use super::GossipKeyStage;

    #[test]
    fn an_unknown_stage_is_a_rotation_in_progress() {
        let stage: GossipKeyStage = serde_json::from_str(r#""verifying""#).unwrap();
        assert!(stage.progress().is_some());
    }

    #[test]
    fn roles_keep_their_released_words_and_unknown_ones() {
        for (role, word, is_voter) in [
            (AutopilotRole::Leader, "leader", true),
            (AutopilotRole::Voter, "voter", true),
            (AutopilotRole::NonVoter, "non-voter", false),
            (AutopilotRole::Unknown, "", false),
            (AutopilotRole::Other("staging".to_owned()), "staging", false),
        ] {
            assert_eq!(serde_json::to_value(&role).unwrap(), word);
            assert_eq!(serde_json::from_value::<AutopilotRole>(word.into()).unwrap(), role);
            assert_eq!(role.to_string(), word);
            assert_eq!(role.is_voter(), is_voter);
        }
    }
}
