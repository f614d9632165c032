//! Feeds applied changes from the state machine to the history.

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use arc_swap::ArcSwap;
use openraft::RaftMetrics;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use tribune_core::{Change, Index, NodeName, State, Timestamp};
use tribune_history::{AppliedChanges, AppliedEntry, History, HistoryConfig};

use crate::blocking_pool::BlockingPool;
use crate::types::TypeConfig;

/// The state machine's handle to the history.
#[derive(Clone)]
pub(crate) struct HistoryFeed {
    pub(crate) history: History,
    /// Whether entries are being replayed. They are not recorded, because the log has no timestamps.
    is_replay: Arc<AtomicBool>,
    /// Used to look up the leader. Set once Raft is running.
    metrics: Arc<OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>>,
}

impl fmt::Debug for HistoryFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HistoryFeed").field(&self.history).finish()
    }
}

impl HistoryFeed {
    /// Opens the history in the configured directory. Falls back to an in-memory history instead of failing startup.
    pub(crate) async fn open(
        config: HistoryConfig,
        states: Arc<ArcSwap<State>>,
        offload: BlockingPool,
    ) -> io::Result<Self> {
        let in_memory = HistoryConfig { directory: None, ..config.clone() };
        let shared = states.clone();
        let opened = offload.run_blocking(move || History::open(config, shared, now())).await?;
        let history = match opened {
            Ok(history) => history,
            Err(error) => {
                tracing::error!(%error, "failed to open the history; keeping it in memory until the next restart");
                History::open(in_memory, states, now())?
            }
        };
        let is_replay = Arc::new(AtomicBool::new(history.is_new()));
        Ok(Self { history, is_replay, metrics: Arc::default() })
    }

    /// Must be called once Raft is running and has replayed the stored log, resulting in `state`. Waits for the history
    /// to finish loading its files.
    pub(crate) async fn begin(&self, state: &State, metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>) {
        // Called once.
        let _ = self.metrics.set(metrics);
        if self.is_replay.swap(false, Ordering::AcqRel) && state.index() > Index(0) {
            self.note_replaced_state(state.index());
        }
        // Wait last, because Raft keeps running in the meantime.
        self.history.wait_opened().await;
    }

    /// Records the changes made by a batch.
    pub(crate) fn record(&self, through: Index, entries: Vec<AppliedEntry>) {
        if !self.is_replay.load(Ordering::Acquire) {
            self.history.record(AppliedChanges { through, time: now(), entries });
        }
    }

    /// Records that the state was replaced at this index.
    pub(crate) fn note_replaced_state(&self, through: Index) {
        if !self.is_replay.load(Ordering::Acquire) {
            self.history.note_replaced_state(through, now());
        }
    }

    /// Returns the leader election that the first entry of a term represents.
    pub(crate) fn leader_change(&self, term: u64) -> Change {
        Change::Leader { node: self.leader_name(term), term }
    }

    fn leader_name(&self, term: u64) -> Option<NodeName> {
        let metrics = self.metrics.get()?.borrow_watched();
        if metrics.current_term != term {
            return None;
        }
        let leader = metrics.current_leader?;
        let node = metrics.membership_config.membership().get_node(&leader)?;
        NodeName::new(node.name.as_str()).ok()
    }
}

/// Returns the history directory within a Raft directory. If there is no log, removes the existing history, because it
/// belongs to another cluster or the indexes will restart.
pub(crate) fn prepare_directory(raft: &Path, has_log: bool) -> PathBuf {
    let path = raft.join("history");
    if !has_log
        && let Err(error) = fs::remove_dir_all(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, path = %path.display(), "failed to remove the history of a lost log");
    }
    path
}

fn now() -> Timestamp {
    SystemTime::now().into()
}
