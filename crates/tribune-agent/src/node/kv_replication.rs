//! Follows the sources of replicated prefixes while this server leads, and commits their pages. The rules are in
//! [`tribune_core::kv_replication`]. Every failure only freezes a copy, and is retried.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info, warn};
use tribune_core::kv_replication::{
    KvCopy, KvCopyFailure, KvCopyPage, KvCopyPosition, KvReplicationChange, KvReplicationRefusal, KvSubscription,
};
use tribune_core::{Authority, Backoff, Command, CommandOutcome, CommandRefusal, Index, KvKey, Timestamp};
use tribune_federation::Forwarder;
use tribune_raft::Replica;

use super::{RunningNode, RunningRole};
use crate::leader::repeat_while_leading;

/// Time for which the source holds a call without changes. It bounds how late a revoked grant is noticed.
const QUERY_WAIT: Duration = Duration::from_secs(10);

/// Interval between checks whether an operator or a restore has changed what is copied.
const SUBSCRIPTIONS_INTERVAL: Duration = Duration::from_millis(250);

/// Minimum time between calls that bring nothing, so that a source that never waits causes no busy loop.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Initial backoff after a failure.
const BACKOFF_MIN: Duration = Duration::from_millis(250);

/// Maximum backoff after a failure.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// What the leader knows about a copy beyond the replicated state.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct KvCopyProgress {
    /// When the keys were last known to equal those of the source.
    confirmed_at: Option<Timestamp>,
    /// Whether they still do, because the source would have ended the open call otherwise.
    is_current: bool,
    /// Why the copy is frozen, if it is.
    pub(crate) failure: Option<KvCopyFailure>,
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
}

/// The replication of one prefix during one term of leadership.
struct KvFollower<'a> {
    node: &'a RunningNode,
    replica: &'a Replica,
    forwarder: &'a Forwarder,
    term: u64,
    subscription: &'a KvSubscription,
}

impl RunningNode {
    /// Replicates keys in each term that this server leads. Returns if it has no WAN, and when Raft stops.
    pub(crate) async fn replicate_keys(&self) {
        let RunningRole::Server(server, Some(federation)) = &self.parts.role else { return };
        let follow = |term| self.follow_until_reconfigured(&server.replica, &federation.forwarder, term);
        repeat_while_leading(&server.replica, follow, || self.kv_copies.lock().clear()).await;
    }

    async fn follow_until_reconfigured(&self, replica: &Replica, forwarder: &Forwarder, term: u64) {
        let configuration = || {
            let state = replica.state();
            let subscriptions: Vec<_> = state.kv_copies().map(|copy| copy.subscription.clone()).collect();
            (subscriptions, state.restored())
        };
        let followed = configuration();
        let (subscriptions, _) = &followed;
        self.kv_copies.lock().retain(|prefix, _| subscriptions.iter().any(|kept| kept.prefix == *prefix));

        let follow = |subscription| KvFollower { node: self, replica, forwarder, term, subscription }.run();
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
            self.kv_copies.lock().clear();
        }
    }
}

impl KvFollower<'_> {
    /// Never returns.
    async fn run(self) {
        let KvSubscription { prefix, source, .. } = self.subscription;
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut progress = self.node.kv_copies.lock().get(prefix).copied().unwrap_or_default();
        progress.is_current = false;
        // A heartbeat advances the position without a log entry, so that it stays ahead of the source's tombstones.
        let mut advanced = None;
        loop {
            self.node.kv_copies.lock().insert(prefix.clone(), progress);
            // Until the copy is current, an immediate response tells sooner that it is.
            let wait = if progress.is_current { QUERY_WAIT } else { Duration::ZERO };
            let copied = self.copy_page(wait, &mut advanced).await;
            let failure = copied.err();
            if failure != progress.failure {
                match failure {
                    Some(reason) => warn!(%prefix, from = %source, %reason, "the replicated keys are frozen"),
                    None => info!(%prefix, from = %source, "the replication of keys has resumed"),
                }
            }
            progress.failure = failure;
            progress.is_current = copied == Ok(true);
            if progress.is_current {
                progress.confirmed_at = Some(Timestamp::from(SystemTime::now()));
            }

            if failure.is_some() {
                self.node.kv_copies.lock().insert(prefix.clone(), progress);
                sleep(backoff.next_delay()).await;
            } else {
                backoff.reset();
            }
        }
    }

    /// Fetches and commits one page. Returns whether the keys then equal those of the source.
    async fn copy_page(
        &self,
        wait: Duration,
        advanced: &mut Option<(Index, KvCopyPosition)>,
    ) -> Result<bool, KvCopyFailure> {
        let KvSubscription { prefix, source, origin, .. } = self.subscription;
        let stored =
            self.replica.state().kv_copy(prefix).filter(|copy| copy.subscription == *self.subscription).cloned();
        let Some(copy) = stored else {
            // The caller is about to notice that the copy was removed or replaced.
            sleep(SUBSCRIPTIONS_INTERVAL).await;
            return Ok(false);
        };
        let position = match advanced {
            Some((revision, position)) if *revision == copy.revision => position,
            _ => &copy.position,
        };

        let began = Instant::now();
        let page = self.forwarder.fetch_kv_page(source, prefix, position, wait).await?;
        if page.origin != *origin {
            return Err(KvCopyFailure::OtherOrigin);
        }
        if !page.is_heartbeat() || copy.is_staging || copy.completed_at.is_none() {
            return self.commit(copy.revision, page).await;
        }
        *advanced = Some((copy.revision, page.next));
        if !wait.is_zero() {
            sleep_until(began + HEARTBEAT_INTERVAL_MIN).await;
        }
        Ok(true)
    }

    async fn commit(&self, revision: Index, page: KvCopyPage) -> Result<bool, KvCopyFailure> {
        let KvSubscription { prefix, source, .. } = self.subscription;
        let is_complete = page.is_complete();
        debug!(%prefix, from = %source, changes = page.changes.len(), page.is_listing, is_complete, "copying keys");
        let at = Timestamp::from(SystemTime::now());
        let change = KvReplicationChange::Copy { prefix: prefix.clone(), revision, page, at };
        let command = Command::KvReplication(Box::new(change));
        match self.replica.propose_as_leader(self.term, &Authority::Unrestricted, command).await {
            Ok(CommandOutcome::Refused(CommandRefusal::KvReplication(KvReplicationRefusal::Page(failure)))) => {
                Err(failure)
            }
            // An earlier page with an unknown outcome has been applied, or an operator has changed the copy.
            Ok(CommandOutcome::Refused(_)) => Ok(false),
            Ok(_) => Ok(is_complete),
            Err(error) => {
                debug!(%prefix, %error, "cannot commit replicated keys");
                Err(KvCopyFailure::NotCommitted)
            }
        }
    }
}
