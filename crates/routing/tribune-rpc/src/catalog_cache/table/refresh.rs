//! Decides how each entry of the catalog cache is kept current. It is decided again for every version that is stored.
//!
//! ```text
//!            ┌─ few entries, or no watch covers it ─▶ followed ── idle, or its place is needed ─┐
//!  fetched ──┼─ many entries ─▶ watched ── its name is reported ─▶ due ─▶ fetched               │
//!            └─ no call is left ─▶ paused ◀─────────────────────────────────────────────────────┘
//!                                    └── a reader asks a server ─▶ fetched, or else followed or due as stale
//! ```
//!
//! A call of its own wakes an agent only for that name, and brings the change with it. The watch of all names holds one
//! call on the servers however many entries there are, but wakes the agent for every change that its token may see.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use smol_str::SmolStr;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;
use tracing::debug;
use tribune_core::state::CatalogPosition;
use tribune_core::{Authority, CallError, DatacenterName};

use super::{SliceConfirmation, SliceTable, SliceTableEntry};
use crate::calls::ChangedNamesResponse;
use crate::catalog_cache::entry::{CachedContent, FetchTiming, REMOTE_FOLLOW_MAX, SliceKey};
use crate::catalog_cache::name_watch::{ReportedChanges, changed_topics};
use crate::forward::cache_refresher::QUERY_WAIT;

/// Number of entries without records beyond which a new one is probably a name that nobody asks for again.
const FOLLOWED_EMPTY_MAX: usize = 64;

/// Maximum number of groups beside which a watch is started. DNS has one token.
const WATCHED_GROUPS_MAX: usize = 64;

/// Time for which no watch is started after a server of version 0.1 has rejected one.
const WATCH_RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Interval at which a watched entry is fetched although its name was not reported, so that its checksum is verified.
const WATCHED_VERIFY_INTERVAL: Duration = Duration::from_secs(3600);

/// How an entry is kept current.
#[derive(Debug)]
pub(super) enum RefreshMode {
    /// By a blocking call of its own, which ends with the guard.
    Followed { _task: DropGuard },
    /// By the watch of its group.
    Watched,
    /// It is waiting for its group to fetch it.
    Due { since: Instant },
    /// Not at all, so it is not served before a server has been asked. It is the base of that call, and its fallback.
    Paused,
}

/// Whether the name of an entry was cached before its last fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NameUse {
    First,
    Repeated,
}

/// A task that the table asks for.
#[derive(Debug)]
pub(crate) enum CacheTask {
    /// Refreshes the entry that has this ticket with a blocking call.
    Follow(Arc<SliceKey>, u64, FetchTiming),
    /// Watches all names of a group from this position.
    Watch(RefreshGroupKey, CatalogPosition),
    /// Fetches the entries of a group that are due, of which it is notified.
    FetchDue(RefreshGroupKey, Arc<Notify>),
    /// Calls [`SliceTable::sweep`] regularly.
    Sweep,
}

/// One refresh of an entry.
#[derive(Debug)]
pub(crate) struct RefreshJob {
    pub(crate) key: Arc<SliceKey>,
    pub(super) ticket: u64,
    /// The version that the server sends the changes to.
    pub(crate) known: Option<CachedContent>,
}

/// The entries of one token and datacenter, so that a datacenter that fails delays the refreshes of no other.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct RefreshGroupKey {
    pub(crate) datacenter: DatacenterName,
    owner: SmolStr,
    pub(crate) authority: Authority,
}

/// What refreshes the entries that have no call of their own.
#[derive(Debug)]
pub(super) struct RefreshGroup {
    /// The number of entries that are watched or due.
    members: usize,
    /// The entries that are due and not being fetched, by ticket.
    queue: BTreeMap<u64, (Arc<SliceKey>, FetchTiming)>,
    queued: Arc<Notify>,
    watch: Option<GroupWatch>,
    _task: DropGuard,
}

#[derive(Debug)]
struct GroupWatch {
    reported: ReportedChanges,
    confirmation: SliceConfirmation,
    _task: DropGuard,
}

/// Why a watch cannot continue.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WatchEnd {
    /// The server runs version 0.1, which has no such call.
    Unsupported,
    /// The servers refuse the token or this host.
    Refused,
}

impl RefreshGroupKey {
    fn of(key: &SliceKey) -> Self {
        Self { datacenter: key.datacenter.clone(), owner: key.owner().into(), authority: key.authority.clone() }
    }

