//! The entries of the catalog cache: their age, their use and their eviction. Time is an argument.
//!
//! `refresh` decides how each entry is kept current. The table only asks for tasks, which its owner starts.

mod refresh;

use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tribune_core::CallError;
use tribune_core::federation::FederatedRecords;

pub(super) use self::refresh::{CacheTask, RefreshGroupKey, RefreshJob, WatchEnd};
use self::refresh::{NameUse, RefreshGroup, RefreshMode};
use super::CatalogCacheConfig;
use super::entry::{CachedContent, SliceKey};
use super::eviction::{EvictionPlace, SliceEvictionOrder};
use super::node_holders::NodeHolders;
use crate::forward::cache_refresher::QUERY_WAIT;

/// Time without confirmation after which an entry is stale and the remote side is presumed unreachable.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(40);

/// The lowest limit on staleness that is enforced. A server counts as current for as long, and a lower one would cause
/// constant calls.
const MAX_STALE_MIN: Duration = Duration::from_secs(5);

/// Time for which an entry is served while it waits for its refresh. A reader then fetches it out of turn.
const DUE_SERVED_MAX: Duration = Duration::from_secs(1);

/// Maximum length of a remembered error. Another node chooses the text, and it is not counted as part of the entry.
const FAILURE_CHARS_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct SliceTable {
    config: CatalogCacheConfig,
    entries: HashMap<Arc<SliceKey>, Box<SliceTableEntry>>,
    eviction: SliceEvictionOrder,
    nodes: NodeHolders,
    groups: HashMap<RefreshGroupKey, RefreshGroup>,
    /// The number of entries that have a call of their own.
    followers: usize,
    /// When a server has last rejected the watch of all names.
    watch_rejected_at: Option<Instant>,
    /// The last ID or ticket that an entry has got.
    last_number: u64,
    new_tasks: NewCacheTasks,
    /// Ends the task that removes idle entries.
    sweeper: Option<DropGuard>,
    /// The staleness that the readers accept.
    max_stale: Duration,
    /// The age up to which an entry is served without confirmation.
    served_max: Duration,
}

#[derive(Debug)]
struct SliceTableEntry {
    id: u64,
    content: CachedContent,
    /// While the entry is [watched](RefreshMode::Watched), that of the watch applies instead.
    confirmation: SliceConfirmation,
    /// Whether the content was read with rights that the token no longer has. It is then never served.
    is_withdrawn: bool,
    last_use: Instant,
    place: EvictionPlace,
    mode: RefreshMode,
    /// Changes with the mode, so that a refresh that began in an earlier one is discarded.
    ticket: u64,
}

/// The last response that showed an entry to be current, and the failure of any later call.
#[derive(Debug, Clone)]
struct SliceConfirmation {
    at: Instant,
    /// How far the server was behind its leader.
    staleness: Duration,
    /// The limit at that time, from which the pending call has its wait. A reload may have lowered it since.
    max_stale: Duration,
    failure: Option<Arc<str>>,
}

/// The tasks that have yet to be started, each with the token that ends it.
#[derive(Debug, Default)]
struct NewCacheTasks(Vec<(CacheTask, CancellationToken)>);

/// The reason why the table cannot serve a key.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SliceMiss {
    #[error("they are not cached")]
    Absent,
    #[error("the cached ones are no longer refreshed")]
    Paused,
    #[error("the cached ones are still waiting for their refresh")]
    Overdue,
    #[error("the permissions of the token have changed")]
    Withdrawn,
    #[error("the cached ones have not been confirmed for {0:?}")]
    Unconfirmed(Duration),
}

impl NewCacheTasks {
    /// Asks for a task, which ends when the guard is dropped.
    fn start(&mut self, task: CacheTask) -> DropGuard {
        let cancel = CancellationToken::new();
        self.0.push((task, cancel.clone()));
        cancel.drop_guard()
    }
}

impl SliceConfirmation {
    fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.at)
    }

    /// Returns whether a change may have been missed.
    fn has_lapsed(&self, now: Instant) -> bool {
        self.failure.is_some() || self.age(now) > self.max_stale.min(UNCONFIRMED_MAX)
    }

    fn note_failure(&mut self, error: &CallError) {
        self.failure = Some(error.reason().chars().take(FAILURE_CHARS_MAX).collect::<String>().into());
    }
}

impl SliceTable {
    pub(super) fn new(config: CatalogCacheConfig) -> Self {
        Self {
            served_max: config.stale_max,
            config,
            entries: HashMap::default(),
            eviction: SliceEvictionOrder::default(),
            nodes: NodeHolders::default(),
            groups: HashMap::default(),
            followers: 0,
            watch_rejected_at: None,
            last_number: 0,
            new_tasks: NewCacheTasks::default(),
            sweeper: None,
            max_stale: Duration::MAX,
        }
    }

