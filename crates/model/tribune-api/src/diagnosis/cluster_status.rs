//! The facts about a datacenter at one point in time. `tribune status -format=json` prints them.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tribune_core::takeover::ActiveRegistry;

use super::{AgentFinding, IdleConsulStatus, IdleTribuneStatus, Problem, ProblemKind, QuotaStatus};
use crate::acl::StrandedInstance;
use crate::agent::ProvisionalSummary;
use crate::ca::CaStatusBody;
use crate::federation::DatacenterBody;
use crate::invitation::InvitationBody;
use crate::kv_replication::KvCopyBody;
use crate::node_lease::NodeLeaseBody;
use crate::operator::{AutopilotRole, GossipKeyStage, VitalsBody};
use crate::takeover::TakeoverRoute;
use crate::traffic::{TrafficRuleBody, UnsteeredAgents};

/// The status of a datacenter, its view of the other datacenters, and its critical checks.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClusterStatus {
    /// The datacenter that is described.
    pub datacenter: String,
    /// Whether that is not the agent's datacenter. What only gossip or an agent of it knows is then missing.
    pub is_remote: bool,
    /// The queried agent.
    pub node: String,
    /// Whether there is a leader.
    pub has_leader: bool,
    /// Number of additional voters that may fail; `None` without a leader.
    pub failure_tolerance: Option<usize>,
    /// The highest `bootstrap_expect` of the running servers, or zero if it is not known.
    pub expected_servers: usize,
    /// The servers that have not left.
    pub servers: Vec<ServerStatus>,
    /// The size of the state and its quota, or `None` if they are not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota: Option<QuotaStatus>,
    /// The datacenters, or `None` if the server runs Consul.
    pub datacenters: Option<Vec<DatacenterBody>>,
    /// The problems that the server found in the federation. The JSON output has them among the other problems.
    #[serde(skip)]
    pub federation_problems: Vec<Problem>,
    /// The critical checks, except those of nodes and instances in maintenance.
    pub critical_checks: Vec<CriticalCheck>,
    /// The services that have a critical instance and no usable one. Instances in maintenance count as neither.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub down_services: Vec<String>,
    /// The traffic rules that the token may read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub traffic_rules: Vec<TrafficRuleBody>,
    /// The agents and datacenters that would ignore a traffic rule.
    #[serde(skip)]
    pub unsteered: UnsteeredAgents,
    /// The nodes and instances in maintenance.
    pub maintenance: Vec<MaintenanceStatus>,
    /// Failed nodes that the mass-failure guard keeps in service.
    pub kept_nodes: Vec<String>,
    /// Live agents that announce that their check results do not reach the servers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stalled_nodes: Vec<String>,
    /// The nodes that fail to keep their idle Consul agent current during a migration.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failing_handbacks: Vec<String>,
    /// The nodes that have not been cleaned up after a migration.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub awaiting_clean_up: Vec<String>,
    /// Nodes that an agent has registered but that have no liveness check, so that their failure would go unnoticed.
    pub unmonitored_nodes: Vec<String>,
    /// The nodes whose agents postpone checks, because they lack file descriptors, memory, ports or processes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exhausted_nodes: Vec<String>,
    /// The status of ACL replication from the primary datacenter, or `None` if this datacenter does not replicate.
    pub acl_copy: Option<AclCopy>,
    /// The prefixes of keys that are copied from other datacenters, as far as the token may read them.
    #[serde(rename = "KVCopies", skip_serializing_if = "Vec::is_empty")]
    pub kv_copies: Vec<KvCopyBody>,
    /// This agent's node, with the reason, if ACLs deny its registration.
    #[serde(rename = "NodeBlockedByACLs")]
    pub blocked_node: BTreeMap<String, String>,
    /// This agent's services and checks that ACLs deny, with the reasons.
    #[serde(rename = "BlockedByACLs")]
    pub blocked_by_acls: BTreeMap<String, String>,
    /// Changed keys that a reload of this agent could not apply, with the remedy.
    pub unapplied_keys: BTreeMap<String, String>,
    /// Whether the last reload of this agent has failed.
    pub reload_failed: bool,
    /// Invalid definitions that this agent skipped, as a map from source location to reason.
    pub left_out: BTreeMap<String, String>,
    /// What this agent and the running servers have noticed, by their names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub findings: BTreeMap<String, Vec<AgentFinding>>,
    /// The failed servers at whose address another datacenter responds, with that address.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub foreign_servers: BTreeMap<String, String>,
    /// This agent's Nacos server, or `None` if it is disabled or not known.
    pub nacos: Option<NacosStatus>,
    /// This agent's xDS server, or `None` if it is disabled or not known.
    pub xds: Option<XdsStatus>,
    /// The zone that this agent's DNS prefers, or `None` if it has no preference or that is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preferred_zone: Option<String>,
    /// This agent's alerts, or `None` if it has no webhook or that is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alerts: Option<AlertStatus>,
    /// An agent that has a webhook, if this one is a server without one.
    #[serde(skip)]
    pub webhook_elsewhere: Option<String>,
    /// The leases of nodes without an agent.
    pub leases: Vec<NodeLeaseBody>,
    /// The instances whose token is gone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stranded: Vec<StrandedInstance>,
    /// Number of invitations that can still be redeemed, or `None` if it is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_invitations: Option<usize>,
    /// All invitations that the servers still store. `tribune invite list` prints them.
    #[serde(skip)]
    pub invitations: Vec<InvitationBody>,
    /// The enrolled hosts that have not left, and of which gossip knows nothing, except clients that it saw fail.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_hosts: Vec<String>,
    /// The live members that are not enrolled, although all hosts must be.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unenrolled_members: Vec<String>,
    /// The servers that are still enrolled, although they have left or were removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub departed_servers: Vec<String>,
    /// Number of enrolled hosts that are not absent, or `None` if it is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enrolled_hosts: Option<usize>,
    /// The backups of the queried server, or `None` if it is not an enrolled server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// The last rotation of the built-in CA, or `None` if there is no such CA or it is not known.
    #[serde(rename = "CA", skip_serializing_if = "Option::is_none")]
    pub ca: Option<CaStatusBody>,
    /// The rotation of the gossip key, in a datacenter with the built-in CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gossip_key: Option<GossipKeyStage>,
    /// Where the agent sends requests during a migration from Consul. While that is Consul, nothing else is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub takeover: Option<TakeoverRoute>,
    /// How each other datacenter is reached during a migration.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub takeover_routes: BTreeMap<String, String>,
    /// What is wrong with the idle Consul during a migration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_consul: Option<IdleConsulStatus>,
    /// Tribune's own cluster while Consul is in charge, or `None` if it is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_tribune: Option<IdleTribuneStatus>,
    /// Whether the agent is enrolled, and yet allows requests without a token.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allows_anonymous: bool,
    /// Queries that failed, with the reasons.
    pub unanswered: Vec<FailedQuery>,
}

