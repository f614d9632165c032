//! The task that keeps the cache of one datacenter current, by calling its feed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};
use tribune_core::federation::ClusterId;
use tribune_core::{Authority, DatacenterName, Index, Topic};
use tribune_rpc::calls::{self};
use tribune_rpc::forward::error::ForwardError;

use super::CatalogMirror;
use super::datacenter::{DatacenterMirror, FollowerSignals};
use super::slice::{EncodedSlice, MirroredSlice};
use crate::service::{FEED_WAIT_MAX, FeedChanges, FeedRequest, FeedResponse};

/// Minimum interval between blocking calls, which batches the changes of a busy datacenter.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Delay after a failed call. A call to a datacenter that is known to be unreachable fails without any traffic.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Interval at which a waiting call takes over the heartbeats of its link, and checks the local ACL origin.
const WAITING_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum time for which changes wait for ACL replication before they are discarded.
const ACL_WAIT_MAX: Duration = Duration::from_secs(2);

/// The summaries of one datacenter may take this fraction of the cache.
const SUMMARY_SHARE_DIVISOR: usize = 4;

type SliceBases = HashMap<Topic, Arc<MirroredSlice>>;

/// What the follower does after a call.
enum NextCall {
    /// Waits for changes, unless slices are wanted.
    Poll,
    /// Calls without blocking after this time.
    After(Duration),
}

impl CatalogMirror {
    /// Follows a datacenter until the task is dropped.
    pub(super) async fn follow(self, datacenter: DatacenterName, signals: Arc<FollowerSignals>) {
        let mut may_block = false;
        loop {
            let Some((request, bases)) = self.next_request(&datacenter, may_block) else { return };
            let started = Instant::now();
            let blocks = request.wait_ms > 0;
            let response = tokio::select! {
                biased;
                response = self.call_feed(&datacenter, &request) => response,
                () = self.while_waiting(&datacenter, &request, &signals), if blocks => {
                    may_block = false;
                    continue;
                }
            };

            let is_fetching_more = matches!(&response, Ok(FeedResponse::Changes(it)) if it.is_full || it.slices.len() < request.wanted.len());
            let next = self.apply_response(&datacenter, &request, response, bases, started).await;
            self.edit(&datacenter, |mirror| (mirror.refresh_requested_at, mirror.has_been_called) = (None, true));
            signals.rounds.send_replace(());
            may_block = matches!(next, NextCall::Poll);
            match next {
                NextCall::After(pause) => sleep(pause).await,
                NextCall::Poll if self.is_behind(&datacenter) && (blocks || is_fetching_more) => {}
                NextCall::Poll => {
                    let pause = BATCH_INTERVAL.saturating_sub(started.elapsed());
                    let _ = timeout(pause, signals.wake.notified()).await;
                }
            }
        }
    }

    fn is_behind(&self, datacenter: &DatacenterName) -> bool {
        let replicates = self.replicates(datacenter);
        self.edit(datacenter, |mirror| !mirror.is_per_token && !mirror.wanted(replicates).is_empty()) == Some(true)
    }

    fn acl_origin(&self) -> Option<ClusterId> {
        let state = self.0.config.default_policy.and_then(|_| self.local_state())?;
        state.federation().acl_origin().cloned()
    }

