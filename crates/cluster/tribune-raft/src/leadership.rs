//! A watch on this server's leadership status.

use std::fmt;

use openraft::ServerState;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;

use crate::cluster::RaftRole;
use crate::types::TypeConfig;

/// Reports when this server gains or loses leadership. A server counts as leader once it has applied the first entry of
/// its own term, because only then does its state contain all previously acknowledged writes.
#[derive(Clone)]
pub struct LeadershipWatch {
    servers: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    applied_term: watch::Receiver<u64>,
    last_role: Option<RaftRole>,
}

impl fmt::Debug for LeadershipWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeadershipWatch").field("role", &self.current_role()).finish()
    }
}

impl LeadershipWatch {
    pub(crate) fn new(
        servers: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
        applied_term: watch::Receiver<u64>,
    ) -> Self {
        Self { servers, applied_term, last_role: None }
    }

    /// Returns this server's current role.
    pub fn current_role(&self) -> RaftRole {
        let servers = self.servers.borrow_watched();
        let term = servers.vote.leader_id().term;
        let leads = servers.state == ServerState::Leader && servers.vote.is_committed();
        let applied_term = *self.applied_term.borrow();
        if leads && applied_term == term { RaftRole::Leader { term } } else { RaftRole::Other }
    }

    /// Waits until the role differs from the last one returned. The first call returns immediately. Returns `None` once
    /// the replica has stopped.
    pub async fn next_role(&mut self) -> Option<RaftRole> {
        loop {
            let role = self.current_role();
            if self.last_role != Some(role) {
                self.last_role = Some(role);
                return Some(role);
            }
            // A follower's metrics change with every request from the leader. Waking the caller's thread for each of
            // them would slow down every write. `applied_term` also closes when the replica stops.
            let watches_metrics = role != RaftRole::Other || !self.needs_later_term_to_lead();
            tokio::select! {
                changed = self.servers.changed(), if watches_metrics => changed.ok()?,
                changed = self.applied_term.changed() => changed.ok()?,
            }
        }
    }

    /// Returns whether this server cannot count as leader before `applied_term` changes, because another server leads
    /// that term or a later one.
    fn needs_later_term_to_lead(&self) -> bool {
        let servers = self.servers.borrow_watched();
        let is_following = servers.current_leader.is_some_and(|leader| leader != servers.id);
        // The metrics may lag behind an election that this server has won.
        is_following && *self.applied_term.borrow() <= servers.vote.leader_id().term
    }
}