    /// Returns whether an entry was read from the same servers with the same token.
    fn has_caller_of(&self, key: &SliceKey) -> bool {
        key.datacenter == self.datacenter && key.authority == self.authority
    }
}

impl SliceTableEntry {
    fn to_job(&self, key: Arc<SliceKey>) -> RefreshJob {
        let known = if self.is_withdrawn { None } else { Some(self.content.clone()) };
        RefreshJob { key, ticket: self.ticket, known }
    }
}

impl SliceTable {
    /// Returns the confirmation that applies to an entry.
    pub(super) fn confirmation_of<'a>(&'a self, key: &SliceKey, entry: &'a SliceTableEntry) -> &'a SliceConfirmation {
        if matches!(entry.mode, RefreshMode::Watched)
            && let Some(watch) = self.watch_of(&RefreshGroupKey::of(key))
        {
            return &watch.confirmation;
        }
        &entry.confirmation
    }

    fn watch_of(&self, group: &RefreshGroupKey) -> Option<&GroupWatch> {
        self.groups.get(group)?.watch.as_ref()
    }

    /// Returns the watch of a group, unless it has been replaced by one at another position.
    fn watch_at(&mut self, group: &RefreshGroupKey, known: CatalogPosition) -> Option<&mut GroupWatch> {
        self.groups.get_mut(group)?.watch.as_mut().filter(|watch| watch.reported.position() == known)
    }

    /// Decides how an entry is refreshed after it has been fetched.
    pub(super) fn choose_mode(&mut self, key: &Arc<SliceKey>, name_use: NameUse, now: Instant) {
        let Some(entry) = self.entries.get(&**key) else { return };
        let is_followed = matches!(entry.mode, RefreshMode::Followed { .. });
        let others = self.followers - usize::from(is_followed);
        // A flood of names that do not exist must not start a call for each. Neither they nor the results for single
        // clients may take all calls from the names that everyone needs.
        let is_in_flood = self.eviction.empty_entries() > FOLLOWED_EMPTY_MAX && !entry.content.has_nodes();
        let followers_max = match name_use {
            NameUse::First if is_in_flood => 0,
            NameUse::First | NameUse::Repeated if is_in_flood || !key.is_shared() => self.config.followers_max / 2,
            NameUse::First | NameUse::Repeated => self.config.followers_max,
        };

        let prefers_watch = is_in_flood || others >= self.config.watch_threshold;
        if prefers_watch && let Some(position) = self.watchable_position(key, entry, now) {
            let confirmation = entry.confirmation.clone();
            self.watch(key, position, confirmation);
        } else if others >= followers_max {
            debug!(subject = %key, "not refreshing cached records because too many others are");
            self.pause(key);
        } else if !is_followed {
            self.follow(key, FetchTiming::OnChange(self.refresh_wait()));
        }
    }

    /// Returns the position of an entry if the watch of its group, or a new one, will report all that it lacks.
    fn watchable_position(&self, key: &SliceKey, entry: &SliceTableEntry, now: Instant) -> Option<CatalogPosition> {
        let (topic, position) = key.watchable_position(&entry.content)?;
        let is_covered = match self.watch_of(&RefreshGroupKey::of(key)) {
            Some(watch) => watch.confirmation.failure.is_none() && watch.reported.covers(topic, &position),
            None => {
                let is_supported = self.watch_rejected_at.is_none_or(|at| now >= at + WATCH_RETRY_PAUSE);
                is_supported && self.groups.len() < WATCHED_GROUPS_MAX
            }
        };
        is_covered.then_some(position)
    }

    /// Stops refreshing an entry. Every other change of its mode starts with this.
    pub(super) fn pause(&mut self, key: &SliceKey) {
        let ticket = self.next_number();
        let Some(entry) = self.entries.get_mut(key) else { return };
        let old_ticket = std::mem::replace(&mut entry.ticket, ticket);
        match std::mem::replace(&mut entry.mode, RefreshMode::Paused) {
            RefreshMode::Paused => {}
            RefreshMode::Followed { .. } => self.followers -= 1,
            mode @ (RefreshMode::Watched | RefreshMode::Due { .. }) => {
                let Some(group) = self.groups.get_mut(&RefreshGroupKey::of(key)) else { return };
                group.members -= 1;
                group.queue.remove(&old_ticket);
                if let (RefreshMode::Watched, Some(watch)) = (mode, &group.watch) {
                    entry.confirmation = watch.confirmation.clone();
                }
            }
        }
    }

