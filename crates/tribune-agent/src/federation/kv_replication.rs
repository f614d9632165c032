//! Follows the sources of replicated prefixes while this server leads, and commits their pages. The rules are in
//! [`tribune_core::kv_replication`]. Every failure only freezes a copy, and is retried.

mod follower;
pub(crate) mod status;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use futures::future::{BoxFuture, join_all};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};
use tribune_core::kv_replication::{KvCopy, KvSubscription};
use tribune_core::{Backoff, KvKey, Timestamp};
use tribune_federation::Forwarder;
use tribune_raft::{LeaderDuty, LeaderTerm, Replica};

use follower::{KvCopyStep, KvFollower, KvFreeze};

/// Time for which the source holds a call without changes. It bounds how late a revoked grant is noticed.
const QUERY_WAIT: Duration = Duration::from_secs(10);

/// Interval between checks whether an operator or a restore has changed what is copied.
const SUBSCRIPTIONS_INTERVAL: Duration = Duration::from_millis(250);

/// Initial backoff after a failure.
const BACKOFF_MIN: Duration = Duration::from_millis(250);

/// Maximum backoff after a failure.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The lag from which a copy that is not frozen is a problem. A few pages at 1 Mbit/s take less.
const LAG_MAX: Duration = Duration::from_secs(30);

/// The number of unpublished passes from which a first copy is a problem. A large prefix that changes needs one.
const UNPUBLISHED_PASSES_MAX: u32 = 3;

/// The leader's duty to copy the replicated prefixes.
pub(crate) struct KeyReplication {
    pub(crate) replica: Replica,
    pub(crate) forwarder: Forwarder,
    pub(crate) progress: watch::Sender<KvCopiesProgress>,
}

/// What the leader knows about a copy beyond the replicated state.
#[derive(Debug, Clone, Default)]
pub(crate) struct KvCopyProgress {
    /// When the keys were last known to equal those of the source.
    confirmed_at: Option<Timestamp>,
    /// Whether they still do, because the source would have ended the open call otherwise.
    is_current: bool,
    /// Since when this leader has followed the source without a failure.
    following_since: Option<Instant>,
    /// The passes that have ended since the keys were last published.
    unpublished_passes: u32,
    /// Why the copy is frozen, if it is.
    freeze: Option<KvFreeze>,
}

/// The progress of each copy by its prefix. Empty unless this server leads.
pub(crate) type KvCopiesProgress = BTreeMap<KvKey, KvCopyProgress>;

impl KvCopyProgress {
    /// Returns the longest that the copy can be behind its source, or `None` until the first copy is complete. A new
    /// leader that has not reached the source knows only the time of the last change.
    pub(crate) fn lag(&self, copy: &KvCopy) -> Option<Duration> {
        if self.is_current {
            return Some(Duration::ZERO);
        }
        let confirmed_at = self.confirmed_at.max(copy.completed_at)?;
        Some(Timestamp::from(SystemTime::now()).duration_since(confirmed_at))
    }

    /// Returns whether the copy follows its source, but too slowly. After an election or a partition, it first gets the
    /// time to catch up.
    pub(crate) fn is_behind(&self, copy: &KvCopy) -> bool {
        let has_had_time = self.following_since.is_some_and(|since| since.elapsed() >= LAG_MAX);
        has_had_time && self.lag(copy).map_or(self.unpublished_passes >= UNPUBLISHED_PASSES_MAX, |lag| lag >= LAG_MAX)
    }

    /// Records a step, which is `None` if it has failed.
    fn record(&mut self, step: Option<KvCopyStep>, freeze: Option<KvFreeze>) {
        let now = Timestamp::from(SystemTime::now());
        match step {
            Some(KvCopyStep::Current) => self.confirmed_at = Some(now),
            Some(KvCopyStep::Published { taken_at }) => self.confirmed_at = Some(taken_at),
            // The source has only now ended the open call.
            Some(_) if self.is_current => self.confirmed_at = Some(now),
            Some(_) | None => {}
        }
        match step {
            Some(KvCopyStep::Current | KvCopyStep::Published { .. }) => self.unpublished_passes = 0,
            Some(KvCopyStep::Outdated) => self.unpublished_passes = self.unpublished_passes.saturating_add(1),
            Some(KvCopyStep::Fetching | KvCopyStep::Staged) | None => {}
        }
        self.is_current = step == Some(KvCopyStep::Current);
        self.following_since = if freeze.is_some() { None } else { self.following_since.or(Some(Instant::now())) };
        self.freeze = freeze;
    }
}

impl LeaderDuty for KeyReplication {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            loop {
                self.follow_until_reconfigured(term).await;
            }
        })
    }

    fn step_down(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.progress.send_modify(BTreeMap::clear) })
    }
}