    fn next_request(&self, datacenter: &DatacenterName, may_block: bool) -> Option<(FeedRequest, SliceBases)> {
        let topology = self.0.forwarder.topology();
        // The heartbeats of a relay say nothing about the datacenter behind it.
        let is_direct = topology.route(datacenter).is_ok_and(|route| route.is_direct);
        let wait = if is_direct { FEED_WAIT_MAX } else { topology.heartbeat_interval() };
        let acl_origin = self.acl_origin();
        let replicates = self.replicates(datacenter);
        self.edit(datacenter, |mirror| {
            let wanted = if mirror.is_per_token || mirror.is_held { Vec::new() } else { mirror.wanted(replicates) };
            let blocks = may_block && wanted.is_empty() && mirror.refresh_requested_at.is_none();
            let as_of = |base: &Option<Arc<MirroredSlice>>| base.as_ref().map_or(Index(0), |it| it.encoded.as_of);
            let request = FeedRequest {
                cursor: mirror.cursor.clone(),
                wanted: wanted.iter().map(|(topic, base)| (topic.clone(), as_of(base))).collect(),
                read: mirror.take_read_services(Instant::now()),
                acl_origin,
                was_denied: mirror.is_per_token,
                wait_ms: if blocks { calls::wait_ms(wait) } else { 0 },
            };
            (request, wanted.into_iter().filter_map(|(topic, base)| Some((topic, base?))).collect())
        })
    }

    async fn call_feed(&self, to: &DatacenterName, request: &FeedRequest) -> Result<FeedResponse, ForwardError> {
        if self.0.config.default_policy.is_some() && self.local_state().is_none() {
            // The call would be denied for lack of an ACL origin, and that would discard the cache.
            return Err(ForwardError::Unreachable);
        }
        let transport = self.0.forwarder.datacenter_transport();
        let authority = Authority::Unrestricted;
        Ok(calls::call_server(&*transport, to, request, &authority).await?.0)
    }

    /// Runs while a call blocks, and returns when another call has to replace it.
    async fn while_waiting(&self, datacenter: &DatacenterName, request: &FeedRequest, signals: &FollowerSignals) {
        loop {
            let _ = timeout(WAITING_INTERVAL, signals.wake.notified()).await;
            let heartbeat = self.0.forwarder.topology().route(datacenter).ok().and_then(|route| route.heartbeat);
            let may_wait = self.edit(datacenter, |mirror| {
                heartbeat.is_none_or(|it| mirror.confirm(it)) && mirror.refresh_requested_at.is_none()
            });
            if may_wait != Some(true) || self.acl_origin() != request.acl_origin {
                return;
            }
        }
    }

    async fn apply_response(
        &self,
        datacenter: &DatacenterName,
        request: &FeedRequest,
        response: Result<FeedResponse, ForwardError>,
        bases: SliceBases,
        sent: Instant,
    ) -> NextCall {
        match response {
            Ok(FeedResponse::Changes(changes)) if !changes.is_valid_for(request) => {
                debug!(%datacenter, "discarding invalid changes to the services of a remote datacenter");
                self.mark_lost(datacenter);
            }
            Ok(FeedResponse::Changes(changes)) => match self.wait_for_acls(datacenter, &changes).await {
                true => return self.apply_changes(datacenter, *changes, bases, sent).await,
                false => self.hold_back(datacenter),
            },
            Ok(FeedResponse::Denied) => {
                self.switch_to_per_token(datacenter);
                return NextCall::Poll;
            }
            // A relay may not know a datacenter that this server knows.
            Err(ForwardError::UnknownDatacenter) if self.is_unknown(datacenter) => self.forget(datacenter),
            // The call may have ended because the link moved to another server.
            Ok(FeedResponse::Behind) | Err(_) if request.wait_ms > 0 => return NextCall::After(Duration::ZERO),
            Ok(FeedResponse::Behind) => self.mark_lost(datacenter),
            Err(error) => {
                debug!(%datacenter, %error, "failed to update the cached services of a remote datacenter");
                self.mark_lost(datacenter);
            }
        }
        NextCall::After(RETRY_PAUSE)
    }

