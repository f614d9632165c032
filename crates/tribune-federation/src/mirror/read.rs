//! Reads of one datacenter from the cache: how long they wait, when they are stale, and what a caller may see.
//!
//! An idle link is confirmed only by its heartbeats, so a read of older data first asks the source. If the source does
//! not respond in time, the read returns the cached data with its age. Stale data never proves that a name is absent.

use std::cell::Cell;
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use foldhash::fast::FixedState;
use tokio::time::{Instant, timeout_at};
use tribune_core::acl::{DefaultPolicy, TokenSecret};
use tribune_core::federation::RemoteServiceList;
use tribune_core::{
    Authority, AuthorizeError, CallError, DatacenterName, FoundRecords, Index, State, Timestamp, Topic,
};
use tribune_rpc::calls::leaderless_error;
use tribune_rpc::catalog_cache::SliceKey;
use tribune_rpc::forward::error::ForwardError;

use super::CatalogMirror;
use super::datacenter::{CONFIRM_AFTER, CURRENT_MAX, DatacenterMirror};
use crate::exit::tokens::authorize_in;
use crate::service::WANTED_SLICES_MAX;

/// Maximum wait for a confirmation of cached data, shared by all its readers.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(1);

/// Maximum wait for data that is not cached. It outlasts the silence after which a link is unreachable.
const FETCH_WAIT: Duration = Duration::from_millis(3500);

/// Maximum number of calls that a read waits for: one that was already in flight, its own, and a retry.
const ROUNDS_MAX: usize = 3;

/// Maximum number of resolved tokens that are remembered.
const AUTHORITIES_MAX: usize = 4096;

/// Interval at which the other servers are told again that a slice is in use. One of them may have been down.
const SHARE_INTERVAL: Duration = Duration::from_secs(60);

