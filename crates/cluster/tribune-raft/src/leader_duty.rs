//! The one way to work as the leader: a [`LeaderDuty`] runs once per term, and writes through its [`LeaderTerm`].
//!
//! ```text
//!   elected, and the log is applied ─▶ lead ─▶ the term ends, or the server stops ─▶ step_down ─▶ elected …
//! ```

use std::future::pending;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tracing::debug;
use tribune_core::state::SnapshotRecord;
use tribune_core::{Authority, ChangeAuthor, Command, CommandOutcome};

use crate::admin::{ClusterAdmin, ClusterAdminError};
use crate::cluster::RaftRole;
use crate::error::Error;
use crate::replica::Replica;

/// Work that only the leader does. [`Replica::run_duty`] runs it.
pub trait LeaderDuty: Send + Sync {
    /// Works for one term, and is canceled when that ends. The state has every acknowledged write by now. If this
    /// returns, the duty rests until the next term.
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()>;

    /// Clears what was true only while this server led, such as gauges. Called once after each term.
    fn step_down(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// A term in which this server was elected.
///
/// Its writes enter the log in that term or never. They are not forwarded, because the next leader may decide
/// differently.
#[derive(Clone)]
pub struct LeaderTerm {
    replica: Replica,
    number: u64,
}

impl LeaderTerm {
    /// Returns Raft's number of the term.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Like [`Replica::propose`], with all permissions. Fails with [`Error::Deposed`] once the term has ended.
    pub async fn propose(&self, command: Command) -> Result<CommandOutcome, Error> {
        self.propose_by(None, command).await
    }

    /// Like [`Self::propose`], for work that a client has requested. The history names `author`.
    pub async fn propose_by(&self, author: Option<ChangeAuthor>, command: Command) -> Result<CommandOutcome, Error> {
        self.replica.propose_in_term(Some(self.number), author.map(Arc::new), &Authority::Unrestricted, command).await
    }

    /// Like [`Replica::admin`], but its membership changes are never forwarded, and fail once the term has ended.
    pub fn admin(&self) -> ClusterAdmin {
        ClusterAdmin { replica: self.replica.clone(), term: Some(self.number) }
    }

    /// Like [`ClusterAdmin::restore_state`].
    pub async fn restore_state(&self, records: Vec<SnapshotRecord>) -> Result<(), ClusterAdminError> {
        self.replica.admin().restore_state_as_leader(self.number, records).await
    }
}

impl Replica {
    /// Runs `duty` in each term that this server leads. Returns after `stop`, or when Raft has stopped.
    pub fn run_duty<'a>(&'a self, duty: &'a dyn LeaderDuty, stop: &'a CancellationToken) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut leadership = self.watch_leadership();
            let mut role = leadership.next_role().await;
            while let Some(current) = role {
                let RaftRole::Leader { term: number } = current else {
                    role = stop.run_until_cancelled(leadership.next_role()).await.flatten();
                    continue;
                };

                let term = LeaderTerm { replica: self.clone(), number };
                let leading = async {
                    duty.lead(&term).await;
                    pending().await
                };
                role = tokio::select! {
                    // A duty must not take another step once it is known that its term has ended.
                    biased;
                    () = stop.cancelled() => None,
                    next = leadership.next_role() => next,
                    never = leading => never,
                };
                debug!(term = number, next = ?role, "ending a duty of the leader");
                duty.step_down().await;
            }
        })
    }
}
