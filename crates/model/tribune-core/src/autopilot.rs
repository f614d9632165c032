//! Autopilot: derives Raft membership, voter status and server health from the gossip members and the leader's view of
//! its peers.
//!
//! ```text
//!   members (gossip) ─┐
//!   peers (Raft)     ─┼─▶ Autopilot::run_round ─▶ AutopilotReport (healthy? how many may fail?)
//!   Config (the log) ─┘                         └▶ at most one AutopilotStep: add, promote, demote, remove
//! ```
//!
//! Only the leader runs rounds, and it takes one step per round so that the next round sees the result. A new leader
//! starts without history and therefore waits the full stabilization time before it promotes or removes a server.
//! Redundancy zones and upgrade migration are not implemented; their settings are stored so that clients can read them
//! back.
//!
//! A dead voter is removed before its replacement votes, unless `min_quorum` forbids it. With four voters, two healthy
//! servers would lose quorum if the new one failed too.

mod fitness;
mod health;
mod planner;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::feature_level::{CommonFeatureLevel, FeatureLevel};
use crate::ids::Index;
use crate::membership::Liveness;
use crate::time::Timestamp;

pub use fitness::{LeaderFitness, TIE_BREAKER_TAG};
pub use health::{AutopilotReport, ServerHealth, ServerVitals};

/// The autopilot configuration, set by operators and replicated to all servers through the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// Whether failed servers are removed from the Raft cluster when enough others remain.
    pub cleanup_dead_servers: bool,
    /// A server is unhealthy if the time since its last contact with the leader exceeds both this and a few heartbeat
    /// intervals.
    pub last_contact_threshold: Duration,
    /// Maximum number of log entries that a healthy server may trail the leader by.
    pub max_trailing_logs: u64,
    /// Minimum number of voters to keep when removing failed servers.
    pub min_quorum: u64,
    /// How long a new server must be healthy before it becomes a voter.
    pub server_stabilization_time: Duration,
    /// Stored but unused.
    pub redundancy_zone_tag: SmolStr,
    /// Stored but unused.
    pub disable_upgrade_migration: bool,
    /// Stored but unused.
    pub upgrade_version_tag: SmolStr,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            cleanup_dead_servers: true,
            last_contact_threshold: Duration::from_millis(200),
            max_trailing_logs: 250,
            min_quorum: 0,
            server_stabilization_time: Duration::from_secs(10),
            redundancy_zone_tag: SmolStr::default(),
            disable_upgrade_migration: false,
            upgrade_version_tag: SmolStr::default(),
        }
    }
}

/// A server as seen by gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AutopilotMember {
    /// The server's stable ID, the same as in Raft.
    pub id: SmolStr,
    /// The server's node name.
    pub name: SmolStr,
    /// The server's `ip:port`.
    pub address: SmolStr,
    /// The Consul version that it advertises.
    pub version: SmolStr,
    /// The server's Tribune version.
    pub release: SmolStr,
    /// The feature level that it supports.
    pub feature_level: FeatureLevel,
    /// The server's gossip status.
    pub liveness: Liveness,
    /// Whether the server only replicates and never votes.
    pub read_replica: bool,
    /// Whether the server is a tie-breaker.
    pub tie_breaker: bool,
}

/// A server of the Raft cluster, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AutopilotPeer {
    /// The server's stable ID.
    pub id: SmolStr,
    /// The server's address in the Raft membership.
    pub address: SmolStr,
    /// Whether the server is a voter.
    pub voter: bool,
    /// The last log entry it is known to have (Raft's match index).
    pub matched: Index,
    /// Time since the server last responded to the leader: zero for the leader itself, `None` if it has never
    /// responded.
    pub last_contact: Option<Duration>,
    /// Whether the server has lost log entries that it had acknowledged.
    pub lost_log: bool,
    /// Whether it has reported that its state is too far behind, however few entries it lacks.
    pub is_stale: bool,
    /// Measurements for the report.
    pub vitals: ServerVitals,
}

/// The Raft cluster as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AutopilotCluster {
    /// The leader's term.
    pub term: u64,
    /// The leader's id.
    pub leader: SmolStr,
    /// The last entry of the leader's log.
    pub last_index: Index,
    /// The leader's minimum election timeout.
    pub election_timeout: Duration,
    /// All voters and learners, the leader included.
    pub peers: Vec<AutopilotPeer>,
}

