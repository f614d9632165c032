//! The lifecycle of a server's provisional catalog.
//!
//! ```text
//!              no leader for two election timeouts
//!   none ───────────────────────────────────────────────▶ serving ◀── agents' commands, gossip, the log
//!    ▲                                                       │ a leader, and its log has caught up (or 14 s passed)
//!    ╰────────────────── the log's index is shifted ◀────────╯
//! ```
//!
//! A leader whose disk is full counts as none, because its log takes no changes either.
//!
//! A server that has just started also gets one if another server's has changes that the log lacks. Otherwise it would
//! deny them between the election and the agents' next sync.
//!
//! The catalog is only in memory. A server that restarts has forgotten its indexes, so its watchers can see a lower one.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwapOption;
use futures::future::join_all;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{debug, info, warn};
use tribune_core::membership::Member;
use tribune_core::state::{ProvisionalCatalog, ProvisionalChanges, ProvisionalStatus};
use tribune_core::{Authority, CallError, Command, Index, ReadConsistency, State, Topic};

use super::Replica;
use crate::cluster::LeaderStatus;
use crate::random::random_number;
use crate::transport::RaftMethod;
use crate::wire::ProvisionalChangesCall;

/// Election timeouts without a leader after which a provisional catalog starts. An ordinary election takes less.
const ELECTION_TIMEOUTS: u32 = 2;

/// Interval between checks for the leader and the members.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Minimum interval between merges of the log, each of which examines all members.
const MERGE_PAUSE: Duration = Duration::from_millis(10);

/// How long a server that has just started waits for the provisional changes of another, which may be down.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a provisional catalog waits for a leader's log to catch up. With the shift, it ends within 15 seconds.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(14);

/// A replica's provisional catalog, if it has one.
#[derive(Default)]
pub(super) struct ProvisionalSlot {
    published: ArcSwapOption<PublishedCatalog>,
    /// Whoever replaces the published catalog holds this lock.
    writer: Mutex<()>,
}

/// The identity and age of a provisional catalog.
#[derive(Clone, Copy)]
struct ProvisionalMeta {
    id: u64,
    since: SystemTime,
    /// When the last state that was merged from the log was current, if ever.
    leader_contact: Option<Instant>,
}

struct PublishedCatalog {
    meta: ProvisionalMeta,
    catalog: ProvisionalCatalog,
    /// The catalog's state, shared with readers.
    state: Arc<State>,
}

impl ProvisionalSlot {
    fn publish(&self, meta: ProvisionalMeta, catalog: ProvisionalCatalog) {
        let state = Arc::new(catalog.state().clone());
        self.published.store(Some(Arc::new(PublishedCatalog { meta, catalog, state })));
    }
}

impl Replica {
    /// Starts and ends this server's provisional catalogs. `gossip` returns the current members. Never returns.
    pub async fn maintain_provisional(&self, gossip: impl Fn() -> Vec<Member>) {
        loop {
            if self.provisional_state().is_none() {
                self.wait_for_outage().await;
                if self.start_provisional().await {
                    self.seed_provisional().await;
                }
            }
            tokio::select! {
                () = self.follow_log_and_members(&gossip) => {}
                () = self.hand_over_to_log(&gossip) => {}
            }
        }
    }

