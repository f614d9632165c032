//! The lifecycle of a server's provisional catalog.
//!
//! ```text
//!              no leader for three election timeouts
//!   none ───────────────────────────────────────────────▶ serving ◀── agents' commands, gossip
//!    ▲                                                       │ a leader, and its log has caught up (or 14 s passed)
//!    ╰────────────────── the log's index is shifted ◀────────╯
//! ```
//!
//! The catalog is only in memory. Its ceiling is fsynced before its first index is visible, so a restarted server
//! continues above it.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwapOption;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};
use tribune_core::membership::Member;
use tribune_core::state::{ProvisionalCatalog, ProvisionalRange, ProvisionalStatus};
use tribune_core::{Authority, CallError, Command, Index, ReadConsistency, State, Topic};

use super::Replica;
use crate::cluster::LeaderStatus;
use crate::error::Error;
use crate::runtime::random_number;

/// Election timeouts without a leader after which a provisional catalog starts. An ordinary election takes less.
const ELECTION_TIMEOUTS: u32 = 3;

/// Interval between checks for the leader and the members.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How long a provisional catalog waits for a leader's log to catch up. With the shift, it ends within 15 seconds.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(14);

/// Interval between attempts at a shift that was left undone.
const SHIFT_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A replica's provisional catalog, if it has one.
pub(super) struct ProvisionalSlot {
    published: ArcSwapOption<PublishedCatalog>,
    /// The ceiling on disk. Whoever replaces the published catalog holds this lock.
    saved_ceiling: Mutex<Index>,
}

/// What stays the same while a provisional catalog changes.
#[derive(Clone, Copy)]
struct CatalogStart {
    id: u64,
    since: SystemTime,
    /// When the server last heard from a leader before it cloned the state, if ever.
    leader_contact: Option<Instant>,
}

struct PublishedCatalog {
    start: CatalogStart,
    catalog: ProvisionalCatalog,
    /// The catalog's state, shared with readers.
    state: Arc<State>,
}

impl ProvisionalSlot {
    pub(super) fn new(saved_ceiling: Index) -> Self {
        Self { published: ArcSwapOption::empty(), saved_ceiling: Mutex::new(saved_ceiling) }
    }

    fn publish(&self, start: CatalogStart, catalog: ProvisionalCatalog) {
        let state = Arc::new(catalog.state().clone());
        self.published.store(Some(Arc::new(PublishedCatalog { start, catalog, state })));
    }
}

impl Replica {
    /// Starts and ends this server's provisional catalogs. `gossip` returns the current members. Never returns.
    pub async fn maintain_provisional(&self, gossip: impl Fn() -> Vec<Member>) {
        let lifecycle = async {
            loop {
                if self.provisional_state().is_none() {
                    self.wait_for_outage().await;
                    self.start_provisional().await;
                    continue;
                }
                tokio::select! {
                    () = self.follow_members(&gossip) => {}
                    () = self.hand_over_to_log(&gossip) => {}
                }
            }
        };
        tokio::join!(lifecycle, self.complete_shifts());
    }

