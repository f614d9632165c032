//! Reads of one datacenter from the cache, and how long they wait.
//!
//! An idle link is confirmed only by its heartbeats, so a read of older data first asks the source. If the source does
//! not respond in time, the read returns the cached data with its age. Only a `?stale` read takes stale data as
//! proof that a name is absent.

mod held;
mod service_list;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tracing::{debug, field};
use tribune_core::acl::{Access, Resource};
use tribune_core::federation::{CopyPosition, StaleCopyRead};
use tribune_core::{Authority, CallError, DatacenterName, FoldedName, FoundRecords, Index, State, Topic};
use tribune_rpc::forward::error::ForwardError;
use tribune_trace::log_hidden_instances;

use super::catalog_copy::CatalogCopy;
use super::datacenter::{CopyAge, DatacenterMirror, MirrorEvent, MirrorLookup, MirrorReadMode, MirrorReadPurpose};
use super::failure::MirrorReadError;
use super::permissions::{CopyReader, require_read};
use super::slice::cached_topic;
use super::{CatalogMirror, FollowedDatacenter};
use crate::feed::FeedCursor;

/// Maximum wait for data that is not cached. It outlasts the silence after which a link is unreachable.
const FETCH_WAIT: Duration = Duration::from_millis(3500);

/// Time after the arrival of an unknown ACL lag for which its readers wait for replication.
const REPLICATION_WAIT: Duration = Duration::from_secs(2);

/// Maximum number of calls that a read waits for: one that was already in flight, its own, and a retry. Calls that
/// are followed by another page do not count.
const ROUNDS_MAX: usize = 3;

/// One read of the cache.
#[derive(Clone, Copy)]
struct MirrorQuery<'a> {
    datacenter: &'a DatacenterName,
    topic: &'a Topic,
    caller: &'a Authority,
    mode: MirrorReadMode,
}

/// Takes what a reader needs from a copy. It runs under the lock, so its result matches the permissions and the age.
type CopySelector<'a, T> = &'a (dyn Fn(&CatalogCopy, &CopyReader, CopyAge) -> Result<T, MirrorReadError> + Sync);

/// What a read returns if it does not wait any longer.
struct MirrorAttempt<T> {
    result: Result<(T, CopyAge), MirrorReadError>,
    /// The time until which a better result may arrive.
    improves_until: Option<Instant>,
}

impl<T> MirrorAttempt<T> {
    fn failed(error: MirrorReadError) -> Self {
        Self { result: Err(error), improves_until: None }
    }

    fn pending(error: MirrorReadError, until: Instant) -> Self {
        Self { result: Err(error), improves_until: Some(until) }
    }
}

impl CatalogMirror {
    /// Returns the records of a service or node, unless that needs a remote call.
    pub(super) fn peek(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        caller: &Authority,
        mode: MirrorReadMode,
    ) -> Option<Result<FoundRecords, CallError>> {
        let query = MirrorQuery { datacenter, topic, caller, mode };
        let attempt = self.attempt(query, &|copy, reader, age| select_records(query, copy, reader, age));
        if attempt.improves_until.is_some() {
            return None;
        }
        Some(self.finish(query, attempt).inspect(|found| log_hidden(found, topic)))
    }

    /// Returns the records of a service or node.
    pub(crate) async fn read(
        &self,
        datacenter: &DatacenterName,
        topic: &Topic,
        caller: &Authority,
    ) -> Result<FoundRecords, CallError> {
        let query = MirrorQuery { datacenter, topic, caller, mode: MirrorReadMode::Cached };
        let found = self.wait_for(query, &|copy, reader, age| select_records(query, copy, reader, age)).await?;
        log_hidden(&found, topic);
        Ok(found)
    }

    /// Returns the records of a service for a `?stale` read.
    pub(super) async fn read_stale(
        &self,
        datacenter: &DatacenterName,
        service: &FoldedName,
        caller: &Authority,
    ) -> Result<StaleCopyRead<FoundRecords>, CallError> {
        let topic = &Topic::Service(service.clone());
        let query = MirrorQuery { datacenter, topic, caller, mode: MirrorReadMode::Stale };
        let select = |copy: &CatalogCopy, reader: &CopyReader, age: CopyAge| {
            let value = select_records(query, copy, reader, age)?;
            let mut position = position_of(copy, reader, visible_index(copy, service, &value), age);
            position.is_absent = copy.index_of(topic).is_none() && require_read(&reader.authority, topic).is_ok();
            position.is_empty = value.state.view(&reader.authority).service(service.as_str()).is_none();
            // The position of a hidden service must not show that it is changing.
            if let Some(awaited) = awaited_index(copy, topic)
                && !position.is_empty
            {
                keep_below(&mut position, awaited);
            }
            Ok::<_, MirrorReadError>(StaleCopyRead { value, position })
        };
        let read = self.wait_for(query, &select).await?;
        log_hidden(&read.value, topic);
        Ok(read)
    }

