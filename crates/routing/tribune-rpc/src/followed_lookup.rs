//! The subscriber's side of `/rpc/lookup`: the result of a lookup as one replica per datacenter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;
use tribune_core::cache_rule::DataPosition;
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::{Lookup, LookupUpdate};
use tribune_core::state::SliceError;
use tribune_core::{Authority, CallError, DatacenterName, FoundRecords, Topic};

use crate::calls::{self, HeldLookupPart, LookupChanges, LookupRequest, LookupResponse, LookupVersion};
use crate::followed_slice::{FOLLOWED_BYTES_MAX, FollowedSlice, encoded_bytes};
use crate::forward::error::ForwardError;
use crate::forward::fetcher::DatacenterTransport;

/// The assumed size of a part without its records, in bytes.
const PART_BYTES: usize = 512;

/// The result of a call: the outer error is that of the transport, the inner one that of the server.
pub(crate) type Fetched<T> = Result<Result<T, CallError>, ForwardError>;

/// One version of a followed lookup. The default has not been fetched.
#[derive(Debug, Clone, Default)]
pub(crate) struct FollowedLookup {
    pub(crate) update: LookupUpdate,
    pub(crate) version: Option<LookupVersion>,
    /// The position of the records, and when a server last had them.
    position: Option<(DataPosition, Instant)>,
    /// When the parts had their ages.
    aged_at: Option<Instant>,
    /// The replica of each part.
    slices: Vec<FollowedSlice>,
    /// The encoded size of everything but the records.
    extra_bytes: usize,
    /// Whether the next version is requested as an [inspection](LookupRequest::is_inspection).
    is_inspection: bool,
}

impl FollowedLookup {
    /// Returns the start of a lookup that is fetched once, and only to be displayed.
    pub(crate) fn for_inspection() -> Self {
        Self { is_inspection: true, ..Self::default() }
    }