    /// Returns the status of this server's provisional catalog, if it has one.
    pub fn provisional_status(&self) -> Option<ProvisionalStatus> {
        let published = self.0.provisional.published.load_full()?;
        Some(ProvisionalStatus {
            id: published.meta.id,
            since: published.meta.since.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs()),
            differing_nodes: published.catalog.differing_nodes(&self.state()),
        })
    }

    pub(super) fn provisional_catalog(&self) -> Option<ProvisionalCatalog> {
        self.0.provisional.published.load().as_ref().map(|published| published.catalog.clone())
    }

    /// Merges the provisional changes of the other servers, in a new provisional catalog if necessary.
    pub(super) async fn adopt_provisional_changes(&self) {
        if !self.0.config.provisional_catalog {
            return;
        }
        let until = Instant::now() + ADOPTION_TIMEOUT;
        let mut others = self.cluster().servers;
        others.retain(|it| it.server.id != self.0.config.server.id);
        let mut calls = Vec::new();
        for other in &others {
            calls.push(self.0.client.call(
                &other.server,
                RaftMethod::ProvisionalChanges,
                ProvisionalChangesCall,
                until,
            ));
        }
        let replies: Vec<Result<Option<ProvisionalChanges>, CallError>> = join_all(calls).await;

        let slot = &self.0.provisional;
        let _writer = slot.writer.lock().await;
        let current = slot.published.load_full();
        let (meta, mut catalog) = current.map_or_else(|| self.new_provisional(), |it| (it.meta, it.catalog.clone()));
        let mut has_changed = false;
        for changes in replies.into_iter().flatten().flatten() {
            match catalog.adopt(changes) {
                Ok(touched) => has_changed |= !touched.is_empty(),
                Err(error) => {
                    warn!(%error, "failed to copy what another server has registered without a leader")
                }
            }
        }
        if has_changed {
            slot.publish(meta, catalog);
            self.0.watches.notify_all();
            info!("adopted the provisional changes of another server, which the log does not have yet");
        }
    }

    pub(super) fn provisional_state(&self) -> Option<Arc<State>> {
        self.0.provisional.published.load().as_ref().map(|published| published.state.clone())
    }

    /// Returns the leader status that describes discovery reads. A provisional catalog is as stale as the state that it
    /// last merged.
    pub(super) fn discovery_leader_status(&self) -> LeaderStatus {
        let mut status = self.leader_status();
        if let Some(published) = self.0.provisional.published.load().as_ref() {
            status.last_contact = published.meta.leader_contact.map(|at| at.elapsed());
        }
        status
    }

    /// Changes the provisional catalog and wakes the watchers of the topics that `edit` returns. Returns `None` if
    /// there is no provisional catalog. An error leaves it unchanged.
    pub(super) async fn edit_provisional<T>(
        &self,
        edit: impl FnOnce(&mut ProvisionalCatalog) -> Result<(T, Vec<Topic>), CallError>,
    ) -> Result<Option<T>, CallError> {
        let _writer = self.0.provisional.writer.lock().await;
        let Some(published) = self.0.provisional.published.load_full() else { return Ok(None) };
        let mut catalog = published.catalog.clone();
        let (result, touched) = edit(&mut catalog)?;
        self.0.provisional.publish(published.meta, catalog);
        self.0.watches.notify_topics(&touched);
        Ok(Some(result))
    }

    fn may_have_provisional(&self) -> bool {
        self.0.config.provisional_catalog && self.stale_state().is_some() && !self.has_stopped()
    }

    async fn wait_for_outage(&self) {
        let timeout = self.0.config.election_timeout_min * ELECTION_TIMEOUTS;
        // Counts intervals instead of reading the clock. A server that was paused has had no chance to find a leader.
        let mut leaderless = Duration::ZERO;
        while self.provisional_state().is_none() {
            sleep(CHECK_INTERVAL).await;
            let is_full = self.leader_status().known_leader && self.is_leader_full().await;
            let status = self.leader_status();
            leaderless = if status.known_leader && !is_full {
                status.staleness().min(self.0.config.contact_timeout())
            } else {
                leaderless + CHECK_INTERVAL
            };
            if leaderless >= timeout && self.may_have_provisional() {
                return;
            }
        }
    }

    /// Returns whether the leader rejects writes for lack of space. It hands over to any server that has some, so only a
    /// server without needs to ask.
    async fn is_leader_full(&self) -> bool {
        if !self.is_disk_full() {
            return false;
        }
        match self.cluster().leader {
            Some(leader) if leader.id == self.0.config.server.id => true,
            Some(leader) => self.fetch_vitals(&leader).await.is_some_and(|vitals| vitals.is_disk_full),
            None => false,
        }
    }

    fn new_provisional(&self) -> (ProvisionalMeta, ProvisionalCatalog) {
        let leader_contact = current_at(self.leader_status());
        let meta = ProvisionalMeta { id: random_number(), since: SystemTime::now(), leader_contact };
        (meta, ProvisionalCatalog::new(&self.state(), meta.id))
    }

    /// Returns `false` if an adoption has already started one.
    async fn start_provisional(&self) -> bool {
        let _writer = self.0.provisional.writer.lock().await;
        if self.provisional_state().is_some() {
            return false;
        }
        let (meta, catalog) = self.new_provisional();
        self.0.provisional.publish(meta, catalog);
        self.0.watches.notify_all();
        warn!(
            "provisional catalog started: this server has no leader that accepts writes, so it answers DNS and stale reads from a \
             temporary copy of the catalog that agents keep up to date"
        );
        true
    }

    async fn follow_log_and_members(&self, gossip: &impl Fn() -> Vec<Member>) {
        let mut applied = self.0.applied.clone();
        loop {
            let members = gossip();
            let until = Instant::now() + CHECK_INTERVAL;
            while Instant::now() < until {
                applied.mark_unchanged();
                self.refresh_provisional(&members).await;
                sleep(MERGE_PAUSE).await;
                // Either way the next merge is due.
                let _ = timeout_at(until, applied.changed()).await;
            }
        }
    }

    async fn refresh_provisional(&self, members: &[Member]) {
        let slot = &self.0.provisional;
        let _writer = slot.writer.lock().await;
        let Some(published) = slot.published.load_full() else { return };
        let mut meta = published.meta;
        let mut catalog = published.catalog.clone();
        let status = self.leader_status();
        // The states in between would replay changes that agents have long since replaced here.
        let is_catching_up = status.known_leader && !status.is_current();
        if !is_catching_up {
            meta.leader_contact = current_at(status);
        }
        let log = self.state();
        let touched = if is_catching_up || catalog.has_followed(&log) {
            catalog.observe_members(members)
        } else {
            catalog.follow_log(&log, members)
        };
        let is_renumbered = catalog.state().renumbered_at() != published.state.renumbered_at();
        slot.publish(meta, catalog);
        if is_renumbered { self.0.watches.notify_all() } else { self.0.watches.notify_topics(&touched) }
    }

    /// Returns once the log has replaced the provisional catalog.
    async fn hand_over_to_log(&self, gossip: &impl Fn() -> Vec<Member>) {
        let mut leader_since = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            // The read makes sure that the leader has a quorum and that this server has its state.
            let has_leader = self.leader_status().known_leader && self.read(ReadConsistency::Default).await.is_ok();
            if !has_leader || self.is_leader_full().await {
                leader_since = None;
                continue;
            }
            let is_overdue = leader_since.get_or_insert_with(Instant::now).elapsed() >= HANDOVER_TIMEOUT;
            if self.end_provisional(gossip, is_overdue).await {
                return info!(is_overdue, "provisional catalog ended: discovery follows the log again");
            }
        }
    }

    /// Drops the provisional catalog if the log has caught up with it or `is_overdue`, and returns whether it did.
    async fn end_provisional(&self, gossip: &impl Fn() -> Vec<Member>, is_overdue: bool) -> bool {
        let slot = &self.0.provisional;
        let is_ready = |it: &Arc<PublishedCatalog>| is_overdue || it.catalog.is_matched_by(&self.state(), &gossip());
        // Agents wait during the shift. Otherwise their changes could overtake every attempt.
        let _writer = slot.writer.lock().await;
        let Some(published) = slot.published.load_full().filter(is_ready) else { return false };
        if published.state.provisional_origin().is_some() && !self.shift_past(published.state.index()).await {
            return false;
        }
        slot.published.store(None);
        self.0.watches.notify_all();
        true
    }

    /// Has the leader raise the index of every catalog topic above `issued`, and returns whether it has.
    async fn shift_past(&self, issued: Index) -> bool {
        if let Err(error) = self.propose(&Authority::Unrestricted, Command::ShiftIndex(Index(issued.0 + 1))).await {
            debug!(%error, "failed to shift the index past the provisional catalog");
            return false;
        }
        self.state().renumbered_at() > issued
    }
}

/// Returns when the state of a server with this status was current.
fn current_at(status: LeaderStatus) -> Option<Instant> {
    Instant::now().checked_sub(status.last_contact?)
}