    /// Returns all nodes for a `?stale` read.
    pub(super) async fn read_nodes(
        &self,
        datacenter: &DatacenterName,
        caller: &Authority,
    ) -> Result<StaleCopyRead<FoundRecords>, CallError> {
        let topic = &Topic::Nodes;
        let query = MirrorQuery { datacenter, topic, caller, mode: MirrorReadMode::Stale };
        let select = |copy: &CatalogCopy, reader: &CopyReader, age: CopyAge| {
            // A restricted datacenter has only some nodes, and none are fetched for a caller that may not read any.
            if copy.cursor().is_some_and(FeedCursor::is_restricted) || copy.content(topic).is_none() {
                return Err(MirrorReadError::LeftToSource);
            }
            let value = select_records(query, copy, reader, age)?;
            let mut position = position_of(copy, reader, value.state.index_of(topic), age);
            if let Some(awaited) = awaited_index(copy, topic) {
                keep_below(&mut position, awaited);
            }
            Ok(StaleCopyRead { value, position })
        };
        self.wait_for(query, &select).await
    }

    /// Implements [`RemoteCatalogs::gap`](tribune_core::federation::RemoteCatalogs::gap).
    pub(super) fn measure_gap(&self, datacenter: &DatacenterName, topic: &Topic, caller: &Authority) -> Duration {
        match self.0.forwarder.topology().route(datacenter) {
            Err(ForwardError::UnknownDatacenter) => return Duration::ZERO,
            Ok(route) if route.is_withdrawn => return Duration::ZERO,
            Ok(_) | Err(_) => {}
        }
        let now = Instant::now();
        // A datacenter is not followed while there has been no route to it.
        let unfollowed = DatacenterMirror::new(self.0.config.limits(), 0, now);
        let datacenters = self.0.datacenters.lock();
        let mirror = datacenters.get(datacenter).map_or(&unfollowed, |followed| &followed.mirror);
        match self.reader_of(datacenter, mirror, topic, caller) {
            Ok(reader) if require_read(&reader.authority, topic).is_ok() => mirror.gap(cached_topic(topic), now),
            // A refusal is not an outage.
            Ok(_) | Err(_) => Duration::ZERO,
        }
    }

    /// Repeats a read after each call to the source or a sibling, until its result is final or its time is up.
    async fn wait_for<T>(&self, query: MirrorQuery<'_>, select: CopySelector<'_, T>) -> Result<T, CallError> {
        if self.1 == MirrorReadPurpose::DeltaBase {
            return Ok(self.read_held(query, select)?);
        }
        // Most reads have nothing to wait for, and need no subscription.
        if let attempt @ MirrorAttempt { improves_until: None, .. } = self.attempt(query, select) {
            return self.finish(query, attempt);
        }

        let datacenter = query.datacenter;
        let deadline = Instant::now() + FETCH_WAIT;
        let mut rounds = 0;
        loop {
            // Subscribe before the attempt, or a call that returns in between would be missed.
            let receiver =
                self.0.datacenters.lock().get(datacenter).map(|followed| followed.signals.rounds.subscribe());
            let attempt = self.attempt(query, select);
            let until = match attempt.improves_until {
                Some(until) if rounds < ROUNDS_MAX && Instant::now() < deadline => until.min(deadline),
                _ => return self.finish(query, attempt),
            };
            // The attempt has just added the datacenter if there is no receiver.
            if let Some(mut receiver) = receiver {
                debug!(%datacenter, rounds, "waiting for the source because the mirror lacks current records");
                let before = *receiver.borrow();
                if timeout_at(until, receiver.changed()).await.is_ok() {
                    rounds += *receiver.borrow() - before;
                }
            }
        }
    }

    /// Reads once, and starts following the datacenter if it is not cached yet.
    fn attempt<T>(&self, query: MirrorQuery<'_>, select: CopySelector<'_, T>) -> MirrorAttempt<T> {
        let attempt = match self.attempt_followed(query, select) {
            // Current data is the common case, and needs no route.
            Some(attempt) if attempt.result.as_ref().is_ok_and(|(_, age)| age.is_current) => return attempt,
            attempt => attempt,
        };
        let route = self.0.forwarder.topology().route(query.datacenter);
        match (route, attempt) {
            // Not even stale data is served for a datacenter that has been removed.
            (Err(ForwardError::UnknownDatacenter), _) => MirrorAttempt::failed(MirrorReadError::UnknownDatacenter),
            // Nor for one that has gone back to Consul, but its services still exist.
            (Ok(route), _) if route.is_withdrawn => MirrorAttempt::failed(MirrorReadError::NoRoute),
            (_, Some(attempt)) => attempt,
            // Only a member is added, so that clients cannot fill the table with invented names.
            (Ok(_), None) => {
                self.add(query.datacenter);
                let attempt = self.attempt_followed(query, select);
                attempt.unwrap_or_else(|| MirrorAttempt::failed(MirrorReadError::NoRoute))
            }
            (Err(_), None) => MirrorAttempt::failed(MirrorReadError::NoRoute),
        }
    }

