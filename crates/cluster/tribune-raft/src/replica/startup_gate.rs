//! Decides when a server that has just started serves stale reads, for every protocol.
//!
//! ```text
//!   closed ── has caught up with a leader ──▶ has adopted the other servers' provisional changes ──────▶ open
//!      ╰── finds no leader ──▶ the provisional catalog gets the unconfirmed entries ── agents have synced ──╯
//! ```
//!
//! The state from the disk lacks what happened during the downtime, and the unconfirmed entries: those after the saved
//! commit index. They may have been acknowledged, so discovery cannot go without them. They may also be discarded, so
//! they never enter the log's state.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::EntryPayload;
use openraft::storage::RaftLogReader;
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};
use tracing::warn;
use tribune_core::state::ProvisionalCatalog;
use tribune_core::{Command, Index, ReadConsistency, Topic};

use super::read::ReadIndexKind;
use super::{ErasedReplica, Replica};
use crate::error::Error;
use crate::types::LogProposal;

/// Interval between checks while the gate is closed.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long a server looks for a leader before it serves the state that it has.
const LEADER_WAIT: Duration = Duration::from_secs(2);

/// Time for agents to learn of a new provisional catalog and to send it what the log lacks.
const AGENT_SYNC_TIME: Duration = Duration::from_secs(3);

/// Which stale reads a server serves. Only a dismissal closes a part again.
#[derive(Debug, Default)]
pub(super) struct StartupGate {
    /// Opens for stale reads of the log's state, which operators need to recover a datacenter.
    pub(super) log: SetOnce<()>,
    pub(super) discovery: SetOnce<()>,
    /// Set once the provisional catalog has the unconfirmed entries.
    seeded: SetOnce<()>,
    is_dismissed: AtomicBool,
}

impl Replica {
    /// Records whether the datacenter has said that this server is no longer one of its own.
    pub fn set_dismissed(&self, is_dismissed: bool) {
        self.0.gate.is_dismissed.store(is_dismissed, Ordering::Relaxed);
    }

    /// Returns whether this server was dismissed and has no leader. Its state will then never catch up, so it serves no
    /// stale reads.
    pub fn is_dismissed(&self) -> bool {
        self.0.gate.is_dismissed.load(Ordering::Relaxed) && !self.leader_status().known_leader
    }

    /// Records that this server has every write that was acknowledged before it started.
    pub(super) fn mark_caught_up(&self) {
        if !self.0.gate.discovery.initialized() {
            self.0.is_readable.store(true, Ordering::Release);
            open(&self.0.gate.log);
            if !self.0.config.provisional_catalog || self.cluster().servers.len() == 1 {
                open(&self.0.gate.discovery);
            }
        }
    }

    /// Waits for a part of the gate to open, as long as any read waits for a leader.
    pub(super) async fn pass_gate(&self, gate: &SetOnce<()>) -> Result<(), Error> {
        if self.is_dismissed() {
            return Err(Error::Stopped("this server is no longer enrolled; run `tribune status` on it".to_owned()));
        }
        if gate.initialized() {
            return Ok(());
        }
        // Boxed to keep the future of every read small.
        let opened = Box::pin(async {
            tokio::select! {
                biased;
                _ = gate.wait() => return Ok(()),
                read = self.read_with_read_index(ReadIndexKind::Leased) => drop(read?),
            }
            let hold = self.0.config.rpc_hold_timeout;
            timeout(hold, gate.wait()).await.map(|_| ()).map_err(|_| Error::Lags(hold))
        });
        opened.await
    }

    /// Applies the unconfirmed entries to a new provisional catalog, unless this server has caught up since it started.
    pub(super) async fn seed_provisional(&self) {
        if self.0.gate.discovery.initialized() {
            return;
        }
        let Some(commands) = self.unconfirmed_changes().await else { return warn_unconfirmed() };
        let seed = |catalog: &mut ProvisionalCatalog| {
            let touched: Vec<Vec<Topic>> = commands.iter().map(|command| catalog.apply(command).1).collect();
            catalog.assume_logged();
            // A transaction can depend on a session or an index that only the log has.
            Ok((!touched.iter().any(Vec::is_empty), touched.concat()))
        };
        match self.edit_provisional(seed).await {
            Ok(Some(true)) => open(&self.0.gate.seeded),
            _ => warn_unconfirmed(),
        }
    }