    /// Returns whether changes may be applied, because every revocation that their source knew of has arrived here.
    async fn wait_for_acls(&self, datacenter: &DatacenterName, changes: &FeedChanges) -> bool {
        let Some(required) = &changes.acls else { return true };
        let Some(configured) = self.0.forwarder.topology().acl_primary() else { return true };
        if changes.is_empty() && self.edit(datacenter, |mirror| mirror.is_held) == Some(false) {
            return true;
        }

        let deadline = Instant::now() + ACL_WAIT_MAX;
        let everything = Authority::Unrestricted;
        let mut next = self.local_state();
        while let Some(state) = next {
            let seen = state.index_of(&Topic::Federation);
            let is_primary = *state.federation().primary(&configured) == self.0.config.datacenter;
            if is_primary || self.0.acl_stamps.covers(state, required).await {
                return true;
            }
            let wait = deadline.saturating_duration_since(Instant::now());
            let changed = self.0.catalog.wait_for_change(&Topic::Federation, seen, wait, &everything).await;
            next = changed.ok().filter(|state| state.index_of(&Topic::Federation) > seen);
        }
        false
    }

    fn hold_back(&self, datacenter: &DatacenterName) {
        self.mark_lost(datacenter);
        if self.edit(datacenter, |mirror| std::mem::replace(&mut mirror.is_held, true)) == Some(false) {
            warn!(%datacenter, "not updating the cached services of a remote datacenter until ACL replication catches up");
        }
    }

    async fn apply_changes(
        &self,
        datacenter: &DatacenterName,
        mut changes: FeedChanges,
        bases: SliceBases,
        sent: Instant,
    ) -> NextCall {
        let responded_at = calls::responded_at(sent, changes.held_ms);
        let slices = std::mem::take(&mut changes.slices);
        let as_of = changes.cursor.index;
        let is_leaderless = changes.is_leaderless;
        let summary_bytes_max = self.0.config.bytes_max / SUMMARY_SHARE_DIVISOR;
        let applied = self.edit(datacenter, |mirror| {
            let has_changed = mirror.apply_summaries(changes, responded_at);
            let indexed = |(topic, slice)| (mirror.index_of(&topic).unwrap_or_default(), topic, slice);
            (
                has_changed,
                mirror.summary_bytes <= summary_bytes_max,
                slices.into_iter().map(indexed).collect::<Vec<_>>(),
            )
        });

        let Some((mut has_changed, true, slices)) = applied else {
            warn!(%datacenter, "the service list of a remote datacenter is too large to cache");
            self.switch_to_per_token(datacenter);
            return NextCall::After(FEED_WAIT_MAX);
        };
        if !slices.is_empty() {
            let decode = move |(index, topic, nodes): (Index, Topic, Option<_>)| {
                let base = bases.get(&topic).map(|base| &base.encoded);
                let content = nodes.and_then(|nodes| EncodedSlice::merge(base, nodes, as_of, index)?.decode(&topic));
                (topic, content)
            };
            let decoding = tokio::task::spawn_blocking(move || slices.into_iter().map(decode).collect::<Vec<_>>());
            let Ok(decoded) = decoding.await else { return NextCall::After(RETRY_PAUSE) };
            self.edit(datacenter, |mirror| {
                for (topic, content) in decoded {
                    has_changed |= mirror.store(topic, content, Instant::now());
                }
            });
        }

        if has_changed {
            self.make_room();
            self.note_change();
        }
        if is_leaderless { NextCall::After(RETRY_PAUSE) } else { NextCall::Poll }
    }

    fn mark_lost(&self, datacenter: &DatacenterName) {
        let mark = |mirror: &mut DatacenterMirror| {
            mirror.saved.take_if(|_| !mirror.is_lost);
            !std::mem::replace(&mut mirror.is_lost, true)
        };
        if self.edit(datacenter, mark) == Some(true) {
            self.note_change();
        }
    }

    fn switch_to_per_token(&self, datacenter: &DatacenterName) {
        if self.edit(datacenter, |mirror| mirror.is_per_token) == Some(false) {
            debug!(%datacenter, "remote datacenter has no feed for this one; reading it with each caller's token");
            self.edit(datacenter, DatacenterMirror::switch_to_per_token);
            self.note_change();
        }
    }
}