    /// Returns `None` if the datacenter is not followed.
    fn attempt_followed<T>(&self, query: MirrorQuery<'_>, select: CopySelector<'_, T>) -> Option<MirrorAttempt<T>> {
        let datacenter = query.datacenter;
        let mut datacenters = self.0.datacenters.lock();
        let followed = datacenters.get_mut(datacenter)?;
        let now = Instant::now();
        // The first replication of a new datacenter ends its denial.
        if followed.mirror.is_denied()
            && let Some(acls) = self.local_acls()
        {
            self.drive(datacenter, followed, MirrorEvent::LocalAcls(&acls), now);
        }

        let reader = self.reader_of(datacenter, &followed.mirror, query.topic, query.caller);
        let topic = self.record_demand(query, followed, reader.as_ref().ok(), now);

        let mirror = &followed.mirror;
        let topic = match &reader {
            Ok(reader) if *topic == Topic::Nodes => mirror.copy().serving_topic(query.topic, &reader.authority),
            _ => topic,
        };
        let has_route = || self.0.forwarder.topology().route(datacenter).is_ok_and(|route| route.exists());
        let (age, improves_until) = match mirror.look_up(topic, query.mode, now) {
            MirrorLookup::Found(age) => (age, None),
            MirrorLookup::Unconfirmed(age, until) => (age, Some(until)),
            MirrorLookup::AwaitsSource if !has_route() => return Some(MirrorAttempt::failed(MirrorReadError::NoRoute)),
            MirrorLookup::AwaitsSource | MirrorLookup::AwaitsSiblings => {
                return Some(MirrorAttempt::pending(MirrorReadError::NoResponse, now + FETCH_WAIT));
            }
            MirrorLookup::Failed(error) => return Some(MirrorAttempt::failed(error)),
        };
        let replicated_by = mirror.lag_since() + REPLICATION_WAIT;
        let selected = reader.and_then(|reader| select(mirror.copy(), &reader, age));
        Some(match selected {
            Err(error @ MirrorReadError::MissingInstances) => {
                self.drive(datacenter, followed, MirrorEvent::Needed, now);
                // A stale read is forwarded instead of waiting.
                let waits = age.is_current && query.mode != MirrorReadMode::Stale;
                MirrorAttempt {
                    result: Err(error),
                    improves_until: if waits { Some(now + FETCH_WAIT) } else { improves_until },
                }
            }
            Err(error @ MirrorReadError::UnknownLag) if now < replicated_by => {
                MirrorAttempt::pending(error, replicated_by)
            }
            result => MirrorAttempt { result: result.map(|value| (value, age)), improves_until },
        })
    }

    /// Reports a read to its mirror, and returns the topic that is fetched for it. `reader` is `None` if the caller's
    /// permissions could not be resolved.
    fn record_demand<'a>(
        &self,
        query: MirrorQuery<'a>,
        followed: &mut FollowedDatacenter,
        reader: Option<&CopyReader>,
        now: Instant,
    ) -> &'a Topic {
        let datacenter = query.datacenter;
        // Nothing is fetched or kept for a caller that may not read it, and its wait reveals nothing about the name.
        let topic = match reader.map(|reader| require_read(&reader.authority, query.topic)) {
            Some(Ok(())) => cached_topic(query.topic),
            Some(Err(denied)) => {
                debug!(%datacenter, reason = %denied, "ACLs hide the mirror's records from the caller");
                &Topic::Services
            }
            None => &Topic::Services,
        };
        self.drive(datacenter, followed, MirrorEvent::Read(topic, self.1), now);
        // The rank of a datacenter without the service changes no answer.
        let is_ranked = query.mode == MirrorReadMode::Ranked && self.1 == MirrorReadPurpose::Lookup;
        if is_ranked && matches!(topic, Topic::Service(_)) && followed.mirror.copy().index_of(topic).is_some() {
            self.drive(datacenter, followed, MirrorEvent::Ranked, now);
        }
        topic
    }

    /// Logs the outcome of a read, and reduces its error to what a client may learn.
    fn finish<T>(&self, query: MirrorQuery<'_>, attempt: MirrorAttempt<T>) -> Result<T, CallError> {
        let MirrorQuery { datacenter, topic, .. } = query;
        let feed_loss = || self.inspect(datacenter, DatacenterMirror::loss).flatten().map(|loss| loss.to_string());
        match attempt.result {
            Ok((value, age)) if age.is_current => {
                debug!(%datacenter, subject = describe(topic), "serving current records from the mirror");
                Ok(value)
            }
            Ok((value, age)) => {
                metrics::counter!("tribune.wan.stale_slices").increment(1);
                debug!(
                    %datacenter,
                    subject = describe(topic),
                    age = ?age.elapsed,
                    reason = feed_loss().as_deref().unwrap_or("the source did not confirm them in time"),
                    "serving stale records from the mirror"
                );
                Ok(value)
            }
            Err(reason) => {
                debug!(
                    %datacenter,
                    subject = describe(topic),
                    %reason,
                    feed = feed_loss(),
                    cache_age = self.cache_age(datacenter).map(field::debug),
                    "the mirror cannot answer"
                );
                Err(reason.into())
            }
        }
    }
}