    pub(super) fn set_max_stale(&mut self, max_stale: Option<Duration>) {
        self.max_stale = max_stale.unwrap_or(Duration::MAX).max(MAX_STALE_MIN);
        // The readers apply a lower limit themselves.
        self.served_max = max_stale.unwrap_or_default().max(self.config.stale_max);
    }

    /// Returns how long a refresh may block. Only its response tells that the server has lost its leader.
    pub(super) fn refresh_wait(&self) -> Duration {
        QUERY_WAIT.min(self.max_stale / 2)
    }

    /// Returns the number of entries and their size in bytes.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.entries.len(), self.eviction.bytes())
    }

    /// Returns the tasks that the last changes have asked for.
    pub(super) fn take_new_tasks(&mut self) -> Vec<(CacheTask, CancellationToken)> {
        std::mem::take(&mut self.new_tasks.0)
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn confirmed(&self, staleness: Duration, now: Instant) -> SliceConfirmation {
        SliceConfirmation { at: now, staleness, max_stale: self.max_stale, failure: None }
    }

    pub(super) fn remove(&mut self, key: &SliceKey) {
        self.pause(key);
        if let Some(gone) = self.entries.remove(key) {
            self.eviction.remove(key, gone.place);
            self.nodes.remove(gone.id);
        }
    }

    /// Stores what a reader has fetched, and has it refreshed from then on.
    pub(super) fn insert(&mut self, key: SliceKey, content: CachedContent, now: Instant) {
        if let Some(key) = self.entries.get_key_value(&key).map(|(stored, _)| stored.clone()) {
            self.pause(&key);
            self.replace_content(&key, content, now);
            self.choose_mode(&key, NameUse::Repeated, now);
            return;
        }

        let key = Arc::new(key);
        let id = self.next_number();
        let place = EvictionPlace::new(&key, id, &content, now);
        let entry = SliceTableEntry {
            id,
            confirmation: self.confirmed(content.staleness(), now),
            content,
            is_withdrawn: false,
            last_use: now,
            place,
            mode: RefreshMode::Paused,
            ticket: id,
        };
        self.entries.insert(key.clone(), Box::new(entry));
        self.eviction.add(&key, place);
        self.nodes.note_change(id, &key);
        self.make_room();
        self.choose_mode(&key, NameUse::First, now);
        if self.sweeper.is_none() {
            self.sweeper = Some(self.new_tasks.start(CacheTask::Sweep));
        }
    }

    /// Stores the result of a refresh.
    pub(super) fn update(&mut self, job: &RefreshJob, content: CachedContent, now: Instant) {
        if self.entry_of(job).is_some() {
            self.replace_content(&job.key, content, now);
            self.choose_mode(&job.key, NameUse::Repeated, now);
        }
    }

    /// Serves an entry as stale, because its refresh has failed.
    pub(super) fn mark_lost(&mut self, job: &RefreshJob, error: &CallError) {
        if let Some(entry) = self.entry_of(job) {
            entry.confirmation.note_failure(error);
        }
    }

    /// Removes an entry whose refresh was refused.
    pub(super) fn invalidate(&mut self, job: &RefreshJob) {
        if self.entry_of(job).is_some() {
            self.remove(&job.key);
        }
    }

    /// Returns the entry that a job refreshes, unless it is refreshed in another way by now.
    fn entry_of(&mut self, job: &RefreshJob) -> Option<&mut SliceTableEntry> {
        let entry = self.entries.get_mut(&*job.key)?;
        if entry.ticket == job.ticket { Some(entry) } else { None }
    }

    fn replace_content(&mut self, key: &Arc<SliceKey>, content: CachedContent, now: Instant) {
        let confirmation = self.confirmed(content.staleness(), now);
        let Some(entry) = self.entries.get_mut(&**key) else { return };
        entry.content = content;
        entry.confirmation = confirmation;
        entry.is_withdrawn = false;
        self.nodes.note_change(entry.id, key);
        self.requeue(key);
        self.make_room();
    }

    /// Moves an entry to the place that its content and its last use give it.
    fn requeue(&mut self, key: &Arc<SliceKey>) {
        let Some(entry) = self.entries.get_mut(&**key) else { return };
        self.eviction.remove(key, entry.place);
        entry.place = EvictionPlace::new(key, entry.id, &entry.content, entry.last_use);
        self.eviction.add(key, entry.place);
    }

    /// Evicts entries until the limits hold.
    fn make_room(&mut self) {
        while let Some(key) = self.eviction.next_victim(&self.config)
            && let Some(entry) = self.entries.get(&*key)
        {
            if entry.last_use > entry.place.used_at {
                self.requeue(&key);
            } else {
                self.remove(&key);
            }
        }
    }

    /// Removes the idle entries, and the tasks that nothing needs any more.
    pub(super) fn sweep(&mut self, now: Instant) {
        for key in self.keys_where(|key, entry| self.is_idle(key, entry, now)) {
            self.remove(&key);
        }
        self.sweep_groups(now);
        if self.entries.is_empty() {
            self.sweeper = None;
        }
    }

    /// Visits every entry, so no lookup may cause it.
    fn keys_where(&self, is_wanted: impl Fn(&SliceKey, &SliceTableEntry) -> bool) -> Vec<Arc<SliceKey>> {
        self.entries.iter().filter(|(key, entry)| is_wanted(key, entry)).map(|(key, _)| key.clone()).collect()
    }

    fn is_idle(&self, key: &SliceKey, entry: &SliceTableEntry, now: Instant) -> bool {
        if now.saturating_duration_since(entry.last_use) < self.config.idle_max {
            return false;
        }
        // During an outage, an entry that is dropped cannot be fetched again.
        let confirmation = self.confirmation_of(key, entry);
        let is_retried = confirmation.failure.is_some() && !matches!(entry.mode, RefreshMode::Paused);
        !is_retried || confirmation.age(now) >= self.served_max
    }

    /// Returns the most recently confirmed of the caller's entries that have the node of `key`. The node's own entry
    /// counts even without it, so that an older one does not bring back a node that was removed.
    pub(super) fn newest_with_node(&mut self, key: &SliceKey, now: Instant) -> Option<SliceKey> {
        let node = key.node()?;
        let entries = &self.entries;
        self.nodes.catch_up(|key| entries.get(key).map(|entry| entry.content.node_names()).unwrap_or_default());

        let mut candidates = Vec::new();
        for other in std::iter::once(key).chain(self.nodes.holders_of(node)) {
            let Some(entry) = self.entries.get(other) else { continue };
            // A result that is sorted for one client has a placeholder node with that client's address.
            if other.authority != key.authority || !other.is_shared() || entry.is_withdrawn {
                continue;
            }
            if let Some(part) = entry.content.parts().iter().find(|part| other == key || key.has_node_in(part)) {
                let age = self.confirmation_of(other, entry).age(now);
                candidates.push((age.saturating_add(part.age.unwrap_or_default()), other));
            }
        }
        candidates.into_iter().min_by_key(|(age, _)| *age).map(|(_, newest)| newest.clone())
    }

    /// Marks an entry as used and returns its records, unless they are too old to be served.
    pub(super) fn peek(&mut self, key: &SliceKey, now: Instant) -> Result<FederatedRecords, SliceMiss> {
        self.entries.get_mut(key).ok_or(SliceMiss::Absent)?.last_use = now;
        let entry = self.entries.get(key).ok_or(SliceMiss::Absent)?;
        if entry.is_withdrawn {
            return Err(SliceMiss::Withdrawn);
        }
        let confirmation = self.confirmation_of(key, entry);
        match entry.mode {
            RefreshMode::Paused => return Err(SliceMiss::Paused),
            RefreshMode::Due { since } if confirmation.failure.is_none() && now > since + DUE_SERVED_MAX => {
                return Err(SliceMiss::Overdue);
            }
            RefreshMode::Followed { .. } | RefreshMode::Watched | RefreshMode::Due { .. } => {}
        }

        let age = confirmation.age(now);
        let is_unconfirmed = confirmation.has_lapsed(now);
        let mut records = entry.content.records();
        // A result without parts has no age, so it would be taken for a current denial.
        if is_unconfirmed && (age >= self.served_max || records.parts.is_empty()) {
            return Err(SliceMiss::Unconfirmed(age));
        }
        for part in &mut records.parts {
            // The server may have used stale records itself.
            if is_unconfirmed || part.age.is_some() {
                part.age = Some(age.saturating_add(part.age.unwrap_or_default()));
                metrics::counter!("tribune.wan.stale_slices").increment(1);
            }
        }
        Ok(records)
    }

    /// Returns how far an entry may be behind the leader's state: zero while a current server refreshes it.
    pub(super) fn staleness(&self, key: &SliceKey, now: Instant) -> Duration {
        let Some(entry) = self.entries.get(key) else { return Duration::MAX };
        let confirmation = self.confirmation_of(key, entry);
        if confirmation.staleness.is_zero() && !confirmation.has_lapsed(now) {
            return Duration::ZERO;
        }
        confirmation.staleness.saturating_add(confirmation.age(now))
    }

    /// Explains why the records of an entry have an age.
    pub(super) fn stale_reason(&self, key: &SliceKey, now: Instant) -> String {
        match self.entries.get(key).map(|entry| self.confirmation_of(key, entry)) {
            Some(SliceConfirmation { failure: Some(error), .. }) => format!("the last refresh failed: {error}"),
            Some(confirmation) if confirmation.has_lapsed(now) => "the last refresh has not returned".to_owned(),
            _ => "the server could not confirm them with their datacenter".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests;
