//! Reads of one datacenter from the cache: how long they wait, when they are stale, and what a caller may see.
//!
//! An idle link is confirmed only by its heartbeats, so a read of older data first asks the source. If the source does
//! not respond in time, the read returns the cached data with its age. Stale data never proves that a name is absent.

mod service_list;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, timeout, timeout_at};
use tracing::{debug, field};
use tribune_core::acl::{DefaultPolicy, PermissionDenied, Resource, TokenSecret};
use tribune_core::state::AccessScope;
use tribune_core::{
    Authority, AuthorizeError, CallError, DatacenterName, FoundRecords, State, Timestamp, TokenSource, Topic,
};
use tribune_rpc::calls::leaderless_error;
use tribune_rpc::catalog_cache::SliceKey;
use tribune_rpc::forward::error::ForwardError;
use tribune_trace::log_hidden_instances;

use super::datacenter::{CONFIRM_AFTER, CURRENT_MAX, DatacenterMirror};
use super::failure::MirrorReadError;
use super::{CatalogMirror, MirrorReadPurpose};
use crate::feed::WANTED_SLICES_MAX;

/// Maximum wait for a confirmation of cached data, shared by all its readers.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(1);

/// Maximum wait for data that is not cached. It outlasts the silence after which a link is unreachable.
const FETCH_WAIT: Duration = Duration::from_millis(3500);

/// Maximum number of calls that a read waits for: one that was already in flight, its own, and a retry. Calls that
/// are followed by another page do not count.
const ROUNDS_MAX: usize = 3;

/// Interval at which the other servers are told again that a slice is in use. One of them may have been down.
const SHARE_INTERVAL: Duration = Duration::from_secs(60);

/// What the cache can tell without waiting.
enum MirrorLookup<T> {
    Found(MirrorHit<T>),
    Failed(MirrorReadError),
    /// The source has been asked, and the reader waits for its response.
    Pending,
    /// The source has been asked to confirm cached data, which is returned with its age after this time.
    Unconfirmed(MirrorHit<T>, Instant),
    /// The source has no feed for this datacenter.
    PerToken,
}

struct MirrorHit<T> {
    value: T,
    age: Option<Duration>,
    default_policy: Option<DefaultPolicy>,
}

/// Cached records, and the permissions that the reader has for them.
struct AuthorizedSlice {
    state: Arc<State>,
    version: u64,
    authority: Result<Authority, CallError>,
}

/// What the cache has of the data that a reader wants, whatever its age.
enum MirrorSelection<T> {
    Cached {
        value: T,
        /// The last time at which it was current, if the source has reported a change since.
        outdated_at: Option<Instant>,
    },
    /// It has to be fetched.
    Missing,
    /// The name is not known to exist. Only a source with a leader can confirm that, and the last call found none.
    UnconfirmedAbsence,
}

impl CatalogMirror {
    /// Returns the records of a service or node, unless that needs a remote call.
    pub(crate) fn peek(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        caller: &Authority,
    ) -> Option<Result<FoundRecords, CallError>> {
        let per_token = || self.0.per_token.peek(&SliceKey::of_topic(datacenter, topic, caller));
        let cached = match self.look_up_slice(datacenter, topic, caller) {
            MirrorLookup::Found(hit) => hit.into_records(datacenter, topic),
            MirrorLookup::Failed(error) => Err(error),
            MirrorLookup::Pending | MirrorLookup::Unconfirmed(..) => return None,
            MirrorLookup::PerToken => return per_token().map(Ok),
        };
        if self.asks_source(datacenter, topic, caller, &cached) {
            return per_token().map(Ok);
        }
        Some(self.finish_read(datacenter, topic, cached))
    }

