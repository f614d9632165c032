//! The state machine: applies committed entries and publishes the state.
//!
//! A single writer applies batches to its own copy of the state (clones are cheap), publishes it once per batch,
//! responds to the proposers, and then notifies the affected watches. A change is therefore always published before any
//! response or notification about it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use arc_swap::ArcSwap;
use futures::{Stream, TryStreamExt};
use openraft::storage::{ApplyResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tribune_core::{Change, Command, CommandOutcome, Index, State, Topic};
use tribune_history::AppliedEntry;

use crate::blocking_pool::BlockingPool;
use crate::faults::{Fault, Lapse};
use crate::history_feed::HistoryFeed;
use crate::restore::{RestoreStaging, StagingOutcome};
use crate::snapshot::file::SnapshotReadError;
use crate::snapshot::{SnapshotBuilder, SnapshotStore};
use crate::staleness::StalenessClock;
use crate::state_hashes::StateHashes;
use crate::telemetry::applying::ApplyMetrics;
use crate::types::{
    ApplyResult, Entry, LogId, LogProposal, ProposalAuthor, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};
use crate::visible_index::VisibleIndex;
use crate::watches::TopicWatches;

/// Number of touched topics from which a batch, such as the deletion of a large tree, counts as large. All watchers
/// then check their own topics, which takes less time than looking for those of each.
const LARGE_BATCH_TOPICS_MIN: usize = 50_000;

/// The state machine of one replica.
#[derive(Debug)]
pub(crate) struct StateMachine {
    state: State,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// The latest state, which readers load without a lock. Only the state machine writes it.
    pub(crate) published: Arc<ArcSwap<State>>,
    pub(crate) watches: Arc<TopicWatches>,
    /// Publishes the term of the last applied entry whenever it changes.
    pub(crate) applied_term: watch::Sender<u64>,
    /// Publishes the index of the last entry in the published state.
    pub(crate) applied_index: watch::Sender<u64>,
    pub(crate) visible_index: VisibleIndex,
    pub(crate) staleness: Arc<StalenessClock>,
    snapshots: Arc<SnapshotStore>,
    pub(crate) staging: RestoreStaging,
    hashes: Arc<StateHashes>,
    /// Set before anything is applied.
    pub(crate) history: Option<HistoryFeed>,
    offload: BlockingPool,
    /// The tasks that free what large batches have replaced.
    freeing: JoinSet<()>,
    metrics: ApplyMetrics,
    /// Whether this server is the leader, which selects some metrics.
    pub(crate) leads: Arc<AtomicBool>,
    /// The state before the last entry. Only retained while a fault is injected.
    before: State,
    /// Faults injected into this server by tests.
    pub(crate) lapse: Lapse,
}

impl StateMachine {
    pub(crate) fn new(snapshots: Arc<SnapshotStore>, hashes: Arc<StateHashes>, offload: BlockingPool) -> Self {
        Self {
            state: State::default(),
            applied: None,
            membership: StoredMembership::default(),
            published: Arc::default(),
            watches: Arc::default(),
            applied_term: watch::Sender::default(),
            applied_index: watch::Sender::default(),
            visible_index: VisibleIndex::default(),
            staleness: Arc::new(StalenessClock::new()),
            snapshots,
            staging: RestoreStaging::default(),
            hashes,
            history: None,
            offload,
            freeing: JoinSet::new(),
            metrics: ApplyMetrics::new(),
            leads: Arc::default(),
            before: State::default(),
            lapse: Lapse::default(),
        }
    }

    /// Applies one entry and returns its result.
    async fn apply_entry(&mut self, entry: Entry, batch: &mut BatchEffects) -> Result<ApplyResult, io::Error> {
        let position = entry.log_id.index;
        let index = self.state.index_at(position);
        let term = entry.log_id.committed_leader_id().term;
        self.applied = Some(entry.log_id);
        if Fault::SnapshotAheadOfItself.is_planted() {
            self.before = self.state.clone();
        }

        self.staging.drop_overtaken(term, position);
        let reply = match entry.payload {
            EntryPayload::Normal(LogProposal::Command(..)) if self.lapse.happens() => {
                self.state.advance_index(index);
                ApplyResult::Outcome(CommandOutcome::Applied)
            }
            EntryPayload::Normal(LogProposal::Command(command, author)) => {
                let started = Instant::now();
                let author = self.describe_author(author, Some(&command));
                let effect = self.state.apply(index, &command);
                self.metrics.record_command(&command, started.elapsed());
                batch.topics.extend(effect.touched);
                // An index shift also changes the index of every absent record.
                batch.all_topics |= self.state.index() != index;
                batch.add_changes(index, author, effect.changes);
                ApplyResult::Outcome(effect.outcome)
            }
            EntryPayload::Normal(LogProposal::Restore(step, author)) => {
                let author = self.describe_author(author, None);
                self.state.advance_index(index);
                match self.staging.take_step(&step, term, position) {
                    StagingOutcome::Gathered => ApplyResult::Restored(Ok(())),
                    StagingOutcome::Failed(reason) => ApplyResult::Restored(Err(reason)),
                    StagingOutcome::Complete(restore) => {
                        let old = self.state.clone();
                        let replace = move || {
                            let state = restore.replace_state(&old, position)?;
                            Ok::<_, SnapshotReadError>((state.changes_since(&old), state))
                        };
                        let made = self.offload.run_blocking(replace).await?;
                        ApplyResult::Restored(made.map_err(|error| error.to_string()).map(|(changes, state)| {
                            self.state = state;
                            batch.all_topics = true;
                            batch.add_changes(self.state.index(), author, changes);
                        }))
                    }
                }
            }
            EntryPayload::Blank => {
                self.state.advance_index(index);
                let elected = self.history.as_ref().map(|history| history.leader_change(term));
                batch.add_changes(index, None, elected.into_iter().collect());
                ApplyResult::Nothing
            }
            EntryPayload::Membership(membership) => {
                self.state.advance_index(index);
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                ApplyResult::Nothing
            }
        };

        // A single server has no peers to compare its state with.
        if self.membership.membership().nodes().nth(1).is_some() {
            self.hashes.hash_if_due(position, &self.state);
        }
        Ok(reply)
    }

    /// Adds what the author's token says about it. Call it before applying the entry, which may delete that token.
    fn describe_author(&self, author: ProposalAuthor, command: Option<&Command>) -> ProposalAuthor {
        author.map(|author| self.state.acl().describe_author(&author, command).map_or(author, Arc::new))
    }

    /// Publishes the state, then its term and index.
    fn publish_state(&self) {
        let index = self.applied.map_or(0, |id| id.index);
        self.visible_index.raise(index);
        self.published.store(Arc::new(self.state.clone()));
        self.staleness.record_applied(index);
        let term = self.applied.map_or(0, |id| id.committed_leader_id().term);
        self.applied_term.send_if_modified(|current| std::mem::replace(current, term) != term);
        self.applied_index.send_replace(index);
    }

    /// Frees a large value where that does not hold up the next batch.
    fn free_elsewhere(&mut self, garbage: impl Send + 'static) {
        // The set keeps finished tasks until they are joined.
        while self.freeing.try_join_next().is_some() {}
        let offload = self.offload;
        self.freeing.spawn(async move {
            // A destructor that panics has been logged.
            let _ = offload.run_blocking(move || drop(garbage)).await;
        });
    }

    /// Implements [`Fault::AppliedOutOfOrder`]: the last command of a batch is applied first.
    async fn apply_out_of_order<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<(Entry, Option<ApplyResponder<TypeConfig>>), io::Error>> + Unpin + OptionalSend,
    {
        let mut batch: Vec<_> = entries.try_collect().await?;
        let is_command = |entry: &Entry| matches!(entry.payload, EntryPayload::Normal(_));
        if batch.len() > 1 && batch.iter().all(|(entry, _)| is_command(entry)) {
            let last = batch.len() - 1;
            let (first, rest) = batch.split_at_mut(last);
            std::mem::swap(&mut first[0].0.payload, &mut rest[0].0.payload);
        }

        let mut effects = BatchEffects::default();
        for (entry, responder) in batch {
            let reply = self.apply_entry(entry, &mut effects).await?;
            self.publish_state();
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        self.watches.notify_all();
        Ok(())
    }

    fn snapshot_builder(&self) -> SnapshotBuilder {
        let started = Instant::now();
        let state = if Fault::SnapshotAheadOfItself.is_planted() { self.before.clone() } else { self.state.clone() };
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        if let Some(history) = &self.history {
            history.history.note_snapshot();
        }
        metrics::histogram!("raft.fsm.snapshot").record(started.elapsed().as_secs_f64() * 1e3);
        SnapshotBuilder { snapshots: self.snapshots.clone(), meta, state: state.into() }
    }
}

/// The changes made by a batch.
#[derive(Debug, Default)]
struct BatchEffects {
    /// The touched topics, including duplicates.
    topics: Vec<Topic>,
    /// The whole state was replaced, or its index was shifted.
    all_topics: bool,
    /// Changes for the history, by entry.
    changes: Vec<AppliedEntry>,
}

impl BatchEffects {
    fn add_changes(&mut self, index: Index, author: ProposalAuthor, changes: Vec<Change>) {
        if !changes.is_empty() {
            self.changes.push(AppliedEntry { index, author, changes });
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Arc<State>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<(Entry, Option<ApplyResponder<TypeConfig>>), io::Error>> + Unpin + OptionalSend,
    {
        #[cfg(feature = "testing")]
        self.lapse.wait_delay().await;
        let mut effects = BatchEffects::default();
        let mut responses = Vec::new();
        let started = Instant::now();
        let mut entry_count = 0_u64;
        if Fault::AppliedOutOfOrder.is_planted() {
            return self.apply_out_of_order(entries).await;
        }

        while let Some((entry, responder)) = entries.try_next().await? {
            let reply = self.apply_entry(entry, &mut effects).await?;
            entry_count += 1;
            responses.extend(responder.map(|responder| (responder, reply)));
        }

        let replaced = self.published.load_full();
        self.publish_state();
        for (responder, reply) in responses {
            responder.send(reply);
        }

        if effects.all_topics || effects.topics.len() >= LARGE_BATCH_TOPICS_MIN {
            self.watches.notify_all();
            self.free_elsewhere((replaced, effects.topics));
        } else {
            self.watches.notify_topics(&effects.topics);
        }

        if let Some(history) = &self.history {
            history.record(self.state.index(), effects.changes);
        }
        let applied = self.applied.map_or(0, |id| id.index);
        self.metrics.batch_entries.set(entry_count as f64);
        self.metrics.applied_index.set(applied as f64);
        if !self.leads.load(Ordering::Relaxed) {
            self.metrics.follower_batch.record(started.elapsed().as_secs_f64() * 1e3);
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        // The staged chunks of a restore are not part of a snapshot.
        let free = !self.staging.is_open();
        (free && (force || self.snapshots.is_due())).then(|| self.snapshot_builder())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.snapshot_builder()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Arc<State>) -> Result<(), io::Error> {
        let started = Instant::now();
        self.snapshots.store_newest(meta.clone(), snapshot.clone()).await?;
        self.state = State::clone(&snapshot);
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.staging.clear();
        self.publish_state();
        if let Some(history) = &self.history {
            history.note_replaced_state(self.state.index());
        }

        if !Fault::SnapshotUnannounced.is_planted() {
            self.watches.notify_all();
        }
        metrics::histogram!("raft.fsm.restore").record(started.elapsed().as_secs_f64() * 1e3);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.snapshots.newest_snapshot())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;
    use std::time::Duration;

    use tribune_core::state::RestoreMark;

    use super::*;
    use crate::log::LogGrowth;
    use crate::snapshot::SnapshotLocation;
    use crate::types::log_id;

    #[tokio::test]
    async fn batch_size_ignores_the_index_shift_of_a_restore() {
        let offload = BlockingPool::Threads;
        let snapshots =
            SnapshotStore::new(SnapshotLocation::Nowhere, offload, Duration::ZERO, LogGrowth::default(), None);
        let mut machine = StateMachine::new(Arc::new(snapshots), Arc::new(StateHashes::new(1, offload)), offload);
        let gauge = Arc::new(AtomicU64::new(0));
        machine.metrics.batch_entries = metrics::Gauge::from_arc(gauge.clone());
        let mark = RestoreMark { at: Index(1001), index_shift: 1000, seconds: 0 };
        machine.state.take_over_from(&State::default(), mark);
        machine.state.advance_index(mark.at);

        let blank = |index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
        let entries = [2, 3].map(|index| Ok::<_, io::Error>((blank(index), None::<ApplyResponder<TypeConfig>>)));
        machine.apply(futures::stream::iter(entries)).await.unwrap();
        assert_eq!(f64::from_bits(gauge.load(Ordering::Relaxed)), 2.0);
    }
}