/// A server of the datacenter.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServerStatus {
    /// The node name.
    pub name: String,
    /// The IP address.
    pub address: String,
    /// Its role in Raft.
    pub role: AutopilotRole,
    /// Whether gossip reports it as alive.
    pub is_alive: bool,
    /// Whether Autopilot considers it healthy. Without a leader, whether it is alive.
    pub is_healthy: bool,
    /// The time at which its health last changed.
    pub since: Option<Timestamp>,
    /// Number of log entries by which it trails the leader.
    pub lag: Option<u64>,
    /// Milliseconds since the leader last heard from it.
    pub last_contact_ms: Option<u64>,
    /// The step that the server must complete before it can vote again: `log` or `voters`. `None` if its Raft log is
    /// complete.
    pub recovery_awaits: Option<String>,
    /// A datacenter that it reaches only through the other servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked_from: Option<String>,
    /// Whether its last reload has failed.
    pub reload_failed: bool,
    /// Its provisional catalog, if it has one.
    pub provisional: Option<ProvisionalSummary>,
    /// Whether it never votes.
    pub is_read_replica: bool,
    /// Whether it leads only while no other voter can.
    pub is_tie_breaker: bool,
    /// Its zone, if it announces one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The state of its disk, data, clock and link to the leader.
    pub vitals: VitalsBody,
    /// The version that it runs.
    pub version: String,
    /// When its certificate expires.
    pub certificate_ends: Option<Timestamp>,
    /// When it replaces the CA that was imported from Consul.
    #[serde(rename = "ImportedCAEnds", skip_serializing_if = "Option::is_none")]
    pub imported_ca_ends: Option<Timestamp>,
}