impl KeyReplication {
    async fn follow_until_reconfigured(&self, term: &LeaderTerm) {
        let Self { replica, forwarder, .. } = self;
        let configuration = || {
            let state = replica.state();
            let mut subscriptions: Vec<_> = state.kv_copies().map(|copy| copy.subscription.clone()).collect();
            if state.takeover().is_consul_in_charge() {
                subscriptions.clear();
            }
            (subscriptions, state.restored())
        };
        let followed = configuration();
        let (subscriptions, _) = &followed;
        self.progress
            .send_modify(|copies| copies.retain(|prefix, _| subscriptions.iter().any(|it| it.prefix == *prefix)));

        let follow = |subscription| self.follow(subscription, KvFollower::new(replica, forwarder, term, subscription));
        let following = async {
            join_all(subscriptions.iter().map(follow)).await;
            std::future::pending().await
        };
        let reconfigured = async {
            while configuration() == followed {
                sleep(SUBSCRIPTIONS_INTERVAL).await;
            }
        };
        tokio::select! {
            () = following => {}
            () = reconfigured => debug!("restarting the replication of keys because the prefixes have changed"),
        }
        if replica.state().restored() != followed.1 {
            // The keys are those of the backup now, so an earlier confirmation says nothing about their lag.
            self.progress.send_modify(BTreeMap::clear);
        }
    }

    /// Follows one prefix and reports its progress. Never returns.
    async fn follow(&self, subscription: &KvSubscription, mut follower: KvFollower<'_>) {
        let KvSubscription { prefix, source, .. } = subscription;
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut progress = self.progress.borrow().get(prefix).cloned().unwrap_or_default();
        progress.is_current = false;
        self.publish(prefix, &progress);
        loop {
            // Until the copy is current, an immediate response tells sooner that it is.
            let wait = if progress.is_current { QUERY_WAIT } else { Duration::ZERO };
            let step = follower.step(wait).await;
            let freeze = follower.freeze().cloned();
            match (&progress.freeze, &freeze) {
                (Some(old), Some(new)) if old.reason == new.reason => {}
                (_, Some(KvFreeze { reason, detail })) => {
                    warn!(%prefix, from = %source, %reason, detail = detail.as_deref(), "the replicated keys are frozen");
                }
                (Some(_), None) => info!(%prefix, from = %source, "the replication of keys has resumed"),
                (None, None) => {}
            }
            progress.record(step, freeze);
            self.publish(prefix, &progress);

            match step {
                None => sleep(backoff.next_delay()).await,
                // The same failure may follow.
                Some(KvCopyStep::Fetching) => {}
                Some(_) => backoff.reset(),
            }
        }
    }

    fn publish(&self, prefix: &KvKey, progress: &KvCopyProgress) {
        self.progress.send_modify(|copies| drop(copies.insert(prefix.clone(), progress.clone())));
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::Index;
    use tribune_core::kv_replication::{KvCopyFailure, KvCopyPosition, KvOrigin};

    use super::*;
    use crate::supervisor::fixtures::dc;

    fn copy(completed_at: Option<Timestamp>) -> KvCopy {
        let prefix = KvKey::new("app/").unwrap();
        KvCopy {
            subscription: KvSubscription { prefix, source: dc("dc2"), origin: KvOrigin(1), bytes_max: 1024 },
            revision: Index(1),
            position: KvCopyPosition::default(),
            is_staging: false,
            bytes: 0,
            completed_at,
            session_keys: Default::default(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_copy_is_behind_only_after_time_to_catch_up() {
        let old = copy(Some(Timestamp(1)));
        let mut progress = KvCopyProgress::default();
        progress.record(Some(KvCopyStep::Staged), None);
        assert!(!progress.is_behind(&old));
        sleep(LAG_MAX).await;
        assert!(progress.is_behind(&old));

        progress.record(None, Some(KvCopyFailure::Unreachable.into()));
        progress.record(Some(KvCopyStep::Fetching), None);
        assert!(!progress.is_behind(&old), "the time starts over after a freeze");
        sleep(LAG_MAX).await;
        progress.record(Some(KvCopyStep::Current), None);
        assert_eq!(progress.lag(&old), Some(Duration::ZERO));
        assert!(!progress.is_behind(&old));
    }

    #[tokio::test(start_paused = true)]
    async fn a_first_copy_is_behind_after_several_unpublished_passes() {
        let first = copy(None);
        let mut progress = KvCopyProgress::default();
        progress.record(Some(KvCopyStep::Staged), None);
        sleep(LAG_MAX).await;
        for _ in 0..UNPUBLISHED_PASSES_MAX {
            assert!(!progress.is_behind(&first));
            progress.record(Some(KvCopyStep::Outdated), None);
        }
        assert_eq!(progress.lag(&first), None);
        assert!(progress.is_behind(&first));
    }
}