    /// Returns the records of a service or node.
    pub(crate) async fn read(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        caller: &Authority,
    ) -> Result<FoundRecords, CallError> {
        let per_token = || self.0.per_token.get(SliceKey::of_topic(datacenter, topic, caller));
        let cached = match self.wait_for(datacenter, || self.look_up_slice(datacenter, topic, caller)).await {
            Ok(Some(hit)) => hit.into_records(datacenter, topic),
            Ok(None) => return per_token().await,
            Err(error) => Err(error),
        };
        if !self.asks_source(datacenter, topic, caller, &cached) {
            return self.finish_read(datacenter, topic, cached);
        }

        debug!(%datacenter, "reading with the caller's token because the mirror waits for ACL replication");
        let wait = if cached.is_ok() { CONFIRMATION_WAIT } else { FETCH_WAIT };
        if let Ok(Ok(found)) = timeout(wait, per_token()).await {
            return Ok(found);
        }
        // Look again, because the caller's permissions may have changed during the wait.
        let cached = match self.look_up_slice(datacenter, topic, caller) {
            MirrorLookup::Found(hit) | MirrorLookup::Unconfirmed(hit, _) => hit.into_records(datacenter, topic),
            _ => Err(MirrorReadError::HeldBack),
        };
        self.finish_read(datacenter, topic, cached)
    }

    /// Logs the outcome of a read, and reduces its error to what a client may learn.
    fn finish_read(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        cached: Result<FoundRecords, MirrorReadError>,
    ) -> Result<FoundRecords, CallError> {
        match cached {
            Ok(found) => {
                self.log_hit(datacenter, topic, found.age);
                if let Topic::Service(service) = topic {
                    log_hidden_instances(found.state.view(&found.authority), service);
                }
                Ok(found)
            }
            Err(error) => {
                self.log_failure(datacenter, topic, &error);
                Err(error.into())
            }
        }
    }

    fn log_hit(&self, datacenter: &DatacenterName, topic: &Topic, age: Option<Duration>) {
        match age {
            None => debug!(%datacenter, subject = describe(topic), "serving current records from the mirror"),
            Some(age) => debug!(
                %datacenter,
                subject = describe(topic),
                ?age,
                reason = self.feed_loss(datacenter).as_deref().unwrap_or("the source did not confirm them in time"),
                "serving stale records from the mirror"
            ),
        }
    }

    fn log_failure(&self, datacenter: &DatacenterName, topic: &Topic, reason: &MirrorReadError) {
        debug!(
            %datacenter,
            subject = describe(topic),
            %reason,
            feed = self.feed_loss(datacenter),
            cache_age = self.cache_age(datacenter).map(field::debug),
            "the mirror cannot answer"
        );
    }

    fn feed_loss(&self, datacenter: &DatacenterName) -> Option<String> {
        self.edit(datacenter, |mirror| mirror.loss.as_ref().map(ToString::to_string))?
    }

    /// Returns whether a read goes to the source with the caller's token, because changes are held back. A source that
    /// is not trusted gets no token, and its response would hide the cached instances.
    fn asks_source(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        caller: &Authority,
        cached: &Result<FoundRecords, MirrorReadError>,
    ) -> bool {
        if let Ok(FoundRecords { age: None, .. }) = cached {
            return false;
        }
        let is_worth_asking =
            |mirror: &DatacenterMirror| mirror.is_held && self.may_read_at_source(datacenter, mirror, topic, caller);
        self.holds_for(datacenter, is_worth_asking) && self.is_trusted(datacenter)
    }

    fn may_read_at_source(
        &self,
        datacenter: &DatacenterName,
        mirror: &DatacenterMirror,
        topic: &Topic,
        caller: &Authority,
    ) -> bool {
        // The source receives neither a local token nor, with this call, its rules.
        let Some(state) = self.local_state() else { return false };
        let token = caller.secret().and_then(|secret| state.acl().token_by_secret(secret));
        if caller.is_delegated() || token.is_some_and(|token| token.is_local) {
            return false;
        }
        let Ok(authority) = self.authority_for(datacenter, mirror, caller) else { return false };
        require_read(&authority, topic).is_ok()
    }