/// The status of ACL replication from the primary datacenter.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct AclCopy {
    /// The primary datacenter.
    pub source: String,
    /// The time of the last successful replication, or `None` if there was none.
    pub confirmed: Option<Timestamp>,
    /// The reason replication is currently failing.
    pub error: Option<String>,
}

/// The load of an agent's Nacos server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NacosStatus {
    /// The HTTP port, or zero without a listener.
    pub port: u64,
    /// Number of gRPC clients.
    pub connections: u64,
    /// Number of instances that its clients keep alive.
    pub ephemeral_instances: u64,
    /// Number of services and configurations that its clients follow. Only `info` shows it.
    #[serde(skip)]
    pub watches: u64,
}

/// The load of an agent's xDS server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct XdsStatus {
    /// The port, or zero without a listener.
    pub port: u64,
    /// Number of open streams.
    pub streams: u64,
    /// Number of subscriptions that they share. Only `info` shows it.
    #[serde(skip)]
    pub watches: u64,
}

/// The alerts of an agent that has a webhook.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct AlertStatus {
    /// Number of open alerts in the datacenter. A client agent does not know it.
    pub open: Option<u64>,
    /// Why the last request to the webhook has failed, if it has.
    pub error: Option<String>,
}

/// A critical check.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CriticalCheck {
    /// The node that it is on.
    pub node: String,
    /// Its ID.
    #[serde(rename = "CheckID")]
    pub check_id: String,
    /// Its name.
    pub name: String,
    /// The service it belongs to, or empty.
    pub service: String,
    /// The time it became critical, or `None` if that was before the responding server started.
    pub since: Option<Timestamp>,
    /// The first line of its output.
    pub output: String,
    /// The cause of the failure, followed by what was probed.
    pub cause: String,
}

/// A node or instance in maintenance.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct MaintenanceStatus {
    /// The node.
    pub node: String,
    /// The instance, or empty for the whole node.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// See [`CriticalCheck::since`].
    pub since: Option<Timestamp>,
    /// Empty if none was given.
    pub reason: String,
}

/// How current the backups of a server are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct BackupStatus {
    /// When the last one was saved, if any.
    pub saved: Option<Timestamp>,
    /// The same, or else when the server was set up.
    pub unsaved_since: Timestamp,
    /// Whether the CA has been rotated since the last one.
    #[serde(rename = "HasOldCA")]
    pub has_old_ca: bool,
    /// Whether the last attempt to save one failed.
    pub has_failed: bool,
    /// Set if the last one took the place of others that should have been kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortfall: Option<BackupShortfall>,
}

/// How many backups a disk has room for, if that is too few.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct BackupShortfall {
    /// The number of backups that remain.
    pub kept: usize,
    /// The number that the job should keep.
    pub wanted: usize,
}

/// A request for facts that failed.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct FailedQuery {
    /// What it would have read, such as "the members".
    pub subject: &'static str,
    /// The error message.
    pub reason: String,
    /// Whether the token lacks the permission.
    pub is_denied: bool,
}

impl ClusterStatus {
    /// Returns whether the datacenter is known to be a copy from `init -restore -rehearse`.
    pub fn is_rehearsal(&self) -> bool {
        self.federation_problems.iter().any(|problem| problem.kind == ProblemKind::Rehearsal)
    }

    /// Returns whether the agent passes requests to Consul, or holds them.
    pub fn is_proxied(&self) -> bool {
        self.takeover.is_some_and(|route| route.paused || route.registry == ActiveRegistry::Consul)
    }
}