    /// Returns the approximate encoded size in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let slices: usize = self.slices.iter().map(FollowedSlice::bytes).sum();
        let parts = self.slices.len() + self.update.records.unreachable.len();
        let position = self.position.as_ref().map_or(0, |(position, _)| position.bytes());
        slices + parts * PART_BYTES + position + self.extra_bytes
    }

    /// Returns the next version from a server of `datacenter`, which waits at most `wait` for a change.
    pub(crate) async fn next(
        &self,
        transport: &dyn DatacenterTransport,
        datacenter: &DatacenterName,
        lookup: &Lookup,
        authority: &Authority,
        wait: Duration,
    ) -> Fetched<Self> {
        let nothing = Self::default();
        let mut base = self;
        loop {
            let request = base.request(lookup, wait);
            let sent = Instant::now();
            let response = match calls::call_server(transport, datacenter, &request, authority).await?.0 {
                Ok(response) => response,
                Err(error) => return Ok(Err(error.into())),
            };
            if !response.kept.is_empty() {
                debug!(%datacenter, kept = ?response.kept, "keeping cached records because the server has no copy of them");
                return Ok(Ok(self.keep_only(response)));
            }
            let is_from_other_side =
                self.position.as_ref().is_some_and(|(_, at)| transport.has_changed_side_since(*at));
            if self.is_ahead_of(&response, sent) && !is_from_other_side {
                debug!(%datacenter, "keeping the last result of a lookup because the server has an older one");
                return Ok(Ok(self.clone().with_freshness(&response.parts, response.unreachable)));
            }
            match base.apply(lookup, response, authority) {
                Ok(next) => return Ok(Ok(next)),
                // Without cursors, the server sends everything or rejects it as too large.
                Err(SliceError::Diverged) if base.version.is_some() => {
                    debug!(%datacenter, "fetching the whole result because the changes do not fit the cached one");
                    base = &nothing;
                }
                Err(error) => {
                    return Ok(Err(CallError::Unknown(format!("another node sent an invalid result: {error}"))));
                }
            }
        }
    }

    /// Returns whether the response to a call that was `sent` then is from a server that has yet to reach this version.
    fn is_ahead_of(&self, response: &LookupResponse, sent: Instant) -> bool {
        let (Some(position), Some((known, received_at))) = (&response.position, &self.position) else { return false };
        let ages = response.parts.iter().filter_map(|(_, age)| *age);
        let staleness = ages.fold(Duration::from_secs(response.staleness_secs), Duration::max);
        position.lags(staleness, known, sent - *received_at)
    }

    /// Takes over what a response says about the ages and the reachability of the datacenters.
    fn with_freshness(mut self, ages: &[(DatacenterName, Option<Duration>)], unreachable: Vec<DatacenterName>) -> Self {
        let ages: BTreeMap<_, _> = ages.iter().cloned().collect();
        for part in &mut self.update.records.parts {
            part.age = ages.get(&part.datacenter).copied().flatten();
        }
        self.update.records.unreachable = unreachable;
        self.aged_at = Some(Instant::now());
        self
    }

    /// Returns the parts that a response tells this node to keep, with their present age.
    fn keep_only(&self, response: LookupResponse) -> Self {
        let mut next = Self { version: Some(response.version), extra_bytes: self.extra_bytes, ..Self::default() };
        let mut ages = Vec::new();
        for (part, slice) in self.update.records.parts.iter().zip(&self.slices) {
            if response.kept.contains(&part.datacenter) {
                ages.push((part.datacenter.clone(), Some(self.age_of(part))));
                next.update.records.parts.push(part.clone());
                next.slices.push(slice.clone());
            }
        }
        next.with_freshness(&ages, response.unreachable)
    }

    fn age_of(&self, part: &FoundRecords) -> Duration {
        let since_response = self.aged_at.map_or(Duration::ZERO, |at| at.elapsed());
        since_response.saturating_add(part.age.unwrap_or_default())
    }

    /// Returns the parts that are worth keeping if the server lacks them. Stale data does not prove an absence.
    fn held(&self, lookup: &Lookup) -> Vec<HeldLookupPart> {
        let mut held = Vec::new();
        for part in &self.update.records.parts {
            let has_nodes = part.state.view(&Authority::Unrestricted).nodes().next().is_some();
            if let Some(topic) = lookup.subject.topic(part.query.as_deref())
                && has_nodes
            {
                held.push(HeldLookupPart { datacenter: part.datacenter.clone(), topic, age: self.age_of(part) });
            }
        }
        held
    }

    fn replicas(&self) -> impl Iterator<Item = (&DatacenterName, &FollowedSlice)> {
        self.update.records.parts.iter().map(|part| &part.datacenter).zip(&self.slices)
    }

    fn request(&self, lookup: &Lookup, wait: Duration) -> LookupRequest {
        let mut cursors = Vec::new();
        for (datacenter, slice) in self.replicas() {
            let cursor = slice.cursor();
            // A part that was sent whole has no position to continue from.
            if cursor.position.is_some() {
                cursors.push((datacenter.clone(), cursor));
            }
        }
        let held = self.held(lookup);
        LookupRequest {
            lookup: lookup.clone(),
            known: self.version,
            cursors,
            wait_ms: calls::wait_ms(wait),
            held,
            is_inspection: self.is_inspection,
        }
    }

    fn apply(&self, lookup: &Lookup, response: LookupResponse, authority: &Authority) -> Result<Self, SliceError> {
        let LookupResponse { version, parts, unreachable, changes, position, .. } = response;
        let mut next = match changes {
            Some(changes) => self.apply_changes(lookup, &parts, changes, authority)?,
            // The server omits the records if this node has their version. Only their ages may differ.
            None if self.version == Some(version) && self.slices.len() == parts.len() => self.clone(),
            None => return Err(SliceError::Diverged),
        };
        next.version = Some(version);
        next.position = position.map(|position| (position, Instant::now()));
        let next = next.with_freshness(&parts, unreachable);
        // Small changes must not add up to more than a server may send at once.
        if next.bytes() > FOLLOWED_BYTES_MAX {
            return Err(SliceError::Diverged);
        }
        Ok(next)
    }

    fn apply_changes(
        &self,
        lookup: &Lookup,
        names: &[(DatacenterName, Option<Duration>)],
        changes: LookupChanges,
        authority: &Authority,
    ) -> Result<Self, SliceError> {
        if changes.slices.len() != names.len() {
            return Err(SliceError::Diverged);
        }
        let extra_bytes = encoded_bytes(&(&changes.query, &changes.service_names, &changes.denial));
        let query = changes.query.map(Arc::new);
        // A prepared query that does not exist has no records.
        let topic = lookup.subject.topic(query.as_deref()).unwrap_or(Topic::Queries);
        // The cursors say nothing about the service that a changed query now refers to.
        let known_topic = lookup.subject.topic(self.update.query().map(|query| &**query));
        let has_same_topic = known_topic.as_ref() == Some(&topic);
        if !has_same_topic && changes.slices.iter().any(|changes| !changes.is_reset()) {
            return Err(SliceError::Diverged);
        }

        let mut records = FederatedRecords { is_unreadable: changes.is_unreadable, ..FederatedRecords::default() };
        let mut slices = Vec::new();
        let mut ranks = changes.outranked_by.into_iter();
        for ((datacenter, _), changes) in names.iter().zip(changes.slices) {
            let slice = match self.replicas().find(|(name, _)| *name == datacenter) {
                Some((_, base)) => base.apply(&topic, changes)?,
                // The datacenter is new to the result, for example after a failover.
                None => FollowedSlice::default().apply(&topic, changes)?,
            };
            if !slice.is_complete() {
                return Err(SliceError::Diverged);
            }
            // Records that were sent whole have no history that another subscriber could continue.
            let has_history = query.is_none() || slice.cursor().position.is_some();
            let version = if has_history { Some(rand::random()) } else { None };
            let found = FoundRecords::new(datacenter.clone(), Arc::clone(slice.state()), authority.clone());
            records.parts.push(FoundRecords { query: query.clone(), version, outranked_by: ranks.next(), ..found });
            slices.push(slice);
        }
        let service_names = changes.service_names.into_iter().map(Into::into).collect();
        Ok(Self {
            update: LookupUpdate { records, service_names, denial: changes.denial },
            version: None,
            position: None,
            aged_at: None,
            slices,
            extra_bytes,
            is_inspection: false,
        })
    }
}