    /// Repeats a lookup after each call to the source. Returns `None` if the datacenter is read per token.
    async fn wait_for<T>(
        &self,
        datacenter: &DatacenterName,
        look_up: impl Fn() -> MirrorLookup<T>,
    ) -> Result<Option<MirrorHit<T>>, MirrorReadError> {
        let deadline = Instant::now() + FETCH_WAIT;
        let mut rounds = 0;
        loop {
            // Subscribe before the lookup, or a call that returns in between would be missed.
            let receiver = self.edit(datacenter, |mirror| mirror.signals.rounds.subscribe());
            let is_over = rounds >= ROUNDS_MAX || Instant::now() >= deadline;
            let until = match look_up() {
                MirrorLookup::Found(hit) => return Ok(Some(hit)),
                MirrorLookup::Failed(error) => return Err(error),
                MirrorLookup::PerToken => {
                    debug!(%datacenter, "bypassing the mirror because the source has no usable feed for it");
                    return Ok(None);
                }
                MirrorLookup::Unconfirmed(hit, _) if is_over => {
                    metrics::counter!("tribune.wan.stale_slices").increment(1);
                    return Ok(Some(hit));
                }
                MirrorLookup::Unconfirmed(_, until) => until.min(deadline),
                MirrorLookup::Pending if is_over => return Err(MirrorReadError::NoResponse),
                MirrorLookup::Pending => deadline,
            };

            // The first lookup has added the datacenter if there is no receiver.
            if let Some(mut receiver) = receiver {
                debug!(%datacenter, rounds, "waiting for the source because the mirror lacks current records");
                let before = *receiver.borrow();
                if timeout_at(until, receiver.changed()).await.is_ok() {
                    rounds += *receiver.borrow() - before;
                }
            }
        }
    }

    fn look_up_slice(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        caller: &Authority,
    ) -> MirrorLookup<AuthorizedSlice> {
        // Nodes can be named by a prefix of their ID, so they are cached together.
        let topic = if matches!(topic, Topic::Node(_)) { &Topic::Nodes } else { topic };
        self.look_up(datacenter, |mirror| {
            let authority = self.authority_for(datacenter, mirror, caller);
            let Ok(resolved) = &authority else { return select_without_fetching(mirror, topic, authority) };
            if let Err(denied) = require_read(resolved, topic) {
                debug!(%datacenter, reason = %denied, "ACLs hide the mirror's records from the caller");
                return select_without_fetching(mirror, topic, authority);
            }
            self.select_slice(datacenter, mirror, topic, authority)
        })
    }

    /// Selects a slice for a caller that may read it. Marks it as used, or adds it to the next call if it is missing.
    fn select_slice(
        &self,
        datacenter: &DatacenterName,
        mirror: &mut DatacenterMirror,
        topic: &Topic,
        authority: Result<Authority, CallError>,
    ) -> MirrorSelection<AuthorizedSlice> {
        let now = Instant::now();
        let is_lookup = self.1 == MirrorReadPurpose::Lookup;
        // One read makes the whole datacenter worth having during a partition.
        mirror.is_followed_whole = true;
        mirror.read_at = Some(now);

        if let Some(slice) = mirror.slices.get_mut(topic) {
            slice.last_use = Some(now);
            if is_lookup {
                slice.last_lookup = Some(now);
            }
            // An unfinished slice may be left to a sibling, which must learn that it has a reader.
            let is_due = slice.shared_at.is_none_or(|shared| now - shared > SHARE_INTERVAL);
            if is_due && (slice.content.is_some() || slice.is_unfinished()) {
                let is_queued = self.share(datacenter, topic);
                if is_queued {
                    slice.shared_at = Some(now);
                }
            }
            if let Some(content) = &slice.content {
                let value = AuthorizedSlice { state: Arc::clone(content.state()), version: slice.version, authority };
                return MirrorSelection::Cached { value, outdated_at: slice.outdated_at };
            }
        }

        // A current list of services proves that a name is absent, without a call.
        let is_absent = mirror.cursor.is_some() && mirror.index_of(topic).is_none();
        if is_absent && !mirror.is_lost() && now - mirror.confirmed_at <= CURRENT_MAX {
            let value =
                AuthorizedSlice { state: Arc::clone(&mirror.empty), version: mirror.services_index.0, authority };
            return MirrorSelection::Cached { value, outdated_at: None };
        }

        // The follower's task fetches the slice (`follow_feed`), and then wakes the readers in `wait_for`.
        mirror.request(topic);
        if is_lookup {
            mirror.note_waiting_lookup(topic);
        }
        if is_absent && mirror.is_lost() && mirror.has_been_called {
            return MirrorSelection::UnconfirmedAbsence;
        }
        MirrorSelection::Missing
    }