/// The permissions of tokens in other datacenters, as of one index of the local ACLs.
#[derive(Default)]
pub(super) struct RemoteAuthorities {
    acl_index: Index,
    resolved: HashMap<(DatacenterName, TokenSecret), Authority>,
}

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
        match self.look_up_slice(datacenter, topic) {
            MirrorLookup::Found(hit) => Some(self.to_records(datacenter, topic, hit, caller)),
            MirrorLookup::Failed(error) => Some(Err(error)),
            MirrorLookup::Pending | MirrorLookup::Unconfirmed(..) => None,
            MirrorLookup::PerToken => self.0.per_token.peek(&self.slice_key(datacenter, topic, caller)).map(Ok),
        }
    }

    /// Returns the records of a service or node.
    pub(crate) async fn read(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        caller: &Authority,
    ) -> Result<FoundRecords, CallError> {
        match self.wait_for(datacenter, || self.look_up_slice(datacenter, topic)).await? {
            Some(hit) => self.to_records(datacenter, topic, hit, caller),
            None => self.0.per_token.get(self.slice_key(datacenter, topic, caller)).await,
        }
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
            let found = self.0.per_token.get(self.slice_key(datacenter, &Topic::Services, caller)).await?;
            let services = found.state.view(&found.authority).services();
            let services = services.map(|it| (it.name().clone(), it.tags().cloned().collect())).collect();
            return Ok(RemoteServiceList { services, index: found.state.index_of(&Topic::Services), age: found.age });
        };

        let authority = self.authority_in(datacenter, hit.default_policy, caller)?;
        let mut list = hit.value;
        list.services.retain(|(name, _)| authority.may_read_service(name));
        Ok(RemoteServiceList { age: hit.age, ..list })
    }

    /// Returns the key for a read per token. A restricted datacenter gets no token: it could otherwise deny its feed
    /// to collect those of all callers that read across datacenters.
    fn slice_key(&self, datacenter: &DatacenterName, topic: &Topic, caller: &Authority) -> SliceKey {
        let is_restricted = self.0.forwarder.topology().is_restricted(datacenter);
        SliceKey::of_topic(datacenter, topic, if is_restricted { &Authority::Anonymous } else { caller })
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
            if let Some(mut receiver) = receiver
                && timeout_at(until, receiver.changed()).await.is_ok()
            {
                rounds += 1;
            }
        }
    }

    fn look_up_slice(&self, datacenter: &DatacenterName, topic: &Topic) -> MirrorLookup<(Arc<State>, u64)> {
        // Nodes can be named by a prefix of their ID, so they are cached together.
        let topic = if matches!(topic, Topic::Node(_)) { &Topic::Nodes } else { topic };
        let is_unanswerable = Cell::new(false);
        let lookup = self.look_up(datacenter, |mirror| {
            let now = Instant::now();
            if let Some(slice) = mirror.slices.get_mut(topic) {
                slice.last_use = Some(now);
                if let Some(content) = &slice.content {
                    if slice.shared_at.is_none_or(|shared| now - shared > SHARE_INTERVAL)
                        && self.share(datacenter, topic)
                    {
                        slice.shared_at = Some(now);
                    }
                    return Some(((Arc::clone(&content.state), content.version), slice.outdated_at));
                }
            }
            let is_absent = mirror.cursor.is_some() && mirror.index_of(topic).is_none();
            if is_absent && !mirror.is_lost && now - mirror.confirmed_at <= CURRENT_MAX {
                return Some(((Arc::clone(&mirror.empty), mirror.services_index.0), None));
            }
            mirror.request(topic);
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
    fn share(&self, datacenter: &DatacenterName, topic: &Topic) -> bool {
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
            let Some((value, outdated_at)) = select(mirror) else {
                mirror.request_refresh(now);
                return MirrorLookup::Pending;
            };
            let age = now - outdated_at.unwrap_or(mirror.confirmed_at);
            let default_policy = mirror.default_policy;
            let until = if age > CONFIRM_AFTER { mirror.request_refresh(now) + CONFIRMATION_WAIT } else { now };
            if age <= CURRENT_MAX && !mirror.is_lost {
                MirrorLookup::Found(MirrorHit { value, age: None, default_policy })
            } else if age >= self.0.config.max_stale {
                MirrorLookup::Pending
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

    fn to_records(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        hit: MirrorHit<(Arc<State>, u64)>,
        caller: &Authority,
    ) -> Result<FoundRecords, CallError> {
        let MirrorHit { value: (state, version), age, default_policy } = hit;
        let authority = self.authority_in(datacenter, default_policy, caller)?;
        if age.is_some() && matches!(topic, Topic::Node(name) if state.view(&authority).node(name.as_str()).is_none()) {
            return Err(ForwardError::Unreachable.into());
        }
        let version = Some(with_rights(version, &authority));
        Ok(FoundRecords { age, version, ..FoundRecords::new(datacenter.clone(), state, authority) })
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
        let key = (datacenter.clone(), caller.secret().cloned().unwrap_or(TokenSecret::ANONYMOUS));
        let is_valid = |authority: &&Authority| {
            let is_over = |expires| Timestamp::from(SystemTime::now()) >= expires;
            matches!(authority, Authority::Token(it) if it.rights.default_policy() == default && !it.expires.is_some_and(is_over))
        };

        let acl_index = state.index_of(&Topic::Acl);
        let mut known = self.0.authorities.lock();
        if known.acl_index != acl_index || known.resolved.len() >= AUTHORITIES_MAX {
            *known = RemoteAuthorities { acl_index, resolved: HashMap::new() };
        }
        if let Some(authority) = known.resolved.get(&key).filter(is_valid) {
            return Ok(authority.clone());
        }

        let is_local = state.acl().token_by_secret(&key.1).is_some_and(|token| token.is_local);
        let secret = if is_local { &TokenSecret::ANONYMOUS } else { &key.1 };
        let token = authorize_in(&state, secret, datacenter, default).ok_or(AuthorizeError::UnknownToken)?;
        Ok(known.resolved.entry(key).insert_entry(Authority::Token(Arc::new(token))).get().clone())
    }
}

/// Combines the version of records with the permissions that decide which of them are visible.
pub(super) fn with_rights(version: u64, authority: &Authority) -> u64 {
    match authority {
        Authority::Token(token) => FixedState::default().hash_one((version, token.rights.digest())),
        Authority::Unrestricted | Authority::Anonymous | Authority::Bearer(_) => version,
    }
}