    /// Gives a paused entry another mode, and returns its ticket.
    fn resume(&mut self, key: &SliceKey, mode: RefreshMode) -> Option<u64> {
        let entry = self.entries.get_mut(key)?;
        entry.mode = mode;
        Some(entry.ticket)
    }

    fn follow(&mut self, key: &Arc<SliceKey>, timing: FetchTiming) {
        self.pause(key);
        let Some(ticket) = self.entries.get(&**key).map(|entry| entry.ticket) else { return };
        let _task = self.new_tasks.start(CacheTask::Follow(key.clone(), ticket, timing));
        self.resume(key, RefreshMode::Followed { _task });
        self.followers += 1;
    }

    fn watch(&mut self, key: &SliceKey, position: CatalogPosition, confirmation: SliceConfirmation) {
        self.pause(key);
        self.resume(key, RefreshMode::Watched);
        let group = RefreshGroupKey::of(key);
        if self.watch_of(&group).is_some() {
            self.join_group(group);
            return;
        }
        debug!(dc = %key.datacenter, "watching all names with one call because many are cached");
        let _task = self.new_tasks.start(CacheTask::Watch(group.clone(), position));
        let reported = ReportedChanges::starting_at(position);
        self.join_group(group).watch = Some(GroupWatch { reported, confirmation, _task });
    }

    fn make_due(&mut self, key: &Arc<SliceKey>, timing: FetchTiming, since: Instant) {
        self.pause(key);
        let Some(ticket) = self.resume(key, RefreshMode::Due { since }) else { return };
        let group = self.join_group(RefreshGroupKey::of(key));
        group.queue.insert(ticket, (key.clone(), timing));
        group.queued.notify_one();
    }

    fn join_group(&mut self, key: RefreshGroupKey) -> &mut RefreshGroup {
        let group = self.groups.entry(key).or_insert_with_key(|key| {
            let queued = Arc::new(Notify::new());
            let _task = self.new_tasks.start(CacheTask::FetchDue(key.clone(), queued.clone()));
            RefreshGroup { members: 0, queue: BTreeMap::new(), queued, watch: None, _task }
        });
        group.members += 1;
        group
    }

    /// Starts a reader's fetch. Returns the content that it may continue from, and fall back to.
    pub(crate) fn start_fetch(&mut self, key: &SliceKey) -> Option<CachedContent> {
        if !matches!(self.entries.get(key)?.mode, RefreshMode::Paused | RefreshMode::Due { .. }) {
            return None;
        }
        // Of two fetches in flight, the older one could be stored last.
        self.pause(key);
        let entry = self.entries.get(key)?;
        if entry.is_withdrawn { None } else { Some(entry.content.clone()) }
    }

    /// Serves a paused entry as stale until it has been refreshed.
    pub(crate) fn resume_as_lost(&mut self, key: &SliceKey, error: &CallError, now: Instant) {
        let Some(entry) = self.entries.get_mut(key) else { return };
        if !matches!(entry.mode, RefreshMode::Paused) {
            return;
        }
        entry.confirmation.note_failure(error);
        let key = Arc::new(key.clone());
        if self.followers < self.config.followers_max {
            self.follow(&key, FetchTiming::Immediate);
        } else {
            self.make_due(&key, FetchTiming::Immediate, now);
        }
    }

    /// Returns the next refresh of a followed entry, or `None` if it is no longer followed.
    pub(crate) fn next_refresh(&mut self, key: &Arc<SliceKey>, ticket: u64, now: Instant) -> Option<RefreshJob> {
        let entry = self.entries.get(&**key).filter(|entry| entry.ticket == ticket)?;
        let idle = now.saturating_duration_since(entry.last_use);
        let is_call_needed = self.followers >= self.config.followers_max && idle >= QUERY_WAIT;
        let is_unused_remote_name = key.is_remote_name() && idle >= REMOTE_FOLLOW_MAX;
        // An entry that is lost causes no traffic on the WAN, and each use of a paused one would wait for a server.
        if (is_call_needed || is_unused_remote_name) && entry.confirmation.failure.is_none() {
            self.pause(key);
            return None;
        }
        Some(entry.to_job(key.clone()))
    }

    /// Takes the entry of a group that has been due the longest.
    pub(crate) fn next_due(&mut self, group: &RefreshGroupKey) -> Option<(RefreshJob, FetchTiming)> {
        let (_, (key, timing)) = self.groups.get_mut(group)?.queue.pop_first()?;
        let entry = self.entries.get(&*key)?;
        Some((entry.to_job(key), timing))
    }

