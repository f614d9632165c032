//! Replica configuration: storage, identity, timeouts and limits.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tribune_core::{DatacenterName, NodeName};
use tribune_history::HistoryConfig;

use crate::transport::{NoTransport, RaftTransport};

/// The default datacenter.
const DATACENTER: &str = "dc1";

/// Default log size budget: about a second of reading at restart, and more than a briefly lagging server needs.
const LOG_BUDGET: u64 = 64 << 20;

/// The minimum election timeout at multiplier 1. After a heartbeat, every server refuses to vote for at least this long.
pub(crate) const ELECTION_TIMEOUT_BASE: Duration = Duration::from_millis(300);

/// How long a leader serves default reads alone after sending a request that a quorum acknowledged. Below
/// [`ELECTION_TIMEOUT_BASE`] by a margin for clock drift, so that it holds however the other servers are configured.
pub(crate) const READ_LEASE: Duration = Duration::from_millis(260);

/// Maximum heartbeat interval. It renews the lease in time, and satisfies a follower with any multiplier.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// How long a slow server may take to respond to a small request, including a handshake and several fsyncs. The same as
/// in Consul.
pub(crate) const RESPONSE_TIME_MAX: Duration = Duration::from_secs(10);

/// How long a write may take before the disk counts as hung, and its server as dead. No leader waits any longer.
pub const DISK_STALL_MAX: Duration = RESPONSE_TIME_MAX;

/// Configuration of a replica. [`Config::new`] returns the defaults; any field may be changed before starting.
#[derive(Debug, Clone)]
pub struct Config {
    /// Where the log, vote and snapshots are stored.
    pub storage: ReplicaStorage,
    /// This server.
    pub server: ServerInfo,
    /// The local datacenter. Calls from servers in other datacenters are rejected.
    pub datacenter: DatacenterName,
    /// The transport for calls to other servers.
    pub transport: Arc<dyn RaftTransport>,
    /// Whether an empty replica makes itself the only voter of a new datacenter. Otherwise it waits to be added to an
    /// existing one, or for [`crate::ClusterAdmin::bootstrap`]. Ignored if the replica has data.
    pub bootstrap: bool,
    /// Whether this server leads only while no other voter can.
    pub is_tie_breaker: bool,
    /// Time between two heartbeats of a leader. Must be well below `election_timeout_min`.
    pub heartbeat_interval: Duration,
    /// Minimum time without a heartbeat before a server starts an election or votes in one. At least 300 ms.
    pub election_timeout_min: Duration,
    /// Maximum time without a heartbeat before a server starts an election.
    pub election_timeout_max: Duration,
    /// See [`RaftSettings::snapshot_threshold`].
    pub snapshot_threshold: u64,
    /// See [`RaftSettings::snapshot_interval`].
    pub snapshot_interval: Duration,
    /// See [`RaftSettings::trailing_logs`].
    pub trailing_logs: u64,
    /// Log size in bytes that triggers a snapshot regardless of threshold and interval, unless the last snapshot is
    /// larger. Also the maximum size of the log retained behind a snapshot. Capped at a sixteenth of a small disk.
    pub log_budget: u64,
    /// See [`RaftSettings::rpc_hold_timeout`].
    pub rpc_hold_timeout: Duration,
    /// Number of log entries between state hash comparisons. Increased for large states.
    pub hash_interval: u64,
    /// Whether this server keeps a provisional catalog without a leader. If set,
    /// [`Replica::maintain_provisional`](crate::Replica::maintain_provisional) must be running, or one never ends.
    pub provisional_catalog: bool,
    /// Retention of the change history. Its directory is derived from the storage.
    pub history: HistoryConfig,
    /// See [`RaftSettings::state_bytes_max`].
    pub state_bytes_max: Option<u64>,
}

/// The replica settings that operators can configure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftSettings {
    /// Timeout multiplier, from 1 (fast machines and network) to 10. Values outside this range are clamped.
    pub multiplier: u8,
    /// Number of log entries that triggers a new snapshot.
    pub snapshot_threshold: u64,
    /// Minimum time between snapshots. Under heavy load, the threshold alone would saturate the disk with snapshots.
    pub snapshot_interval: Duration,
    /// Number of log entries retained behind a snapshot for lagging servers.
    pub trailing_logs: u64,
    /// How long a read or a proposal waits for a leader before it fails.
    pub rpc_hold_timeout: Duration,
    /// Maximum age of the change history.
    pub history_age_max: Duration,
    /// Maximum size of the change history, in bytes.
    pub history_bytes_max: u64,
    /// This server's quota, in place of the one that follows from its memory and its disk.
    pub state_bytes_max: Option<u64>,
}