fn select_records(
    MirrorQuery { datacenter, topic, .. }: MirrorQuery<'_>,
    copy: &CatalogCopy,
    CopyReader { authority, .. }: &CopyReader,
    age: CopyAge,
) -> Result<FoundRecords, MirrorReadError> {
    let serving = copy.serving_topic(topic, authority);
    let (state, version) = if matches!(topic, Topic::Service(_)) && require_read(authority, topic).is_err() {
        // Filtering is not enough: the cursor that a client agent gets for a slice would show that the name exists.
        copy.no_records()
    } else if let Some(index) = copy.tombstone(topic) {
        (Arc::new(State::without_services(index)), index.0)
    } else {
        copy.records(serving)
    };
    // All nodes share one slice, so having the slice says nothing about this node.
    if !age.is_current
        && let Topic::Node(name) = topic
        && state.view(authority).node(name.as_str()).is_none()
    {
        return Err(MirrorReadError::UnconfirmedAbsence);
    }
    let found = FoundRecords::new(datacenter.clone(), state, authority.clone());
    if serving != cached_topic(topic) {
        debug!(%datacenter, source = describe(serving), "taking a node from a service because that is newer");
        // That slice lacks the index of the nodes. Without a version, subscribers compare the records instead.
        return Ok(FoundRecords { age: age.mark(), ..found });
    }
    Ok(FoundRecords { age: age.mark(), contact: age.contact, version: Some(version), ..found })
}

/// Returns the index of a service as far as its reader may know. It is the same for a hidden name and an unused one.
fn visible_index(copy: &CatalogCopy, service: &FoldedName, found: &FoundRecords) -> Index {
    let FoundRecords { state, authority, .. } = found;
    let name = service.as_str();
    if authority.allows(Resource::Service, name, Access::Read) || state.view(authority).service(name).is_some() {
        return state.index_of(&Topic::Service(service.clone()));
    }
    match copy.header() {
        // The reader may have seen another spelling, whose removal must not lower the index.
        Some(header) if authority.require_service_read(service).is_ok() => header.services_index,
        Some(header) => header.absent_index,
        None => Index(0),
    }
}

fn position_of(copy: &CatalogCopy, reader: &CopyReader, index: Index, age: CopyAge) -> CopyPosition {
    let rights_index_max = copy.header().map_or(Index(0), |header| header.acl_index);
    CopyPosition {
        index,
        rights_index_max,
        has_revised_rights: reader.is_revised,
        age: age.elapsed,
        ..CopyPosition::default()
    }
}

/// Returns the index of a change that the list has announced, and that the slice of `topic` still lacks.
fn awaited_index(copy: &CatalogCopy, topic: &Topic) -> Option<Index> {
    let slice = copy.slice(topic).filter(|slice| slice.outdated_at.is_some())?;
    let held = slice.content.as_ref()?.state().index_of(topic);
    copy.index_of(topic).filter(|listed| *listed > held)
}

/// Keeps the indexes of a response below a change that it lacks. Its client would otherwise never get that change.
fn keep_below(position: &mut CopyPosition, awaited: Index) {
    let limit = Index(awaited.0.saturating_sub(1));
    position.index = position.index.min(limit);
    position.rights_index_max = position.rights_index_max.min(limit);
}

fn log_hidden(found: &FoundRecords, topic: &Topic) {
    if let Topic::Service(service) = topic {
        log_hidden_instances(found.state.view(&found.authority), service);
    }
}

/// Names a topic for the log.
fn describe(topic: &Topic) -> String {
    match topic {
        Topic::Service(name) => format!("service {name}"),
        Topic::Node(name) => format!("node {name}"),
        _ => format!("{topic:?}"),
    }
}