    /// Queues a slice for the other servers. Returns `false` if the queue is full.
    pub(super) fn share(&self, datacenter: &DatacenterName, topic: &Topic) -> bool {
        self.0.unshared.send_if_modified(|names| {
            // The queue is sent in one call, whose receiver ignores any further names. A later read tries again.
            if names.len() >= WANTED_SLICES_MAX {
                return false;
            }
            names.push((datacenter.clone(), topic.clone()));
            true
        })
    }

    /// Looks up what `select` picks, and starts following the datacenter if it is not cached yet.
    fn look_up<T>(
        &self,
        datacenter: &DatacenterName,
        select: impl Fn(&mut DatacenterMirror) -> MirrorSelection<T>,
    ) -> MirrorLookup<T> {
        let look_up = |mirror: &mut DatacenterMirror| self.look_up_in(mirror, &select);
        let cached = match self.edit(datacenter, look_up) {
            // Current data is the common case, and needs no route.
            Some(hit @ MirrorLookup::Found(MirrorHit { age: None, .. })) => return hit,
            cached => cached,
        };
        let has_route = match self.0.forwarder.topology().route(datacenter) {
            Ok(route) => route.exists(),
            // Not even stale data is served for a datacenter that has been removed.
            Err(ForwardError::UnknownDatacenter) => return MirrorLookup::Failed(MirrorReadError::UnknownDatacenter),
            Err(_) => false,
        };
        if let Some(usable @ (MirrorLookup::Found(_) | MirrorLookup::Unconfirmed(..) | MirrorLookup::PerToken)) = cached
        {
            return usable;
        }
        if !has_route {
            return MirrorLookup::Failed(MirrorReadError::NoRoute);
        }
        // Only a reachable datacenter is added, so that clients cannot fill the table with invented names.
        self.add(datacenter);
        self.edit(datacenter, look_up).unwrap_or(MirrorLookup::Pending)
    }

    /// Decides by its age whether the selected data is served, and asks the follower for a call if it needs one.
    fn look_up_in<T>(
        &self,
        mirror: &mut DatacenterMirror,
        select: &impl Fn(&mut DatacenterMirror) -> MirrorSelection<T>,
    ) -> MirrorLookup<T> {
        let now = Instant::now();
        mirror.last_use = now;
        if mirror.is_per_token {
            return MirrorLookup::PerToken;
        }
        // While changes are held back, no call will deliver what is missing.
        let missing =
            if mirror.is_held { MirrorLookup::Failed(MirrorReadError::HeldBack) } else { MirrorLookup::Pending };
        let (value, current_at) = match select(mirror) {
            MirrorSelection::Cached { value, outdated_at } => (value, outdated_at.unwrap_or(mirror.confirmed_at)),
            MirrorSelection::Missing => {
                mirror.request_refresh(now);
                return missing;
            }
            // Waiting would only delay a failover.
            MirrorSelection::UnconfirmedAbsence => {
                mirror.request_refresh(now);
                return MirrorLookup::Failed(MirrorReadError::UnconfirmedAbsence);
            }
        };

        let age = now - current_at;
        let mut wait_until = now;
        if age > CONFIRM_AFTER {
            // All readers share the wait of the first, so that a silent source delays them only once.
            let requested_at = mirror.request_refresh(now);
            wait_until = requested_at + CONFIRMATION_WAIT;
        }

        let default_policy = mirror.default_policy;
        if age <= CURRENT_MAX && !mirror.is_lost() {
            return MirrorLookup::Found(MirrorHit { value, age: None, default_policy });
        }
        if age >= self.0.config.max_stale {
            return missing;
        }
        let stale = MirrorHit { value, age: Some(age), default_policy };
        if now < wait_until && !mirror.is_lost() {
            return MirrorLookup::Unconfirmed(stale, wait_until);
        }
        metrics::counter!("tribune.wan.stale_slices").increment(1);
        MirrorLookup::Found(stale)
    }

