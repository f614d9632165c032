//! The lifecycle of a server's provisional catalog.
//!
//! ```text
//!              no leader for three election timeouts
//!   none ───────────────────────────────────────────────▶ serving ◀── agents' commands, gossip
//!    ▲                                                       │ a leader, and its log has caught up (or 14 s passed)
//!    ╰────────────────── the log's index is shifted ◀────────╯
//! ```
//!
//! The catalog is only in memory. A server that restarts has forgotten its indexes, so its watchers can see a lower one.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwapOption;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};
use tribune_core::membership::Member;
use tribune_core::state::{ProvisionalCatalog, ProvisionalStatus};
use tribune_core::{Authority, CallError, Command, Index, ReadConsistency, State, Topic};

use super::Replica;
use crate::cluster::LeaderStatus;
use crate::runtime::random_number;

/// Election timeouts without a leader after which a provisional catalog starts. An ordinary election takes less.
const ELECTION_TIMEOUTS: u32 = 2;

/// Interval between checks for the leader and the members.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How long a provisional catalog waits for a leader's log to catch up. With the shift, it ends within 15 seconds.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(14);

/// A replica's provisional catalog, if it has one.
#[derive(Default)]
pub(super) struct ProvisionalSlot {
    published: ArcSwapOption<PublishedCatalog>,
    /// Whoever replaces the published catalog holds this lock.
    writer: Mutex<()>,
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
    fn publish(&self, start: CatalogStart, catalog: ProvisionalCatalog) {
        let state = Arc::new(catalog.state().clone());
        self.published.store(Some(Arc::new(PublishedCatalog { start, catalog, state })));
    }
}

impl Replica {
    /// Starts and ends this server's provisional catalogs. `gossip` returns the current members. Never returns.
    pub async fn maintain_provisional(&self, gossip: impl Fn() -> Vec<Member>) {
        loop {
            if self.provisional_state().is_none() {
                self.wait_for_outage().await;
                self.start_provisional().await;
                self.seed_provisional().await;
            }
            tokio::select! {
                () = self.follow_members(&gossip) => {}
                () = self.hand_over_to_log(&gossip) => {}
            }
        }
    }

    /// Returns the status of this server's provisional catalog, if it has one.
    pub fn provisional_status(&self) -> Option<ProvisionalStatus> {
        let published = self.0.provisional.published.load_full()?;
        Some(ProvisionalStatus {
            id: published.start.id,
            since: published.start.since.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs()),
            differing_nodes: published.catalog.differing_nodes(&self.state()),
        })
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
        self.0.provisional.publish(published.start, catalog);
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
        let _writer = self.0.provisional.writer.lock().await;
        let leader_contact = self.leader_status().last_contact.and_then(|ago| Instant::now().checked_sub(ago));
        let start = CatalogStart { id: random_number(), since: SystemTime::now(), leader_contact };
        self.0.provisional.publish(start, ProvisionalCatalog::new(&self.state(), start.id));
        self.0.watches.notify_all();
        warn!("provisional catalog started: agents keep DNS and stale reads current until there is a leader");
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
