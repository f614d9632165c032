//! The calls and commits with which the leader follows one prefix. The parent module repeats them and reports on them.
//!
//! ```text
//!  start, or any failure ─▶ compare with the summary ─┬─ equal ──────────────────────────────▶ pages
//!        ▲                                            ├─ same history ─▶ pages, checksum ─ ok ─▶ pages
//!        └───────────── frozen ◀──────────────────────┴─ another history ◀──── differs ─┘
//! ```

use std::time::{Duration, SystemTime};

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;
use tribune_core::kv_replication::{
    KV_SESSION_KEYS_PER_PART, KvChecksum, KvCopy, KvCopyFailure, KvCopyPage, KvCopyPosition, KvReplicationChange,
    KvReplicationRefusal, KvResumption, KvSourcePage, KvSourceSummary, KvSubscription,
};
use tribune_core::{Command, CommandOutcome, CommandRefusal, Index, KvKey, Timestamp};
use tribune_federation::{Forwarder, KvDownload, KvReceivedPage};
use tribune_raft::{LeaderTerm, Replica};

/// Minimum time between calls that bring nothing, so that a source that never waits causes no busy loop.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Interval at which the session keys are committed again, for servers that ran an older version and dropped them.
const SESSION_KEYS_INTERVAL: Duration = Duration::from_secs(600);

/// The replication of one prefix during one term of leadership.
pub(super) struct KvFollower<'a> {
    replica: &'a Replica,
    forwarder: &'a Forwarder,
    term: &'a LeaderTerm,
    subscription: &'a KvSubscription,
    /// A position that replaces the stored one of this revision. A heartbeat advances it without a log entry, so that it
    /// stays ahead of the source's tombstones.
    moved: Option<(Index, KvCopyPosition)>,
    /// The transfer of pages, once the source's summary has allowed it.
    download: Option<KvDownload>,
    /// The checksum in the last summary.
    last_checksum: Option<KvChecksum>,
    session_keys_committed_at: Instant,
    freeze: Option<KvFreeze>,
}

/// What a step has achieved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KvCopyStep {
    /// Nothing that is stored yet.
    Fetching,
    /// A page is staged.
    Staged,
    /// A pass is staged, but the source has changed since it began.
    Outdated,
    /// Readers see a state that the source had at this time.
    Published { taken_at: Timestamp },
    /// Readers see the state that the source has.
    Current,
}

/// Why a copy is frozen.
#[derive(Debug, Clone)]
pub(super) struct KvFreeze {
    pub(super) reason: KvCopyFailure,
    /// The error with which this datacenter has refused a page.
    pub(super) detail: Option<String>,
}

impl From<KvCopyFailure> for KvFreeze {
    fn from(reason: KvCopyFailure) -> Self {
        Self { reason, detail: None }
    }
}

/// Why a step has ended early.
enum KvInterruption {
    Frozen(KvFreeze),
    /// The copy or the source is no longer what the step began with, so the two have to be compared again.
    Changed,
}

impl From<KvCopyFailure> for KvInterruption {
    fn from(reason: KvCopyFailure) -> Self {
        Self::Frozen(reason.into())
    }
}

impl<'a> KvFollower<'a> {
    pub(super) fn new(
        replica: &'a Replica,
        forwarder: &'a Forwarder,
        term: &'a LeaderTerm,
        subscription: &'a KvSubscription,
    ) -> Self {
        Self {
            replica,
            forwarder,
            term,
            subscription,
            moved: None,
            download: None,
            last_checksum: None,
            session_keys_committed_at: Instant::now(),
            freeze: None,
        }
    }

    /// Returns why the copy is frozen after the last step, if it is.
    pub(super) fn freeze(&self) -> Option<&KvFreeze> {
        self.freeze.as_ref()
    }

    /// Makes one call, which the source may hold for `wait`, and commits what follows from it. Returns `None` if it fails.
    pub(super) async fn step(&mut self, wait: Duration) -> Option<KvCopyStep> {
        match self.try_step(wait).await {
            Ok(step) => {
                // Only a commit shows that this datacenter accepts pages again.
                if step != KvCopyStep::Fetching || self.local_refusal().is_none() {
                    self.freeze = None;
                }
                Some(step)
            }
            Err(KvInterruption::Changed) => {
                self.download = None;
                sleep(HEARTBEAT_INTERVAL_MIN).await;
                Some(KvCopyStep::Fetching)
            }
            Err(KvInterruption::Frozen(freeze)) => {
                self.download = None;
                self.freeze = Some(freeze);
                None
            }
        }
    }