    /// Returns the unapplied commands that would change the catalog or a prepared query, or `None` if the effect of the
    /// unapplied entries is unknown.
    async fn unconfirmed_changes(&self) -> Option<Vec<Arc<Command>>> {
        let first = *self.0.applied.borrow() + 1;
        let mut state = Arc::unwrap_or_clone(self.state());
        let mut changes = Vec::new();
        let entries = self.0.log.clone().try_get_log_entries(first..).await.ok()?;
        for entry in entries {
            let command = match entry.payload {
                EntryPayload::Normal(LogProposal::Command(command, _)) => command,
                EntryPayload::Normal(LogProposal::Restore(..)) => return None,
                EntryPayload::Blank | EntryPayload::Membership(_) => continue,
            };
            let index = state.index_at(entry.log_id.index).max(Index(state.index().0 + 1));
            let touched = state.apply(index, &command).touched;
            let is_change = match *command {
                Command::Register(_) | Command::Deregister(_) | Command::Degrade(_) | Command::Transaction(_) => {
                    touched.iter().any(Topic::is_of_catalog)
                }
                Command::PutQuery { .. } => !touched.is_empty(),
                _ => false,
            };
            changes.extend(is_change.then_some(command));
        }
        Some(changes)
    }
}

/// Opens the gate of a server that has just started.
pub(super) async fn open_startup_gate(inner: Weak<dyn ErasedReplica>) {
    tokio::select! {
        biased;
        () = catch_up(&inner) => {}
        Some(()) = open_without_leader(&inner) => {}
    }
}

async fn catch_up(inner: &Weak<dyn ErasedReplica>) {
    while let Some(replica) = inner.upgrade().map(Replica).filter(|replica| !replica.has_stopped()) {
        // A provisional catalog merges the log a moment later.
        let has_merged = || replica.provisional_state().is_none() || replica.discovery_leader_status().is_current();
        if replica.read(ReadConsistency::Default).await.is_ok() && has_merged() {
            replica.mark_caught_up();
            replica.adopt_provisional_changes().await;
            return open(&replica.0.gate.discovery);
        }
        drop(replica);
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns `None` if only a leader can open the gate for discovery.
async fn open_without_leader(inner: &Weak<dyn ErasedReplica>) -> Option<()> {
    let mut replica = wait_without_leader(inner, LEADER_WAIT, |replica| replica.stale_state().is_some()).await?;
    open(&replica.0.gate.log);
    if replica.0.config.provisional_catalog {
        drop(replica);
        replica = wait_without_leader(inner, AGENT_SYNC_TIME, |replica| replica.0.gate.seeded.initialized()).await?;
        replica.adopt_provisional_changes().await;
    } else if replica.unconfirmed_changes().await.is_none_or(|changes| !changes.is_empty()) {
        warn_unconfirmed();
        return None;
    }
    open(&replica.0.gate.discovery);
    Some(())
}

/// Waits until the server has met `condition` without a leader for `duration` in total. Returns `None` if it is gone.
async fn wait_without_leader(
    inner: &Weak<dyn ErasedReplica>,
    duration: Duration,
    condition: fn(&Replica) -> bool,
) -> Option<Replica> {
    // Counts intervals instead of reading the clock, because a server that was paused has received nothing.
    let mut waited = Duration::ZERO;
    while waited < duration {
        sleep(CHECK_INTERVAL).await;
        let replica = Replica(inner.upgrade()?);
        if !replica.leader_status().known_leader && condition(&replica) {
            waited += CHECK_INTERVAL;
        }
    }
    inner.upgrade().map(Replica)
}

fn open(gate: &SetOnce<()>) {
    // It may be open already.
    let _ = gate.set(());
}

fn warn_unconfirmed() {
    warn!(
        "this server answers no DNS or catalog queries until a leader confirms that its data is complete; start the \
         other servers"
    );
}