    /// Returns the caller's permissions for a mirror. Until its source has responded, assumes the local default policy.
    fn authority_for(
        &self,
        datacenter: &DatacenterName,
        mirror: &DatacenterMirror,
        caller: &Authority,
    ) -> Result<Authority, CallError> {
        let local = self.0.config.authorizer.default_policy();
        let default = if mirror.cursor.is_some() { mirror.default_policy } else { local };
        self.authority_in(datacenter, default, caller)
    }

    /// Returns the permissions that a caller has in a datacenter with this default policy. A token of this
    /// datacenter, local or global, has what its rules allow there.
    fn authority_in(
        &self,
        datacenter: &DatacenterName,
        default: Option<DefaultPolicy>,
        caller: &Authority,
    ) -> Result<Authority, CallError> {
        let Some(default) = default else { return Ok(Authority::Anonymous) };
        let state = self.local_state().ok_or_else(leaderless_error)?;
        let anonymous = TokenSecret::ANONYMOUS;
        let secret = caller.secret().unwrap_or(&anonymous);
        let scope = AccessScope { datacenter: datacenter.clone(), default };
        let now = Timestamp::from(SystemTime::now());
        if let Some(TokenSource::Delegated(rules)) = caller.source()
            && let Some(authority) = rules.authority_in(&scope)
        {
            return Ok(authority);
        }
        let resolved = self.0.config.authorizer.resolve_remote(&state, secret, &scope, now);
        let authority = resolved.ok_or(AuthorizeError::UnknownToken)?;
        // The caller's rules for that datacenter are unknown, and the anonymous token's could make it look empty.
        if caller.is_delegated() && !authority.may_read_whole_catalog() {
            return Err(ForwardError::Unreachable.into());
        }
        Ok(authority)
    }
}

impl MirrorHit<AuthorizedSlice> {
    fn into_records(self, datacenter: &DatacenterName, topic: &Topic) -> Result<FoundRecords, MirrorReadError> {
        let Self { value: AuthorizedSlice { state, version, authority }, age, .. } = self;
        let authority = authority.map_err(MirrorReadError::Token)?;
        // All nodes share one slice, so having the slice says nothing about this node.
        if age.is_some()
            && let Topic::Node(name) = topic
            && state.view(&authority).node(name.as_str()).is_none()
        {
            return Err(MirrorReadError::UnconfirmedAbsence);
        }
        Ok(FoundRecords { age, version: Some(version), ..FoundRecords::new(datacenter.clone(), state, authority) })
    }
}

/// Selects a slice for a caller that may not read it, and for whom nothing is fetched or kept. Filtering what is there
/// tells the caller that ACLs hide something.
fn select_without_fetching(
    mirror: &DatacenterMirror,
    topic: &Topic,
    authority: Result<Authority, CallError>,
) -> MirrorSelection<AuthorizedSlice> {
    // The source's default policy is still unknown, and may allow the read.
    if mirror.cursor.is_none() {
        return MirrorSelection::Missing;
    }
    let value = if let Some(slice) = mirror.slices.get(topic)
        && let Some(content) = &slice.content
    {
        AuthorizedSlice { state: Arc::clone(content.state()), version: slice.version, authority }
    } else {
        AuthorizedSlice { state: Arc::clone(&mirror.empty), version: 0, authority }
    };
    MirrorSelection::Cached { value, outdated_at: None }
}

/// Names a topic for the log.
fn describe(topic: &Topic) -> String {
    match topic {
        Topic::Service(name) => format!("service {name}"),
        Topic::Node(name) => format!("node {name}"),
        _ => format!("{topic:?}"),
    }
}

/// Fails unless a caller may be able to see some record of a service, or of the nodes.
fn require_read(authority: &Authority, topic: &Topic) -> Result<(), PermissionDenied> {
    match topic {
        Topic::Service(name) => authority.require_service_read(name),
        _ => authority.require_any_read(Resource::Node),
    }
}
