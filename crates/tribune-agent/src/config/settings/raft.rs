//! Raft and autopilot settings.

use std::time::Duration;

use tribune_core::autopilot;
use tribune_core::quota::{QUOTA_BYTES_MAX, QUOTA_SETTING};
use tribune_raft::RaftSettings;

use crate::config::Config;

pub(super) fn resolve_raft(config: &mut Config) -> RaftSettings {
    let mut raft = RaftSettings::default();
    let description = "number of log entries after which a snapshot is taken";
    read_entry_count(config, "raft_snapshot_threshold", &mut raft.snapshot_threshold, description);
    config.read("raft_snapshot_interval", &mut raft.snapshot_interval, "minimum time between snapshots");
    let description = "log entries retained after a snapshot";
    read_entry_count(config, "raft_trailing_logs", &mut raft.trailing_logs, description);
    let description = "the minimum election timeout, in units of 300 ms";
    config.read_within("performance.raft_multiplier", 1..=10, &mut raft.multiplier, description);
    let description = "how long a request waits for a leader, or on a client agent for a server, before it fails";
    config.read("performance.rpc_hold_timeout", &mut raft.rpc_hold_timeout, description);
    config.read("history_max_age", &mut raft.history_age_max, "how long servers retain the change history");
    let description = "maximum size of each server's change history, in bytes; the oldest entries are dropped first";
    config.read("history_max_bytes", &mut raft.history_bytes_max, description);
    raft.state_bytes_max = read_quota(config);
    raft
}

fn read_quota(config: &mut Config) -> Option<u64> {
    let mut bytes = 0;
    let description =
        "the size up to which the state may grow, in bytes; 0 derives it from the server's memory and disk";
    config.read_within(QUOTA_SETTING, 0..=QUOTA_BYTES_MAX.cast_signed(), &mut bytes, description);
    (bytes > 0).then_some(bytes)
}

/// Reads a number of log entries. As in Consul, zero keeps the default.
fn read_entry_count(config: &mut Config, key: &str, count: &mut u64, description: &'static str) {
    let written = config.get(key, *count, description);
    if written > 0 {
        *count = written;
    }
}

/// Long enough to start the agents of a whole datacenter.
const RESTORED_NODE_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) fn resolve_restored_node_timeout(config: &mut Config) -> Duration {
    let description = "how long nodes of a restored snapshot, with their services and locks, are retained until their \
                       agents rejoin";
    config.get("restored_node_timeout", RESTORED_NODE_TIMEOUT, description)
}

/// The initial configuration; afterwards `operator autopilot set-config` changes it.
pub(super) fn resolve_autopilot(config: &mut Config) -> autopilot::Config {
    let mut autopilot = autopilot::Config::default();
    let description = "whether failed servers are removed from the Raft peers when enough servers remain";
    config.read("autopilot.cleanup_dead_servers", &mut autopilot.cleanup_dead_servers, description);
    let description = "maximum time since last contact with the leader for a server to be healthy; the election \
                       timeout applies if it is longer";
    config.read("autopilot.last_contact_threshold", &mut autopilot.last_contact_threshold, description);

    let description = "maximum number of log entries that a healthy server may lag behind";
    config.read("autopilot.max_trailing_logs", &mut autopilot.max_trailing_logs, description);
    config.read(
        "autopilot.min_quorum",
        &mut autopilot.min_quorum,
        "minimum number of voters to keep when removing failed servers",
    );

    let description = "how long a new server must be healthy before it becomes a voter";
    config.read("autopilot.server_stabilization_time", &mut autopilot.server_stabilization_time, description);
    autopilot
}
