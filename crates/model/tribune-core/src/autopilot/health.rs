//! Server health and the cluster's failure tolerance.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::{AutopilotInput, AutopilotPeer, ServerHistory};
use crate::ids::Index;
use crate::membership::Liveness;
use crate::quota::ServerQuota;
use crate::time::{ClockReading, Timestamp};

/// The health of the servers of a datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AutopilotReport {
    /// Whether all servers are healthy.
    pub healthy: bool,
    /// Number of additional voters that may fail without loss of quorum.
    pub failure_tolerance: usize,
    /// The leader's id.
    pub leader: SmolStr,
    /// Each server, in the order of the Raft membership.
    pub servers: Vec<ServerHealth>,
}

/// The health of one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerHealth {
    /// The server's stable ID.
    pub id: SmolStr,
    /// The server's node name. Empty if no gossip member has its ID.
    pub name: SmolStr,
    /// The server's address.
    pub address: SmolStr,
    /// The Consul version that it advertises.
    pub version: SmolStr,
    /// The server's Tribune version.
    pub release: SmolStr,
    /// The server's gossip status, or `None` if no member has its ID.
    pub liveness: Option<Liveness>,
    /// Whether the server is the leader.
    pub leader: bool,
    /// Whether the server is a voter.
    pub voter: bool,
    /// Whether the server is a read replica, which never votes.
    pub read_replica: bool,
    /// Time since the server last responded to the leader.
    pub last_contact: Option<Duration>,
    /// The term of the server's last log entry.
    pub last_term: u64,
    /// The index of the server's last log entry.
    pub last_index: Index,
    /// Whether the server is healthy.
    pub healthy: bool,
    /// When `healthy` last changed.
    pub stable_since: Timestamp,
    /// Measurements that do not affect `healthy`.
    pub vitals: ServerVitals,
}

/// The state of a server's disk, data, clock and link to the leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerVitals {
    /// The shortest of its recent fsyncs. Zero until it has been measured.
    pub fsync: Duration,
    /// The shortest of the leader's recent round trips to it. Zero until it has been measured.
    pub round_trip: Duration,
    /// Whether its disk has no room for clients' writes.
    pub is_disk_full: bool,
    /// Whether its state differs from that of the other servers at the same index.
    pub has_diverged: bool,
    /// Its clocks when it last responded.
    pub clock: Option<ClockReading>,
    /// Whether it leads only while no other voter can.
    pub is_tie_breaker: bool,
    /// The size of its state.
    #[serde(default)]
    pub state_bytes: u64,
    /// The largest state that it can hold, if it has reported one.
    #[serde(default)]
    pub quota: Option<ServerQuota>,
}

/// Returns whether a server is alive, responds to the leader, keeps up with the log and has lost no entries.
pub(super) fn is_healthy(peer: &AutopilotPeer, input: AutopilotInput<'_>) -> bool {
    let alive = input.find_member(&peer.id).is_some_and(|member| member.liveness == Liveness::Alive);
    let behind = input.cluster.last_index.0.saturating_sub(peer.matched.0);
    let keeps_up = !peer.is_stale && behind <= input.config.max_trailing_logs;
    alive && responds_to_leader(peer, input) && !peer.lost_log && keeps_up
}

/// Returns whether a server has responded to the leader recently.
pub(super) fn responds_to_leader(peer: &AutopilotPeer, input: AutopilotInput<'_>) -> bool {
    // A server that is fast enough for Raft must be healthy, or it would never be promoted over a slow link.
    let threshold = input.config.last_contact_threshold.max(input.cluster.election_timeout);
    peer.last_contact.is_some_and(|contact| contact <= threshold)
}

/// Returns the quorum size for this many voters.
pub(super) fn quorum_size(voters: usize) -> usize {
    voters / 2 + 1
}

pub(super) fn health_report(
    histories: &BTreeMap<SmolStr, ServerHistory>,
    input: AutopilotInput<'_>,
) -> AutopilotReport {
    let cluster = input.cluster;
    let servers: Vec<ServerHealth> = cluster.peers.iter().map(|peer| server_health(peer, histories, input)).collect();
    let voters = servers.iter().filter(|server| server.voter).count();
    let healthy_voters = servers.iter().filter(|server| server.voter && server.healthy).count();
    AutopilotReport {
        healthy: !servers.is_empty() && servers.iter().all(|server| server.healthy),
        failure_tolerance: healthy_voters.saturating_sub(quorum_size(voters)),
        leader: cluster.leader.clone(),
        servers,
    }
}

fn server_health(
    peer: &AutopilotPeer,
    histories: &BTreeMap<SmolStr, ServerHistory>,
    input: AutopilotInput<'_>,
) -> ServerHealth {
    let member = input.find_member(&peer.id);
    let seen = histories.get(&peer.id);
    ServerHealth {
        id: peer.id.clone(),
        name: member.map(|member| member.name.clone()).unwrap_or_default(),
        address: member.map_or(&peer.address, |member| &member.address).clone(),
        version: member.map(|member| member.version.clone()).unwrap_or_default(),
        release: member.map(|member| member.release.clone()).unwrap_or_default(),
        liveness: member.map(|member| member.liveness),
        leader: peer.id == input.cluster.leader,
        voter: peer.voter,
        read_replica: member.is_some_and(|member| member.read_replica),
        last_contact: peer.last_contact,
        // An entry counts as matched only if it has the leader's term on both servers.
        last_term: peer.last_contact.map_or(0, |_| input.cluster.term),
        last_index: peer.matched,
        healthy: seen.is_some_and(|seen| seen.healthy),
        stable_since: seen.map(|seen| seen.since).unwrap_or_default(),
        vitals: peer.vitals,
    }
}
