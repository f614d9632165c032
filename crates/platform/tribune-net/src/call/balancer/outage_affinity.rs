//! Keeps stale discovery at one server while the datacenter has no leader, and until its provisional catalog ends.
//!
//! That catalog has changes that the log lacks until the agents have synced, and other servers use the same indexes for
//! other data. A reader that moved could miss a change or see it reverted.

use std::time::Duration;

use http::Response;
use tokio::time::Instant;

use crate::call::discovery::NodeEndpoint;
use crate::call::response_markers::{has_no_leader_hint, has_provisional_hint, is_leaderless};

/// How long the server has to catch up once another has a leader. After that it counts as cut off.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// The server that stale discovery prefers because of an outage.
#[derive(Default)]
pub(super) struct OutageAffinity {
    /// The first server that reported a provisional catalog.
    server: Option<NodeEndpoint>,
    /// Whether that catalog also has the committed changes.
    follows_log: bool,
    outage: OutageStage,
    /// When such a server last failed.
    lost_at: Option<Instant>,
}

/// The last period in which no reachable server had a leader.
#[derive(Default)]
enum OutageStage {
    #[default]
    None,
    Ongoing,
    EndedAt(Instant),
}

impl OutageAffinity {
    /// Records what any response says about its server.
    pub(super) fn note_response<B>(&mut self, from: &NodeEndpoint, response: &Response<B>) {
        let has_leader = !has_no_leader_hint(response) && !is_leaderless(response);
        if has_leader && matches!(self.outage, OutageStage::Ongoing) {
            self.outage = OutageStage::EndedAt(Instant::now());
        }
        if !has_provisional_hint(response) {
            self.server.take_if(|server| *server == *from);
        } else if *self.server.get_or_insert_with(|| from.clone()) == *from {
            self.follows_log = has_leader;
        }
    }

    /// Records that no reachable server has a leader.
    pub(super) fn note_outage(&mut self) {
        self.outage = OutageStage::Ongoing;
    }

    /// Ends the preference for a server that has failed.
    pub(super) fn note_failure(&mut self, endpoint: &NodeEndpoint) {
        if self.server.take_if(|server| *server == *endpoint).is_some() {
            self.lost_at = Some(Instant::now());
        }
    }

    /// Returns whether a query from this time may have the index of a provisional catalog that is lost. No shift will
    /// raise the log above it.
    pub(super) fn was_lost_since(&self, started: Instant) -> bool {
        self.lost_at.is_some_and(|lost| started < lost)
    }

    /// Moves the preferred server to the front, or forgets it if it is not listed.
    pub(super) fn reorder(&mut self, order: &mut [NodeEndpoint]) {
        self.server.take_if(|server| !order.contains(server));
        if let Some(position) = order.iter().position(|endpoint| self.prefers(endpoint)) {
            order[..=position].rotate_right(1);
        }
    }

    /// Returns whether stale discovery goes to this server even if another one has a leader.
    pub(super) fn prefers(&self, endpoint: &NodeEndpoint) -> bool {
        let may_catch_up = || match self.outage {
            OutageStage::None => false,
            OutageStage::Ongoing => true,
            OutageStage::EndedAt(end) => end.elapsed() < CATCH_UP_MAX,
        };
        self.server.as_ref() == Some(endpoint) && (self.follows_log || may_catch_up())
    }
}
