//! Keeps stale watchers of the catalog at one server while the datacenter has no leader, and shortly afterward.
//!
//! That server's provisional catalog has changes that the log lacks until the agents have synced, and other servers use
//! the same indexes for other data. A watcher that moved could miss a change or see it reverted.

use std::time::Duration;

use tokio::time::Instant;

use crate::call::discovery::NodeEndpoint;

/// How long watchers stay once another server has a leader. A provisional catalog that lasts longer is still cut off.
const HANDOVER_MAX: Duration = Duration::from_secs(15);

/// The server that stale watchers prefer because of an outage.
#[derive(Default)]
pub(super) struct OutageAffinity {
    /// The first server that responded to one without having a leader.
    server: Option<NodeEndpoint>,
    /// When pings last found no server with a leader.
    outage_seen_at: Option<Instant>,
}

impl OutageAffinity {
    /// Records that a server without a leader has responded to a stale watcher.
    pub(super) fn note_response(&mut self, from: &NodeEndpoint) {
        self.server.get_or_insert_with(|| from.clone());
    }

    /// Records that no reachable server has a leader.
    pub(super) fn note_outage(&mut self, now: Instant) {
        self.outage_seen_at = Some(now);
    }

    /// Ends the preference for a server that has failed or follows the log again.
    pub(super) fn release(&mut self, endpoint: &NodeEndpoint) {
        self.server.take_if(|server| *server == *endpoint);
    }

    /// Returns whether stale watchers go to this server even if another one has a leader.
    pub(super) fn prefers(&self, endpoint: &NodeEndpoint, now: Instant) -> bool {
        self.server.as_ref() == Some(endpoint) && self.outage_seen_at.is_some_and(|seen| now < seen + HANDOVER_MAX)
    }
}