    async fn try_step(&mut self, wait: Duration) -> Result<KvCopyStep, KvInterruption> {
        let KvSubscription { prefix, source, .. } = self.subscription;
        let copy = self.stored_copy()?;
        let position = self.position_of(&copy);
        if position == KvCopyPosition::REPLACEABLE {
            self.download = None;
        }
        let Some(download) = &mut self.download else {
            let summary = self.forwarder.fetch_kv_summary(source, prefix, &position).await?;
            self.download = Some(KvDownload::default());
            return self.resume(copy, position, summary).await;
        };

        let began = Instant::now();
        let Some(received) = self.forwarder.fetch_kv_part(source, prefix, &position, wait, download).await? else {
            return Ok(KvCopyStep::Fetching);
        };
        let page = &received.sent.page;
        if page.origin != self.subscription.origin || !position.is_continued_by(&page.next) {
            debug!(%prefix, from = %source, "comparing the keys because the source's history has changed");
            return Err(KvInterruption::Changed);
        }
        if page.is_heartbeat() && !wait.is_zero() {
            sleep_until(began + HEARTBEAT_INTERVAL_MIN).await;
        }
        self.apply_page(copy, received).await
    }

    /// Decides from the source's summary whether pages may be fetched, and from where.
    async fn resume(
        &mut self,
        copy: KvCopy,
        position: KvCopyPosition,
        summary: KvSourceSummary,
    ) -> Result<KvCopyStep, KvInterruption> {
        let KvSubscription { prefix, source, origin, .. } = self.subscription;
        if summary.origin != *origin {
            return Err(KvCopyFailure::OtherOrigin.into());
        }
        let state = self.replica.state();
        let compared = (copy.clone(), position.clone(), summary.clone());
        let resumption = spawn_blocking(move || state.resume_kv_copy(&compared.0, &compared.1, &compared.2)).await;
        let resumption = resumption.map_err(|_| KvInterruption::Changed)?;
        debug!(%prefix, from = %source, ?resumption, "compared the replicated keys with their source");

        let epoch = summary.position.epoch;
        match resumption {
            KvResumption::Equal => {
                self.note_verified();
                let page = copy.page_publishing(summary.position);
                self.publish(copy, page, SystemTime::now().into()).await?;
                return Ok(KvCopyStep::Current);
            }
            KvResumption::Freeze if position.epoch == epoch => return Err(self.record_rollback(&copy).await),
            KvResumption::Freeze => return Err(KvCopyFailure::Diverged.into()),
            KvResumption::List => self.moved = Some((copy.revision, KvCopyPosition::start_of(epoch))),
            KvResumption::Continue => {}
        }
        if self.must_start_over(&copy, summary.checksum)? {
            debug!(%prefix, from = %source, "fetching all keys because the changes do not fit beside the old ones");
            self.commit(&copy, copy.page_starting_over(epoch), Timestamp::default()).await?;
            return Ok(KvCopyStep::Staged);
        }
        Ok(KvCopyStep::Fetching)
    }

    /// Returns whether keys that the source has deleted take the room of a refused page. Their deletion may come later
    /// in the pass, or only in the next one. Fails while the source itself is too large.
    fn must_start_over(&mut self, copy: &KvCopy, checksum: Option<KvChecksum>) -> Result<bool, KvCopyFailure> {
        let previous = std::mem::replace(&mut self.last_checksum, checksum);
        let Some(checksum) = checksum else { return Ok(false) };
        let fits = |checksum: KvChecksum| checksum.bytes <= self.subscription.bytes_max;
        match self.local_refusal() {
            Some(KvCopyFailure::TooLarge) if !fits(checksum) => Err(KvCopyFailure::TooLarge),
            // If the source has only now shrunk, the next page may well fit.
            Some(KvCopyFailure::TooLarge) => Ok(previous.is_some_and(fits)),
            Some(_) => Ok(copy.is_staging && checksum.bytes < copy.bytes),
            None => Ok(false),
        }
    }

    /// Commits a page, and publishes the keys if it completes a state.
    async fn apply_page(&mut self, mut copy: KvCopy, received: KvReceivedPage) -> Result<KvCopyStep, KvInterruption> {
        let KvSourcePage { mut page, completes_state, checksum } = received.sent;
        let taken_at = received.delayed_since.unwrap_or_else(|| SystemTime::now().into());
        if !completes_state && !page.is_complete() {
            let step = if page.until.is_some() { KvCopyStep::Staged } else { KvCopyStep::Outdated };
            self.commit(&copy, page, taken_at).await?;
            return Ok(step);
        }

        let listing = KvCopyPosition::start_of(page.next.epoch);
        let mut lacks_session_keys = false;
        if let Some(expected) = checksum {
            let found = self.checksum_after(&copy, &page).await?;
            if found.keys != expected.keys && copy.completed_at.is_some() {
                return Err(self.record_rollback(&copy).await);
            }
            if found.keys != expected.keys {
                debug!(prefix = %self.subscription.prefix, "repeating the first copy because its checksum differs");
                self.commit(&copy, copy.page_moving_to(listing), taken_at).await?;
                return Err(KvInterruption::Changed);
            }
            lacks_session_keys = found.session_keys != expected.session_keys;
        }

        if !page.is_complete() {
            let next = page.next.clone();
            copy = self.commit(&copy, page, taken_at).await?;
            page = copy.page_publishing(next);
        }
        let copy = self.publish(copy, page, taken_at).await?;
        self.note_verified();
        if lacks_session_keys {
            debug!(prefix = %self.subscription.prefix, "fetching all keys to learn which end with a session");
            self.moved = Some((copy.revision, listing));
        } else if self.session_keys_committed_at.elapsed() >= SESSION_KEYS_INTERVAL {
            self.commit_session_keys(copy).await?;
        }
        Ok(if received.delayed_since.is_some() { KvCopyStep::Published { taken_at } } else { KvCopyStep::Current })
    }

