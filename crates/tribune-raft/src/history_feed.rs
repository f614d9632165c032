//! Hands over to the history what the state machine has applied.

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
use tribune_history::{AppliedChanges, History, HistoryConfig};

use crate::blocking_pool::BlockingPool;
use crate::types::TypeConfig;

/// The history as the state machine sees it.
#[derive(Clone)]
pub(crate) struct HistoryFeed {
    pub(crate) history: History,
    /// Whether what is applied is old news: the log tells what has happened, but not when.
    is_replay: Arc<AtomicBool>,
    /// Who leads; set once consensus runs.
    metrics: Arc<OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>>,
}

impl fmt::Debug for HistoryFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HistoryFeed").field(&self.history).finish()
    }
}

impl HistoryFeed {
    /// Opens the history in this directory. One that cannot be opened is no reason not to start: it is kept in memory
    /// then.
    pub(crate) async fn open(
        config: HistoryConfig,
        states: Arc<ArcSwap<State>>,
        offload: BlockingPool,
    ) -> io::Result<Self> {
        let (in_memory, shared) = (HistoryConfig { directory: None, ..config.clone() }, states.clone());
        let opened = offload.run_blocking(move || History::open(config, shared, now())).await?;
        let history = match opened {
            Ok(history) => history,
            Err(error) => {
                tracing::error!(%error, "cannot open the history; what happens until the next start is forgotten then");
                History::open(in_memory, states, now())?
            }
        };
        let is_replay = Arc::new(AtomicBool::new(history.is_new()));
        Ok(Self { history, is_replay, metrics: Arc::default() })
    }

    /// Must be called once consensus runs and has applied what was on the disk, which led to `state`. Waits for the
    /// files that the history has been reading meanwhile.
    pub(crate) async fn begin(&self, state: &State, metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>) {
        // Called once.
        let _ = self.metrics.set(metrics);
        if self.is_replay.swap(false, Ordering::AcqRel) && state.index() > Index(0) {
            self.note_replaced_state(state.index());
        }
        // Last, for consensus goes on meanwhile.
        self.history.wait_opened().await;
    }

    /// Records what a batch has changed.
    pub(crate) fn record(&self, through: Index, entries: Vec<(Index, Vec<Change>)>) {
        if !self.is_replay.load(Ordering::Acquire) {
            self.history.record(AppliedChanges { through, time: now(), entries });
        }
    }

    /// Notes that the state at this index came from elsewhere.
    pub(crate) fn note_replaced_state(&self, through: Index) {
        if !self.is_replay.load(Ordering::Acquire) {
            self.history.note_replaced_state(through, now());
        }
    }

    /// What the first entry of a term means: somebody was elected.
    pub(crate) fn leader_change(&self, term: u64) -> Change {
        Change::Leader { node: self.leader_name(term), term }
    }

    fn leader_name(&self, term: u64) -> Option<NodeName> {
        let metrics = self.metrics.get()?.borrow_watched();
        let leader = metrics.current_leader.filter(|_| metrics.current_term == term)?;
        let node = metrics.membership_config.membership().get_node(&leader)?;
        NodeName::new(node.name.as_str()).ok()
    }
}

/// Where the history of a server is that has a directory. One without a log belongs to another cluster, or its indexes
/// begin anew: it is removed.
pub(crate) fn prepare_directory(raft: &Path, has_log: bool) -> PathBuf {
    let path = raft.join("history");
    if !has_log
        && let Err(error) = fs::remove_dir_all(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, path = %path.display(), "cannot remove the history of a log that is gone");
    }
    path
}

fn now() -> Timestamp {
    SystemTime::now().into()
}
