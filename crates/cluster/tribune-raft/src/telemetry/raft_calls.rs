//! Latency metrics for Raft calls, on both the client and the server side.

use std::time::Duration;

use metrics::{Counter, Histogram, counter, histogram};

use crate::transport::RaftMethod;

/// Metrics for a leader's appends to one follower. Heartbeats use a separate client and separate metrics.
#[derive(Debug)]
pub(crate) struct ReplicationMetrics {
    time: Histogram,
    entries: Counter,
}

impl ReplicationMetrics {
    /// Creates the metrics for appends sent to `peer` with this method.
    pub(crate) fn new(method: RaftMethod, peer: &str) -> Self {
        let peer = || peer.to_owned();
        match method {
            RaftMethod::Heartbeat => {
                Self { time: histogram!("raft.replication.heartbeat", "peer_id" => peer()), entries: Counter::noop() }
            }
            _ => Self {
                time: histogram!("raft.replication.appendEntries.rpc", "peer_id" => peer()),
                entries: counter!("raft.replication.appendEntries.logs", "peer_id" => peer()),
            },
        }
    }

    /// Records a completed append.
    pub(crate) fn record_append(&self, entries: usize, elapsed: Duration) {
        self.time.record(elapsed.as_secs_f64() * 1e3);
        self.entries.increment(entries as u64);
    }
}

/// Metrics for the calls that a server handles.
#[derive(Debug)]
pub(crate) struct ServedCallMetrics {
    append: Histogram,
    heartbeat: Histogram,
    vote: Histogram,
}

impl ServedCallMetrics {
    pub(crate) fn new() -> Self {
        Self {
            append: histogram!("raft.rpc.appendEntries"),
            heartbeat: histogram!("raft.rpc.processHeartbeat"),
            vote: histogram!("raft.rpc.requestVote"),
        }
    }

    pub(crate) fn record_call(&self, method: RaftMethod, elapsed: Duration) {
        let time = match method {
            RaftMethod::AppendEntries => &self.append,
            RaftMethod::Heartbeat => &self.heartbeat,
            RaftMethod::Vote => &self.vote,
            _ => return,
        };
        time.record(elapsed.as_secs_f64() * 1e3);
    }
}
