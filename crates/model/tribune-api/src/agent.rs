//! Bodies of `/v1/agent/…`: service and check definitions, and information about the agent.

mod definition;
mod facts;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tribune_core::state::ProvisionalStatus;

pub use definition::{AgentCheckDefinition, DefinitionOrigin, ServiceDefinition};
pub use facts::{AgentFacts, StatsSection};

use crate::decode::{DecodeError, ObjectDecoder, parse_body};
use crate::diagnosis::{AgentFinding, BackupStatus};

/// The tag of a server that cannot vote because it is recovering its Raft log. The value names the step it is waiting
/// for.
pub const RECOVERY_TAG: &str = "raft_recovery";
/// The value of [`RECOVERY_TAG`] while the server waits for a leader to send the log.
pub const AWAITS_LOG: &str = "log";

/// The tag of a server that connects to another datacenter only through its siblings. The value is the first of those.
pub const WAN_BLOCKED_TAG: &str = "wan_blocked";

/// The tag of a server that has a provisional catalog and a full disk.
pub const DISK_FULL_TAG: &str = "disk_full";

/// The gossip tag of an agent that postpones checks, because it lacks file descriptors, memory, ports or processes.
pub const SHORTAGE_TAG: &str = "shortage";

/// The tag of a server whose last reload has failed. A client agent reports that only to its own callers, because a
/// faulty deployment would otherwise make every host send a message to all others.
pub const RELOAD_FAILED_TAG: &str = "reload_failed";

/// The effect of a force-leave. As in Consul, both have the status 200.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForceLeaveOutcome {
    /// The member has left.
    Left,
    /// Nothing was changed, because gossip has not marked the member as failed.
    StillAlive,
}

/// The tag with the zone of a server that has one. Unlike the catalog, it needs no leader.
pub const ZONE_TAG: &str = "zone";

/// The tag with the expiry of a server's certificate, in seconds since the Unix epoch.
pub const CERTIFICATE_END_TAG: &str = "tls_ends";

/// The tag with the time at which a server replaces an imported `auto_encrypt` CA, in seconds since the Unix epoch.
pub const IMPORTED_CA_END_TAG: &str = "ca_ends";

/// Body of `/v1/agent/check/update/:id`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CheckUpdate {
    /// `passing`, `warning` or `critical`.
    pub status: String,
    /// The check output.
    pub output: String,
}

impl CheckUpdate {
    /// Decodes a request body.
    pub fn from_body(body: &[u8]) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(parse_body(body)?)?;
        let read = Self { status: object.take_text(&["Status"])?, output: object.take_text(&["Output"])? };
        object.finish(read)
    }
}

/// Body of `/v1/agent/token/:name`. Does not implement `Debug`, so that the secret is never logged.
#[derive(Default)]
pub struct AgentTokenUpdate {
    /// The secret; empty to remove it.
    pub token: String,
}

impl AgentTokenUpdate {
    /// Decodes a request body.
    pub fn from_body(body: &[u8]) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(parse_body(body)?)?;
        let read = Self { token: object.take_text(&["Token"])? };
        object.finish(read)
    }
}

/// A member of the LAN gossip pool, or a server of the federation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct MemberBody {
    /// Member name. In the WAN pool, the datacenter is appended.
    pub name: String,
    /// IP address.
    pub addr: String,
    /// Gossip port.
    pub port: u16,
    /// Tags that the member advertises.
    pub tags: BTreeMap<String, String>,
    /// 0 none, 1 alive, 2 leaving, 3 left, 4 failed.
    pub status: u8,
    /// Oldest supported gossip protocol version.
    pub protocol_min: u8,
    /// Newest supported gossip protocol version.
    pub protocol_max: u8,
    /// Gossip protocol in use.
    pub protocol_cur: u8,
    /// Oldest supported membership protocol version.
    pub delegate_min: u8,
    /// Newest supported membership protocol version.
    pub delegate_max: u8,
    /// Membership protocol in use.
    pub delegate_cur: u8,
}