    async fn checksum_after(&self, copy: &KvCopy, page: &KvCopyPage) -> Result<KvChecksum, KvInterruption> {
        let state = self.replica.state();
        let copy = copy.clone();
        let page = page.clone();
        let computed = spawn_blocking(move || state.kv_checksum_after(&copy, &page)).await;
        Ok(computed.map_err(|_| KvInterruption::Changed)??)
    }

    /// Stores that the source was rolled back, because a later leader may find no sign of it. Returns the failure.
    async fn record_rollback(&self, copy: &KvCopy) -> KvInterruption {
        match self.commit(copy, copy.page_moving_to(KvCopyPosition::DIVERGED), Timestamp::default()).await {
            Ok(_) => KvCopyFailure::Diverged.into(),
            Err(interruption) => interruption,
        }
    }

    /// Applies a page that covers the whole prefix. One that only advances the position needs no log entry.
    async fn publish(&mut self, copy: KvCopy, page: KvCopyPage, at: Timestamp) -> Result<KvCopy, KvInterruption> {
        let is_published = !copy.is_staging && copy.completed_at.is_some();
        if page.is_heartbeat() && is_published && copy.position.is_continued_by(&page.next) {
            self.moved = Some((copy.revision, page.next));
            return Ok(copy);
        }
        self.commit(&copy, page, at).await
    }

    async fn commit_session_keys(&mut self, mut copy: KvCopy) -> Result<(), KvInterruption> {
        self.session_keys_committed_at = Instant::now();
        let position = self.position_of(&copy);
        let keys: Vec<KvKey> = copy.session_keys.iter().cloned().collect();
        for part in keys.chunks(KV_SESSION_KEYS_PER_PART) {
            let page = KvCopyPage { session_keys: part.to_vec(), ..copy.page_publishing(position.clone()) };
            copy = self.commit(&copy, page, copy.completed_at.unwrap_or_default()).await?;
        }
        Ok(())
    }

    /// Commits a page, and returns the copy after it. `at` is when the source had the state, if the page publishes one.
    async fn commit(&self, copy: &KvCopy, page: KvCopyPage, at: Timestamp) -> Result<KvCopy, KvInterruption> {
        let KvSubscription { prefix, source, .. } = self.subscription;
        // The next `run` tells by the keys that `undo` has exported which ones were changed in Consul.
        let takeover = self.replica.takeover();
        if takeover.is_paused || takeover.is_consul_in_charge() {
            debug!(%prefix, "not copying keys during a switch, or while Consul is in charge");
            return Err(KvInterruption::Changed);
        }
        let is_complete = page.is_complete();
        debug!(%prefix, from = %source, changes = page.changes.len(), page.is_listing, is_complete, "copying keys");
        let next = page.next.clone();
        let change = KvReplicationChange::Copy { prefix: prefix.clone(), revision: copy.revision, page, at };
        let command = Command::KvReplication(Box::new(change));
        match self.term.propose(command).await {
            Ok(CommandOutcome::Refused(CommandRefusal::KvReplication(KvReplicationRefusal::Page(failure)))) => {
                Err(failure.into())
            }
            // An earlier page with an unknown outcome has been applied, or an operator has changed the copy.
            Ok(CommandOutcome::Refused(_)) => Err(KvInterruption::Changed),
            Ok(_) => match self.stored_copy()? {
                stored if stored.position == next && stored.revision != copy.revision => Ok(stored),
                _ => Err(KvInterruption::Changed),
            },
            Err(error) => {
                debug!(%prefix, %error, "cannot commit replicated keys");
                let detail = Some(error.to_string());
                Err(KvInterruption::Frozen(KvFreeze { reason: KvCopyFailure::NotCommitted, detail }))
            }
        }
    }

    /// Fails if the copy was removed or replaced, which the caller is about to notice.
    fn stored_copy(&self) -> Result<KvCopy, KvInterruption> {
        match self.replica.state().kv_copy(&self.subscription.prefix) {
            Some(copy) if copy.subscription == *self.subscription => Ok(copy.clone()),
            _ => Err(KvInterruption::Changed),
        }
    }

    fn position_of(&self, copy: &KvCopy) -> KvCopyPosition {
        match &self.moved {
            Some((revision, position)) if *revision == copy.revision => position.clone(),
            _ => copy.position.clone(),
        }
    }

    /// Returns the reason for the freeze if this datacenter has refused a page.
    fn local_refusal(&self) -> Option<KvCopyFailure> {
        let reason = self.freeze.as_ref()?.reason;
        matches!(reason, KvCopyFailure::TooLarge | KvCopyFailure::NotCommitted).then_some(reason)
    }

    /// Notes that the keys are right, which they then stay until a call fails.
    fn note_verified(&mut self) {
        if let Some(download) = &mut self.download {
            download.wants_checksum = false;
        }
    }
}