    /// Queues an entry again after its refresh has failed.
    pub(crate) fn retry(&mut self, job: &RefreshJob, now: Instant) {
        if self.entry_of(job).is_some() {
            self.make_due(&job.key, FetchTiming::Immediate, now);
        }
    }

    /// Applies the response to the watch of a group from `known`.
    pub(crate) fn apply_report(
        &mut self,
        group: &RefreshGroupKey,
        known: CatalogPosition,
        ChangedNamesResponse { position, changed, staleness_secs }: ChangedNamesResponse,
        now: Instant,
    ) {
        let Some(watch) = self.watch_at(group, known) else { return };
        match changed {
            // After a failure, the servers may have been replaced.
            Some(changed) if watch.confirmation.failure.is_none() => {
                let topics = changed_topics(changed);
                watch.reported.advance(position, &topics);
                for topic in &topics {
                    let key = SliceKey::of_topic(&group.datacenter, topic, &group.authority);
                    if self.entries.get(&key).is_some_and(|entry| matches!(entry.mode, RefreshMode::Watched)) {
                        self.make_due(&Arc::new(key), FetchTiming::Reported, now);
                    }
                }
            }
            Some(_) | None => {
                debug!(dc = %group.datacenter, "fetching all watched names because any of them may have changed");
                watch.reported = ReportedChanges::starting_at(position);
                if !position.has_rights_of(&known) {
                    self.withdraw(group);
                }
                self.make_all_due(group, now);
            }
        }

        // Only now, because the entries that have become due keep the last confirmation.
        let confirmation = self.confirmed(Duration::from_secs(staleness_secs), now);
        if let Some(watch) = self.watch_at(group, position) {
            watch.confirmation = confirmation;
        }
    }

    /// Serves the watched entries of a group as stale, because the watch has failed.
    pub(crate) fn mark_watch_lost(&mut self, group: &RefreshGroupKey, known: CatalogPosition, error: &CallError) {
        if let Some(watch) = self.watch_at(group, known) {
            watch.confirmation.note_failure(error);
        }
    }

    /// Ends the watch of a group. Its entries are dropped, or fetched and then refreshed in another way.
    pub(crate) fn end_watch(&mut self, group: &RefreshGroupKey, known: CatalogPosition, end: WatchEnd, now: Instant) {
        if self.watch_at(group, known).is_none() {
            return;
        }
        debug!(dc = %group.datacenter, ?end, "no longer watching all names with one call");
        match end {
            WatchEnd::Unsupported => {
                self.watch_rejected_at = Some(now);
                self.make_all_due(group, now);
            }
            WatchEnd::Refused => {
                for key in self.keys_where(|key, _| group.has_caller_of(key)) {
                    self.remove(&key);
                }
            }
        }
        if let Some(group) = self.groups.get_mut(group) {
            group.watch = None;
        }
    }

    /// Stops serving what a group's token has read with its former rights. A followed entry gets its own response.
    fn withdraw(&mut self, group: &RefreshGroupKey) {
        for (key, entry) in &mut self.entries {
            if group.has_caller_of(key) && !matches!(entry.mode, RefreshMode::Followed { .. }) {
                entry.is_withdrawn = true;
            }
        }
    }

    /// Queues all entries of a group. That also discards the refreshes that are in flight.
    fn make_all_due(&mut self, group: &RefreshGroupKey, now: Instant) {
        let is_member = |key: &SliceKey, entry: &SliceTableEntry| {
            matches!(entry.mode, RefreshMode::Watched | RefreshMode::Due { .. }) && RefreshGroupKey::of(key) == *group
        };
        for key in self.keys_where(is_member) {
            let since = match self.entries.get(&*key).map(|entry| &entry.mode) {
                Some(RefreshMode::Due { since }) => *since,
                _ => now,
            };
            self.make_due(&key, FetchTiming::Immediate, since);
        }
    }

    /// Ends the tasks of the groups without members, and has the watched entries verified that are due for it.
    pub(super) fn sweep_groups(&mut self, now: Instant) {
        self.groups.retain(|_, group| group.members > 0);
        let is_unverified = |key: &SliceKey, entry: &SliceTableEntry| {
            matches!(entry.mode, RefreshMode::Watched)
                && entry.confirmation.age(now) >= WATCHED_VERIFY_INTERVAL
                && !self.confirmation_of(key, entry).has_lapsed(now)
        };
        for key in self.keys_where(is_unverified) {
            self.make_due(&key, FetchTiming::Immediate, now);
        }
    }
}
