//! Reads of one datacenter from the cache: how long they wait, when they are stale, and what a caller may see.
//!
//! An idle link is confirmed only by its heartbeats, so a read of older data first asks the source. If the source does
//! not respond in time, the read returns the cached data with its age. Stale data never proves that a name is absent.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, timeout, timeout_at};
use tribune_core::acl::{Access, DefaultPolicy, Resource, Rule, TokenSecret};
use tribune_core::federation::RemoteServiceList;
use tribune_core::state::{AccessScope, OutlineCounts};
use tribune_core::{Authority, AuthorizeError, CallError, DatacenterName, FoundRecords, State, Timestamp, Topic};
use tribune_rpc::calls::leaderless_error;
use tribune_rpc::catalog_cache::SliceKey;
use tribune_rpc::forward::error::ForwardError;

use super::datacenter::{CONFIRM_AFTER, CURRENT_MAX, DatacenterMirror};
use super::{CatalogMirror, MirrorReadPurpose};
use crate::service::WANTED_SLICES_MAX;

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
    Failed(CallError),
    /// The source has been asked, and the reader waits for its response.
    Pending,
    /// The source has been asked to confirm cached data, which is returned with its age after this time.
    Unconfirmed(MirrorHit<T>, Instant),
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

/// The cached form of what a reader wants, and the last time at which it was current if it is outdated.
type Selected<T> = Option<(T, Option<Instant>)>;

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
        if self.asks_source(datacenter, topic, caller, &cached) { per_token().map(Ok) } else { Some(cached) }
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
            return cached;
        }
        match timeout(if cached.is_ok() { CONFIRMATION_WAIT } else { FETCH_WAIT }, per_token()).await {
            Ok(Ok(found)) => Ok(found),
            // The caller's permissions may have changed during the wait.
            _ => match self.look_up_slice(datacenter, topic, caller) {
                MirrorLookup::Found(hit) | MirrorLookup::Unconfirmed(hit, _) => hit.into_records(datacenter, topic),
                _ => Err(ForwardError::Unreachable.into()),
            },
        }
    }

    /// Returns whether a read goes to the source with the caller's token, because changes are held back. A source that
    /// is not trusted gets no token, and its response would hide the cached instances.
    fn asks_source(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        caller: &Authority,
        cached: &Result<FoundRecords, CallError>,
    ) -> bool {
        let is_held = |mirror: &mut DatacenterMirror| {
            // The source does not receive a local token, whatever that may read in the cache.
            let as_sent = |own: Authority| match own.secret() {
                Some(_) => Ok(own),
                None => self.authority_for(datacenter, mirror, &Authority::Anonymous),
            };
            mirror.is_held
                && self.authority_for(datacenter, mirror, caller).and_then(as_sent).is_ok_and(|it| may_read(&it, topic))
        };
        !cached.as_ref().is_ok_and(|found| found.age.is_none())
            && self.edit(datacenter, is_held) == Some(true)
            && self.is_trusted(datacenter)
    }

    pub(super) async fn read_list(
        &self,
        datacenter: &DatacenterName,
        caller: &Authority,
    ) -> Result<RemoteServiceList, CallError> {
        let select = |mirror: &mut DatacenterMirror| {
            let services = mirror.services.values().map(|it| (it.name.clone(), it.tags.clone())).collect();
            let list = RemoteServiceList { services, index: mirror.services_index, age: None };
            mirror.cursor.is_some().then_some((list, None))
        };
        let Some(hit) = self.wait_for(datacenter, || self.look_up(datacenter, select)).await? else {
            let found = self.0.per_token.get(SliceKey::of_topic(datacenter, &Topic::Services, caller)).await?;
            let services = found.state.view(&found.authority).services();
            let services = services.map(|it| (it.name().clone(), it.tags().cloned().collect())).collect();
            return Ok(RemoteServiceList { services, index: found.state.index_of(&Topic::Services), age: found.age });
        };

        let authority = self.authority_in(datacenter, hit.default_policy, caller)?;
        let mut list = hit.value;
        list.services.retain(|(name, _)| authority.may_read_service(name));
        Ok(RemoteServiceList { age: hit.age, ..list })
    }

    pub(super) async fn read_counts(
        &self,
        datacenter: &DatacenterName,
        caller: &Authority,
    ) -> Result<RemoteServiceList<OutlineCounts>, CallError> {
        let select = |mirror: &mut DatacenterMirror| {
            let services = mirror.services.values().map(|it| (it.name.clone(), it.counts)).collect();
            let list = RemoteServiceList { services, index: mirror.services_index, age: None };
            mirror.cursor.is_some().then_some((list, None))
        };
        let look_up = || match self.look_up(datacenter, select) {
            MirrorLookup::Unconfirmed(hit, _) => MirrorLookup::Found(hit),
            lookup => lookup,
        };
        let Some(hit) = self.wait_for(datacenter, look_up).await? else {
            return Err(CallError::Denied(format!("the services of {datacenter} are not copied to this datacenter")));
        };

        let authority = self.authority_in(datacenter, hit.default_policy, caller)?;
        let mut list = hit.value;
        list.services.retain(|(name, _)| authority.may_read_service(name));
        if !may_read_every_node(&authority) {
            list.services.iter_mut().for_each(|(_, counts)| *counts = OutlineCounts::default());
        }
        Ok(RemoteServiceList { age: hit.age, ..list })
    }

    /// Repeats a lookup after each call to the source. Returns `None` if the datacenter is read per token.
    async fn wait_for<T>(
        &self,
        datacenter: &DatacenterName,
        look_up: impl Fn() -> MirrorLookup<T>,
    ) -> Result<Option<MirrorHit<T>>, CallError> {
        let deadline = Instant::now() + FETCH_WAIT;
        let mut rounds = 0;
        loop {
            let receiver = self.edit(datacenter, |mirror| mirror.signals.rounds.subscribe());
            let is_over = rounds >= ROUNDS_MAX || Instant::now() >= deadline;
            let until = match look_up() {
                MirrorLookup::Found(hit) => return Ok(Some(hit)),
                MirrorLookup::Failed(error) => return Err(error),
                MirrorLookup::PerToken => return Ok(None),
                MirrorLookup::Unconfirmed(hit, _) if is_over => {
                    metrics::counter!("tribune.wan.stale_slices").increment(1);
                    return Ok(Some(hit));
                }
                MirrorLookup::Unconfirmed(_, until) => until.min(deadline),
                MirrorLookup::Pending if is_over => return Err(ForwardError::Unreachable.into()),
                MirrorLookup::Pending => deadline,
            };

            // The first lookup has added the datacenter if there is no receiver.
            if let Some(mut receiver) = receiver {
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
        let is_lookup = self.1 == MirrorReadPurpose::Lookup;
        let is_unanswerable = Cell::new(false);
        let lookup = self.look_up(datacenter, |mirror| {
            let now = Instant::now();
            let authority = self.authority_for(datacenter, mirror, caller);
            let is_allowed = authority.as_ref().is_ok_and(|it| may_read(it, topic));
            let authorized =
                |state: &Arc<State>, version: u64| AuthorizedSlice { state: Arc::clone(state), version, authority };
            if !is_allowed {
                // Nothing is fetched or kept for this caller. Filtering what is there tells it that ACLs hide something.
                let content = mirror.slices.get(topic).and_then(|it| Some((it.content.as_ref()?.state(), it.version)));
                let (state, version) = content.unwrap_or((&mirror.empty, 0));
                return mirror.cursor.is_some().then(|| (authorized(state, version), None));
            }

            mirror.is_followed_whole = true;
            mirror.read_at = Some(now);
            if let Some(slice) = mirror.slices.get_mut(topic) {
                slice.last_use = Some(now);
                slice.last_lookup = is_lookup.then_some(now).or(slice.last_lookup);
                // An unfinished slice may be left to a sibling, which must learn that it has a reader.
                let is_due = slice.shared_at.is_none_or(|shared| now - shared > SHARE_INTERVAL);
                if is_due && (slice.content.is_some() || slice.is_unfinished()) && self.share(datacenter, topic) {
                    slice.shared_at = Some(now);
                }
                if let Some(content) = &slice.content {
                    return Some((authorized(content.state(), slice.version), slice.outdated_at));
                }
            }
            let is_absent = mirror.cursor.is_some() && mirror.index_of(topic).is_none();
            if is_absent && !mirror.is_lost && now - mirror.confirmed_at <= CURRENT_MAX {
                return Some((authorized(&mirror.empty, mirror.services_index.0), None));
            }
            mirror.request(topic);
            if is_lookup {
                mirror.note_waiting_lookup(topic);
            }
            is_unanswerable.set(is_absent && mirror.is_lost && mirror.has_been_called);
            None
        });

        match lookup {
            // Only a source with a leader can confirm that a name is absent, so waiting would only delay a failover.
            MirrorLookup::Pending if is_unanswerable.get() => MirrorLookup::Failed(ForwardError::Unreachable.into()),
            lookup => lookup,
        }
    }

    /// Queues a slice for the other servers. Returns `false` if the queue is full.
    pub(super) fn share(&self, datacenter: &DatacenterName, topic: &Topic) -> bool {
        self.0.unshared.send_if_modified(|names| {
            let has_room = names.len() < WANTED_SLICES_MAX;
            names.extend(has_room.then(|| (datacenter.clone(), topic.clone())));
            has_room
        })
    }

    fn look_up<T>(
        &self,
        datacenter: &DatacenterName,
        select: impl Fn(&mut DatacenterMirror) -> Selected<T>,
    ) -> MirrorLookup<T> {
        let look_up = |mirror: &mut DatacenterMirror| {
            let now = Instant::now();
            mirror.last_use = now;
            if mirror.is_per_token {
                return MirrorLookup::PerToken;
            }
            let missing = match mirror.is_held {
                true => MirrorLookup::Failed(ForwardError::Unreachable.into()),
                false => MirrorLookup::Pending,
            };
            let Some((value, outdated_at)) = select(mirror) else {
                mirror.request_refresh(now);
                return missing;
            };
            let age = now - outdated_at.unwrap_or(mirror.confirmed_at);
            let default_policy = mirror.default_policy;
            let until = if age > CONFIRM_AFTER { mirror.request_refresh(now) + CONFIRMATION_WAIT } else { now };
            if age <= CURRENT_MAX && !mirror.is_lost {
                MirrorLookup::Found(MirrorHit { value, age: None, default_policy })
            } else if age >= self.0.config.max_stale {
                missing
            } else if now < until && !mirror.is_lost {
                MirrorLookup::Unconfirmed(MirrorHit { value, age: Some(age), default_policy }, until)
            } else {
                metrics::counter!("tribune.wan.stale_slices").increment(1);
                MirrorLookup::Found(MirrorHit { value, age: Some(age), default_policy })
            }
        };

        let cached = match self.edit(datacenter, look_up) {
            Some(hit @ MirrorLookup::Found(MirrorHit { age: None, .. })) => return hit,
            cached => cached,
        };
        match (self.0.forwarder.topology().route(datacenter), cached) {
            (Err(error @ ForwardError::UnknownDatacenter), _) => MirrorLookup::Failed(error.into()),
            (_, Some(cached @ (MirrorLookup::Found(_) | MirrorLookup::PerToken | MirrorLookup::Unconfirmed(..)))) => {
                cached
            }
            (Ok(route), _) if route.exists() => {
                self.add(datacenter);
                self.edit(datacenter, look_up).unwrap_or(MirrorLookup::Pending)
            }
            _ => MirrorLookup::Failed(ForwardError::Unreachable.into()),
        }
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

    /// Returns the permissions that a caller has in a datacenter with this default policy. That datacenter has the same
    /// global tokens, and treats a request with a local token as anonymous.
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
        Ok(self.0.config.authorizer.resolve_remote(&state, secret, &scope, now).ok_or(AuthorizeError::UnknownToken)?)
    }
}

impl MirrorHit<AuthorizedSlice> {
    fn into_records(self, datacenter: &DatacenterName, topic: &Topic) -> Result<FoundRecords, CallError> {
        let Self { value: AuthorizedSlice { state, version, authority }, age, .. } = self;
        let authority = authority?;
        if age.is_some() && matches!(topic, Topic::Node(name) if state.view(&authority).node(name.as_str()).is_none()) {
            return Err(ForwardError::Unreachable.into());
        }
        Ok(FoundRecords { age, version: Some(version), ..FoundRecords::new(datacenter.clone(), state, authority) })
    }
}

/// Returns whether a caller may be able to see any record of a service, or of the nodes.
fn may_read(authority: &Authority, topic: &Topic) -> bool {
    match topic {
        Topic::Service(name) => authority.require_service_read(name).is_ok(),
        _ => authority.require_any_read(Resource::Node).is_ok(),
    }
}

fn may_read_every_node(authority: &Authority) -> bool {
    let Authority::Token(token) = authority else { return true };
    let rules: Vec<_> = token.rights.rules().filter(|rule| rule.resource == Resource::Node).collect();
    let covers_all = |rule: &Rule| rule.is_prefix && rule.name.is_empty();
    rules.iter().all(|rule| rule.level.includes(Access::Read))
        && (token.rights.default_policy() == DefaultPolicy::Allow || rules.iter().any(covers_all))
}