/// A server's provisional catalog, as operators see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ProvisionalSummary {
    /// When it started.
    pub since: jiff::Timestamp,
    /// The number of nodes that agents have changed in it and that differ from the server's log.
    pub differing_nodes: usize,
}

impl MemberBody {
    /// Returns the provisional catalog that this member announces, if the member is alive.
    pub fn provisional_catalog(&self) -> Option<ProvisionalSummary> {
        let is_alive = self.status == 1;
        if !is_alive {
            return None;
        }
        let status: ProvisionalStatus = self.tags.get(ProvisionalStatus::TAG)?.parse().ok()?;
        let since = jiff::Timestamp::from_second(status.since.try_into().ok()?).ok()?;
        Some(ProvisionalSummary { since, differing_nodes: status.differing_nodes })
    }
}

/// Body of `/v1/agent/self`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AgentSelf {
    /// The settings that most clients read.
    pub config: AgentSelfConfig,
    /// All settings, with secrets redacted.
    pub debug_config: BTreeMap<String, Value>,
    /// The node's network coordinate, if known.
    pub coord: Option<CoordinateBody>,
    /// The agent's own member entry.
    pub member: MemberBody,
    /// Statistics by section, as printed by `info`. [`AgentFacts`] reads those that programs act on.
    pub stats: BTreeMap<String, StatsSection>,
    /// Metadata of the node.
    pub meta: BTreeMap<String, String>,
    /// The backups of an enrolled server, which Consul does not have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// What only this agent has noticed, which Consul does not have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<AgentFinding>,
}

/// The part of `/v1/agent/self` that most clients read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AgentSelfConfig {
    /// The agent's datacenter.
    pub datacenter: String,
    /// The primary datacenter of the federation.
    #[serde(default)]
    pub primary_datacenter: String,
    /// Name of the node.
    pub node_name: String,
    /// UUID of the node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Source revision of the binary, or empty.
    pub revision: String,
    /// Whether the agent is a server.
    pub server: bool,
    /// Version that clients base decisions on.
    pub version: String,
    /// Build date of the binary.
    #[serde(default)]
    pub build_date: String,
}

/// A network coordinate (Vivaldi).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CoordinateBody {
    /// Position in seconds.
    pub vec: Vec<f64>,
    /// Error estimate; lower is better.
    pub error: f64,
    /// Correction in seconds.
    pub adjustment: f64,
    /// Distance from the plane in seconds.
    pub height: f64,
}

/// Body of `/v1/agent/metrics`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AgentMetrics {
    /// End of the interval, as `2006-01-02 15:04:05 +0000 UTC`.
    pub timestamp: String,
    /// Gauges, with their latest values.
    pub gauges: Vec<GaugeValue>,
    /// Points; always empty.
    pub points: Vec<GaugeValue>,
    /// Sums over the interval.
    pub counters: Vec<SampledValue>,
    /// Measurements over the interval.
    pub samples: Vec<SampledValue>,
}

/// The latest value of a gauge.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct GaugeValue {
    /// Dot-separated metric name.
    pub name: String,
    /// Value.
    pub value: f64,
    /// Labels.
    pub labels: BTreeMap<String, String>,
}

/// A counter or sample aggregated over an interval.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SampledValue {
    /// Dot-separated metric name.
    pub name: String,
    /// Number of observations.
    pub count: u64,
    /// Sum per second.
    pub rate: f64,
    /// Sum.
    pub sum: f64,
    /// Minimum.
    pub min: f64,
    /// Maximum.
    pub max: f64,
    /// Mean.
    pub mean: f64,
    /// Standard deviation.
    pub stddev: f64,
    /// Labels.
    pub labels: BTreeMap<String, String>,
}

/// Body of `/v1/agent/version`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AgentVersion {
    /// Source revision, or empty.
    #[serde(rename = "SHA")]
    pub sha: String,
    /// Build date.
    pub build_date: String,
    /// Human-readable form of the version that clients base decisions on.
    pub human_version: String,
    /// Tribune's own version.
    #[serde(default)]
    pub tribune: String,
    /// FIPS certification; always empty.
    #[serde(rename = "FIPS")]
    pub fips: String,
}