impl Default for RaftSettings {
    fn default() -> Self {
        let history = HistoryConfig::default();
        Self {
            multiplier: 5,
            snapshot_threshold: 16_384,
            snapshot_interval: Duration::from_secs(30),
            trailing_logs: 10_240,
            rpc_hold_timeout: Duration::from_secs(7),
            history_age_max: history.age_max,
            history_bytes_max: history.bytes_max,
            state_bytes_max: None,
        }
    }
}

impl Config {
    /// Returns the default configuration for a server.
    pub fn new(storage: ReplicaStorage, server: ServerInfo) -> Self {
        Self::with_settings(storage, server, RaftSettings::default())
    }

    /// Returns the default configuration with the operator's settings applied.
    pub fn with_settings(storage: ReplicaStorage, server: ServerInfo, settings: RaftSettings) -> Self {
        let [heartbeat_interval, election_timeout_min, election_timeout_max] = raft_timeouts(settings.multiplier);
        Self {
            storage,
            server,
            datacenter: default_datacenter(),
            transport: Arc::new(NoTransport),
            bootstrap: false,
            is_tie_breaker: false,
            heartbeat_interval,
            election_timeout_min,
            election_timeout_max,
            snapshot_threshold: settings.snapshot_threshold,
            snapshot_interval: settings.snapshot_interval,
            trailing_logs: settings.trailing_logs,
            log_budget: LOG_BUDGET,
            rpc_hold_timeout: settings.rpc_hold_timeout,
            hash_interval: 4096,
            provisional_catalog: false,
            state_bytes_max: settings.state_bytes_max,
            history: HistoryConfig {
                directory: None,
                age_max: settings.history_age_max,
                bytes_max: settings.history_bytes_max,
            },
        }
    }

    /// Returns how long a server still counts as reachable without a response or heartbeat.
    pub(crate) fn contact_timeout(&self) -> Duration {
        self.election_timeout_max
    }

    /// Returns the time after which a heartbeat or a pre-vote is repeated. The earlier one can still succeed.
    pub(crate) fn retry_interval(&self) -> Duration {
        self.heartbeat_interval * 2
    }
}

/// Returns the heartbeat interval and the minimum and maximum election timeouts for a multiplier.
fn raft_timeouts(multiplier: u8) -> [Duration; 3] {
    let shortest = ELECTION_TIMEOUT_BASE * u32::from(multiplier.clamp(1, 10));
    [(shortest / 6).min(HEARTBEAT_INTERVAL_MAX), shortest, shortest * 3 / 2]
}

fn default_datacenter() -> DatacenterName {
    match DatacenterName::new(DATACENTER) {
        Ok(datacenter) => datacenter,
        Err(error) => unreachable!("{DATACENTER} is a valid datacenter name: {error}"),
    }
}

/// Where a replica stores its log, vote and snapshots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaStorage {
    /// In memory. All data is lost when the process exits.
    Memory,
    /// In this directory, which is created if it does not exist.
    Directory(PathBuf),
    /// On a simulated disk.
    #[cfg(feature = "testing")]
    Simulated(crate::simulation::SimulatedDisk),
}

/// The identity and address of a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerInfo {
    /// The server's persistent ID, a lowercase UUID.
    pub id: String,
    /// The name of the node it runs on.
    pub name: NodeName,
    /// The address for server-to-server traffic.
    pub address: SocketAddr,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_valid_and_grow_with_multiplier() {
        let mut before = [Duration::ZERO; 3];
        for multiplier in 1..=10 {
            let times = raft_timeouts(multiplier);
            let [heartbeat, shortest, longest] = times;
            assert!(heartbeat * 2 < shortest && shortest < longest, "{times:?}");
            assert!(heartbeat * 2 < READ_LEASE && READ_LEASE < shortest, "{times:?}");
            assert!(shortest > before[1] && longest > before[2], "{times:?}");
            before = times;
        }
        assert_eq!(raft_timeouts(0), raft_timeouts(1));
        assert_eq!(raft_timeouts(255), raft_timeouts(10));
    }
}
