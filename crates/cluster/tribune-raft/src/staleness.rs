//! How far a server's state is behind the leader's: the age of the last commit index that it has applied.
//!
//! A heartbeat alone proves nothing, because a server with a full or slow disk still receives them. Nor must a server
//! have applied the newest commit index, which it rarely has under load.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::leader_contact::LeaderContact;

/// Staleness beyond which a server is unhealthy and other nodes avoid it. Leaves room for a few slow fsyncs.
pub(crate) const STALENESS_MAX: Duration = Duration::from_secs(5);

/// Maximum number of commit indexes that wait to be applied. Dropping one can only overstate the staleness.
const PENDING_MAX: usize = 1024;

/// Measures the staleness of one server. Reading it takes no lock.
#[derive(Debug)]
pub(crate) struct StalenessClock {
    current_at: LeaderContact,
    progress: Mutex<CommitProgress>,
}

#[derive(Debug, Default)]
struct CommitProgress {
    applied: u64,
    /// Ascending commit indexes above `applied`, each with the last time at which it was the leader's.
    pending: VecDeque<(u64, Instant)>,
}

impl StalenessClock {
    pub(crate) fn new() -> Self {
        Self { current_at: LeaderContact::new(), progress: Mutex::default() }
    }

    /// Records that nothing above `commit` was committed at the time `at`.
    pub(crate) fn record_commit(&self, commit: u64, at: Instant) {
        let mut progress = self.progress.lock();
        // A delayed request proves nothing once a higher commit index is known.
        if commit <= progress.applied && progress.pending.is_empty() {
            return self.current_at.record_contact_at(at);
        }
        let is_full = progress.pending.len() >= PENDING_MAX;
        match progress.pending.back_mut() {
            Some(last) if commit < last.0 => {}
            Some(last) if commit == last.0 || is_full => *last = (commit, at),
            _ => progress.pending.push_back((commit, at)),
        }
    }

    /// Records that the published state includes the entry at `index`.
    pub(crate) fn record_applied(&self, index: u64) {
        let mut progress = self.progress.lock();
        progress.applied = index;
        let reached = progress.pending.partition_point(|(commit, _)| *commit <= index);
        let newest = progress.pending.drain(..reached).map(|(_, at)| at).max();
        if let Some(at) = newest {
            self.current_at.record_contact_at(at);
        }
    }

    /// Returns the staleness, or `None` if the server has not caught up since it started.
    pub(crate) fn elapsed(&self) -> Option<Duration> {
        self.current_at.elapsed()
    }
}

/// The followers whose last response to this leader reported more than [`STALENESS_MAX`].
#[derive(Debug, Default)]
pub(crate) struct StaleServers(Mutex<BTreeSet<u64>>);

impl StaleServers {
    pub(crate) fn record(&self, server: u64, is_stale: bool) {
        if is_stale {
            self.0.lock().insert(server);
        } else {
            self.0.lock().remove(&server);
        }
    }

    pub(crate) fn contains(&self, server: u64) -> bool {
        self.0.lock().contains(&server)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_server_that_always_trails_is_as_stale_as_its_delay() {
        let clock = StalenessClock::new();
        for commit in 1..100 {
            clock.record_commit(commit, Instant::now());
            clock.record_applied(commit.saturating_sub(2));
            assert_eq!(clock.elapsed(), (commit > 2).then_some(2 * SECOND));
            tokio::time::advance(SECOND).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_append_that_heartbeats_have_overtaken_does_not_reset_staleness() {
        let clock = StalenessClock::new();
        clock.record_applied(1);
        clock.record_commit(1, Instant::now());
        clock.record_commit(9, Instant::now());
        tokio::time::advance(20 * SECOND).await;
        clock.record_commit(1, Instant::now());
        assert_eq!(clock.elapsed(), Some(20 * SECOND));
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_backlog_is_bounded_and_never_understates_staleness() {
        let clock = StalenessClock::new();
        for commit in 1..=3000 {
            tokio::time::advance(SECOND).await;
            clock.record_commit(commit, Instant::now());
        }
        assert_eq!(clock.progress.lock().pending.len(), PENDING_MAX);
        clock.record_applied(2000);
        assert!(clock.elapsed() >= Some(1000 * SECOND));
        clock.record_applied(3000);
        assert_eq!(clock.elapsed(), Some(Duration::ZERO));
    }
}