/// The input of one round.
#[derive(Debug, Clone, Copy)]
pub struct AutopilotInput<'a> {
    /// The servers among the gossip members, this one included.
    pub members: &'a [AutopilotMember],
    /// The Raft cluster.
    pub cluster: &'a AutopilotCluster,
    /// The current configuration.
    pub config: &'a Config,
    /// The expected initial number of servers. Until there are this many voters, new servers are promoted without the
    /// stabilization time.
    pub bootstrap_expect: usize,
}

/// One change of the Raft membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AutopilotStep {
    /// Add this member as a learner: it gets the log and does not vote yet.
    AddLearner(SmolStr),
    /// Make this learner a voter.
    Promote(SmolStr),
    /// Make this voter a learner.
    Demote(SmolStr),
    /// Remove this server.
    Remove(SmolStr, RemovalReason),
}

/// The reason for removing a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalReason {
    /// The server left gracefully.
    Left,
    /// The server stopped responding.
    Failed,
    /// No gossip member has its ID.
    NotAMember,
    /// The server restarted without its log and must be added again.
    LostLog,
}

/// The result of one round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AutopilotRound {
    /// The health of the servers.
    pub report: AutopilotReport,
    /// The next membership change, if any.
    pub step: Option<AutopilotStep>,
    /// The feature level that all servers support.
    pub features: CommonFeatureLevel,
}

/// State carried between rounds: how long each server has been healthy, unhealthy or dead.
#[derive(Debug, Clone, Default)]
pub struct Autopilot {
    histories: BTreeMap<SmolStr, ServerHistory>,
}

/// The health of one server over the last rounds.
#[derive(Debug, Clone, Copy)]
struct ServerHistory {
    healthy: bool,
    /// When `healthy` last changed.
    since: Timestamp,
    /// When the server's status became failed or unknown.
    dead_since: Option<Timestamp>,
    /// Whether this leader has ever seen it in gossip. One that restarted may not know the servers that failed earlier.
    was_member: bool,
}

impl Autopilot {
    /// Updates the histories and returns the health report and the next step.
    pub fn run_round(&mut self, now: Timestamp, input: AutopilotInput<'_>) -> AutopilotRound {
        self.update_histories(now, input);
        let report = health::health_report(&self.histories, input);
        let step = planner::next_step(&self.histories, now, input);
        AutopilotRound { report, step, features: input.common_features() }
    }

    fn update_histories(&mut self, now: Timestamp, input: AutopilotInput<'_>) {
        let before = std::mem::take(&mut self.histories);
        for peer in &input.cluster.peers {
            let healthy = health::is_healthy(peer, input);
            let dead = input.removal_reason(&peer.id).is_some();
            let old = before.get(&peer.id);
            let since = old.filter(|old| old.healthy == healthy).map_or(now, |old| old.since);
            let dead_since = dead.then(|| old.and_then(|old| old.dead_since).unwrap_or(now));
            let was_member = input.find_member(&peer.id).is_some() || old.is_some_and(|old| old.was_member);
            self.histories.insert(peer.id.clone(), ServerHistory { healthy, since, dead_since, was_member });
        }
    }
}

impl<'a> AutopilotInput<'a> {
    /// Returns the member with this ID, preferring a live one if there are several.
    fn find_member(&self, id: &str) -> Option<&'a AutopilotMember> {
        let mut with_id = self.members.iter().filter(|member| member.id == id);
        let first = with_id.next()?;
        Some(with_id.find(|member| member.liveness == Liveness::Alive).unwrap_or(first))
    }

    /// Returns the feature level that all Raft peers support, including non-voters and failed servers, which must be
    /// able to catch up when they return. A peer without a gossip member counts as the oldest level.
    fn common_features(&self) -> CommonFeatureLevel {
        CommonFeatureLevel::of(self.cluster.peers.iter().map(|peer| match self.find_member(&peer.id) {
            Some(member) => (member.name.clone(), member.feature_level),
            None => (peer.id.clone(), FeatureLevel::FIRST),
        }))
    }

    /// Returns the reason to remove a server, if any.
    fn removal_reason(&self, id: &str) -> Option<RemovalReason> {
        match self.find_member(id).map(|member| member.liveness) {
            Some(Liveness::Alive | Liveness::Unconfirmed) => None,
            Some(Liveness::Failed | Liveness::Missing) => Some(RemovalReason::Failed),
            Some(Liveness::Left) => Some(RemovalReason::Left),
            None => Some(RemovalReason::NotAMember),
        }
    }
}

#[cfg(test)]
mod tests;