    /// Returns the status of this server's provisional catalog, if it has one.
    pub fn provisional_status(&self) -> Option<ProvisionalStatus> {
        let published = self.0.provisional.published.load_full()?;
        Some(ProvisionalStatus {
            id: published.start.id,
            since: published.start.since.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs()),
            differing_nodes: published.catalog.differing_nodes(&self.state()),
            ceiling: published.state.provisional_ceiling().unwrap_or_default(),
        })
    }

    /// Has the leader advance the datacenter's index to `ceiling`, unless it is already there.
    pub async fn shift_index(&self, ceiling: Index) -> Result<(), Error> {
        if self.state().index() < ceiling {
            self.propose(&Authority::Unrestricted, Command::ShiftIndex(ceiling)).await?;
        }
        Ok(())
    }

    pub(super) fn provisional_state(&self) -> Option<Arc<State>> {
        self.0.provisional.published.load().as_ref().map(|published| published.state.clone())
    }

    /// Returns the leader status that describes discovery reads. A provisional catalog does not follow the log, so its
    /// last contact predates it even if the leader is back.
    pub(super) fn discovery_leader_status(&self) -> LeaderStatus {
        let mut status = self.leader_status();
        if let Some(published) = self.0.provisional.published.load().as_ref() {
            status.last_contact = published.start.leader_contact.map(|at| at.elapsed());
        }
        status
    }

    /// Continues a provisional catalog that a restart has interrupted. Must be called before any read is served.
    pub(super) async fn resume_provisional(&self) {
        let is_interrupted = *self.0.provisional.saved_ceiling.lock().await > self.state().index();
        // Even a non-voter, which serves nothing else until it finds a leader, has served this state before.
        let has_state = *self.0.applied.borrow() > 0 && self.0.recovery.is_complete();
        if is_interrupted && has_state && self.0.config.provisional_catalog {
            self.start_provisional().await;
        }
    }

    /// Changes the provisional catalog and wakes the watchers of the topics that `edit` returns. Returns `None` if
    /// there is no provisional catalog. An error leaves it unchanged.
    pub(super) async fn edit_provisional<T>(
        &self,
        edit: impl FnOnce(&mut ProvisionalCatalog) -> Result<(T, Vec<Topic>), CallError>,
    ) -> Result<Option<T>, CallError> {
        let mut saved_ceiling = self.0.provisional.saved_ceiling.lock().await;
        let Some(published) = self.0.provisional.published.load_full() else { return Ok(None) };
        let mut catalog = published.catalog.clone();
        let (result, touched) = edit(&mut catalog)?;
        self.save_ceiling(&catalog, &mut saved_ceiling).await?;
        self.0.provisional.publish(published.start, catalog);
        self.0.watches.notify_topics(&touched);
        Ok(Some(result))
    }

    fn may_have_provisional(&self) -> bool {
        self.0.config.provisional_catalog && self.stale_state().is_some() && !self.has_stopped()
    }

    async fn wait_for_outage(&self) {
        let timeout = self.0.config.election_timeout_max * ELECTION_TIMEOUTS;
        // Counts intervals instead of reading the clock. A server that was paused has had no chance to find a leader.
        let mut leaderless = Duration::ZERO;
        loop {
            sleep(CHECK_INTERVAL).await;
            let status = self.leader_status();
            leaderless = match status.known_leader {
                true => status.staleness().min(self.0.config.contact_timeout()),
                false => leaderless + CHECK_INTERVAL,
            };
            if leaderless >= timeout && self.may_have_provisional() {
                return;
            }
        }
    }

    async fn start_provisional(&self) {
        let mut saved_ceiling = self.0.provisional.saved_ceiling.lock().await;
        let leader_contact = self.leader_status().last_contact.and_then(|ago| Instant::now().checked_sub(ago));
        let log = self.state();
        let servers = self.cluster().servers;
        let position = servers.iter().position(|it| it.server.id == self.0.config.server.id).unwrap_or_default();
        let used = log.index().max(*saved_ceiling);
        let Some(range) = ProvisionalRange::above(used, position, servers.len(), random_number()) else {
            return warn!(index = %used, "cannot start a provisional catalog: no indexes below 2^53 are left");
        };
        let catalog = match *saved_ceiling > log.index() {
            true => ProvisionalCatalog::after_restart(&log, range),
            false => ProvisionalCatalog::new(&log, range),
        };

        if let Err(error) = self.save_ceiling(&catalog, &mut saved_ceiling).await {
            return warn!(error = error.reason(), "cannot start a provisional catalog");
        }
        self.0
            .provisional
            .publish(CatalogStart { id: random_number(), since: SystemTime::now(), leader_contact }, catalog);
        self.0.watches.notify_all();
        warn!("provisional catalog started: agents keep DNS and stale reads current until there is a leader");
    }

    /// Makes the catalog's ceiling durable if it has issued an index.
    async fn save_ceiling(&self, catalog: &ProvisionalCatalog, saved: &mut Index) -> Result<(), CallError> {
        let Some(ceiling) = catalog.state().provisional_ceiling().filter(|it| it > saved) else { return Ok(()) };
        let identity = self.0.identity.clone();
        let written = self.0.offload.run_blocking(move || identity.set_provisional_ceiling(ceiling)).await;
        written.flatten().map_err(|error| CallError::Refused(format!("failed to reserve indexes: {error}")))?;
        *saved = ceiling;
        Ok(())
    }

    async fn follow_members(&self, gossip: &impl Fn() -> Vec<Member>) {
        loop {
            let members = gossip();
            if let Err(error) = self.edit_provisional(|catalog| Ok(((), catalog.observe_members(&members)))).await {
                debug!(error = error.reason(), "failed to apply gossip to the provisional catalog");
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns once the log has replaced the provisional catalog.
    async fn hand_over_to_log(&self, gossip: &impl Fn() -> Vec<Member>) {
        let mut leader_since = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            // The read makes sure that the leader has a quorum and that this server has its state.
            if !self.leader_status().known_leader || self.read(ReadConsistency::Default).await.is_err() {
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
        let Some(published) = slot.published.load_full().filter(is_ready) else { return false };

        if let Some(ceiling) = published.state.provisional_ceiling()
            && let Err(error) = self.shift_index(ceiling).await
        {
            debug!(%error, "failed to shift the index past the provisional catalog");
        }

        // Agents may have written during the shift.
        let _writers = slot.saved_ceiling.lock().await;
        let Some(published) = slot.published.load_full().filter(is_ready) else { return false };
        if published.state.provisional_ceiling().is_some_and(|it| it > self.state().index()) {
            return false;
        }
        slot.published.store(None);
        self.0.watches.notify_all();
        true
    }

    /// Shifts the index past provisional catalogs that ended without a shift: the server was restarted with the feature
    /// disabled or with an incomplete log.
    async fn complete_shifts(&self) {
        loop {
            sleep(SHIFT_RETRY_INTERVAL).await;
            let ceiling = *self.0.provisional.saved_ceiling.lock().await;
            let is_due = ceiling > self.state().index() && self.provisional_state().is_none();
            if is_due
                && self.leader_status().known_leader
                && let Err(error) = self.shift_index(ceiling).await
            {
                debug!(%error, "failed to shift the index past an earlier provisional catalog");
            }
        }
    }
}
