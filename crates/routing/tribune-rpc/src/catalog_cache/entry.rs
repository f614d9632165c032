//! What the catalog cache follows, and the calls that fetch its next version.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;
use tribune_core::cache_rule::DataPosition;
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject};
use tribune_core::prepared_query::QueryOrigin;
use tribune_core::state::{CatalogPosition, SliceError, SnapshotRecord};
use tribune_core::{Authority, CallError, DatacenterName, FoldedName, FoundRecords, Index, State, Topic};

use super::name_watch::may_be_id_prefix;
use crate::calls::{self, LookupVersion, SliceRequest, SliceResponse};
use crate::followed_lookup::{Fetched, FollowedLookup};
use crate::followed_slice::{FOLLOWED_BYTES_MAX, FollowedSlice};
use crate::forward::fetcher::DatacenterTransport;

/// Time after its last use for which a name of other datacenters is followed, and the wait of each call. It is short,
/// because a server keeps confirming such a name over the WAN.
pub(super) const REMOTE_FOLLOW_MAX: Duration = Duration::from_secs(5);

/// A subject, the datacenter that serves it and the caller's authority. Callers with different tokens never share an
/// entry, because a token's remote permissions are unknown here.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SliceKey {
    pub(super) datacenter: DatacenterName,
    pub(super) subject: SliceSubject,
    pub(super) authority: Authority,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum SliceSubject {
    Topic(Topic),
    Lookup(Lookup),
}

/// One version of an entry.
#[derive(Debug, Clone)]
pub(crate) enum CachedContent {
    Slice(CatalogSlice),
    Lookup(FollowedLookup),
}

/// The records of one topic.
#[derive(Debug, Clone)]
pub(crate) struct CatalogSlice {
    /// The index for the next blocking query.
    pub(crate) index: Index,
    pub(crate) records: FoundRecords,
    /// The replica that the next changes apply to.
    followed: FollowedSlice,
    /// The version of the catalog that the records are from. `None` if that is unknown, as with a server of version
    /// 0.1.
    position: Option<CatalogPosition>,
    /// The staleness of the server when it responded.
    staleness: Duration,
    received_at: Instant,
}

/// When a server responds to a fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FetchTiming {
    /// At once. The cached version was not followed, so it is verified.
    Immediate,
    /// At once, because a watch that has followed the cached version has reported a change.
    Reported,
    /// When it has a newer version than the caller, or after this wait.
    OnChange(Duration),
}

impl FetchTiming {
    /// Returns how long the server may hold the call.
    pub(super) fn wait(self) -> Duration {
        if let Self::OnChange(wait) = self { wait } else { Duration::ZERO }
    }
}

impl SliceKey {
    /// Returns the key of the slice for `topic`.
    pub fn of_topic(datacenter: &DatacenterName, topic: &Topic, authority: &Authority) -> Self {
        let subject = SliceSubject::Topic(topic.clone());
        Self { datacenter: datacenter.clone(), subject, authority: authority.to_bearer() }
    }

    pub(crate) fn of_lookup(datacenter: DatacenterName, lookup: Lookup, authority: &Authority) -> Self {
        Self { datacenter, subject: SliceSubject::Lookup(lookup), authority: authority.to_bearer() }
    }

    fn lookup(&self) -> Option<&Lookup> {
        if let SliceSubject::Lookup(lookup) = &self.subject { Some(lookup) } else { None }
    }

    /// Returns the name of the node, if the entry is that of one node.
    pub(super) fn node(&self) -> Option<&FoldedName> {
        match &self.subject {
            SliceSubject::Topic(Topic::Node(name))
            | SliceSubject::Lookup(Lookup { subject: LookupSubject::Node(name), .. }) => Some(name),
            _ => None,
        }
    }

    /// Returns whether `part` has that node.
    pub(super) fn has_node_in(&self, part: &FoundRecords) -> bool {
        let Some(name) = self.node() else { return false };
        part.datacenter.as_str() == self.owner() && part.state.view(&part.authority).node(name.as_str()).is_some()
    }

    /// Returns whether the entry is for all clients, instead of being sorted for one.
    pub(super) fn is_shared(&self) -> bool {
        let subject = self.lookup().map(|lookup| &lookup.subject);
        !matches!(subject, Some(LookupSubject::Query(_, QueryOrigin { client: Some(_), .. })))
    }

    /// Returns whether the entry is followed for only [`REMOTE_FOLLOW_MAX`].
    pub(super) fn is_remote_name(&self) -> bool {
        let Some(lookup) = self.lookup() else { return false };
        !matches!(lookup.subject, LookupSubject::Query(..))
    }

    /// Returns the datacenter that the entry is charged to, or an empty name if it spans several.
    pub(super) fn owner(&self) -> &str {
        match self.lookup().map(|lookup| &lookup.scope) {
            Some(LookupScope::Datacenter(name)) => name,
            Some(LookupScope::Search(_)) => "",
            Some(LookupScope::Default) | None => self.datacenter.as_str(),
        }
    }

    /// Returns the topic and the position of `content`, if a watch of all names reports every change to it.
    pub(super) fn watchable_position(&self, content: &CachedContent) -> Option<(&Topic, CatalogPosition)> {
        let (SliceSubject::Topic(topic), CachedContent::Slice(slice)) = (&self.subject, content) else { return None };
        let is_reported = match topic {
            Topic::Service(_) => true,
            // Otherwise the name may refer to a node by its ID, which changes with nodes of any name.
            Topic::Node(name) => self.has_node_in(&slice.records) || !may_be_id_prefix(name),
            _ => false,
        };
        if is_reported { Some((topic, slice.position?)) } else { None }
    }

    /// Fetches the version that follows `known`. The server sends only the difference.
    pub(super) async fn fetch(
        &self,
        transport: &dyn DatacenterTransport,
        known: Option<CachedContent>,
        timing: FetchTiming,
    ) -> Fetched<CachedContent> {
        match &self.subject {
            SliceSubject::Lookup(lookup) => {
                let base = match known {
                    Some(CachedContent::Lookup(known)) => known,
                    _ => FollowedLookup::default(),
                };
                let wait = if self.is_remote_name() { timing.wait().min(REMOTE_FOLLOW_MAX) } else { timing.wait() };
                let next = base.next(transport, &self.datacenter, lookup, &self.authority, wait).await?;
                Ok(next.map(CachedContent::Lookup))
            }
            SliceSubject::Topic(topic) => {
                let mut request = SliceRequest { is_for_dns: true, ..SliceRequest::new(topic) };
                let base = match (&known, timing) {
                    (Some(CachedContent::Slice(known)), FetchTiming::OnChange(wait)) => {
                        // A topic that never changed has no index. The lowest valid index is 1.
                        request = request.blocking(known.index.max(Index(1)), wait);
                        known.followed.clone()
                    }
                    (Some(CachedContent::Slice(known)), FetchTiming::Reported) => known.followed.clone(),
                    // The servers may have been replaced while the slice was not followed.
                    (Some(CachedContent::Slice(known)), FetchTiming::Immediate) => known.followed.clone().unverified(),
                    _ => FollowedSlice::default(),
                };
                let sent = Instant::now();
                let next = match (request_slice(transport, self, request, base).await?, known) {
                    (Ok(next), Some(CachedContent::Slice(known)))
                        if next.lags(&known, topic, sent) && !transport.has_changed_side_since(known.received_at) =>
                    {
                        debug!(subject = %self, "keeping the cached records because the server has older ones");
                        // No watch can tell whether that server lags or has lost data, so the entry must keep asking.
                        Ok(CatalogSlice { staleness: next.staleness, position: None, ..known })
                    }
                    (next, _) => next,
                };
                Ok(next.map(CachedContent::Slice))
            }
        }
    }
}

/// Describes the key for the log. Omits the token and the name of a prepared query, which may be its secret ID.
impl fmt::Display for SliceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.subject {
            SliceSubject::Topic(Topic::Service(name)) => write!(f, "service {name}")?,
            SliceSubject::Topic(Topic::Node(name)) => write!(f, "node {name}")?,
            SliceSubject::Topic(topic) => write!(f, "{topic:?}")?,
            SliceSubject::Lookup(lookup) => match &lookup.subject {
                LookupSubject::Service(name) => write!(f, "service {name}")?,
                LookupSubject::Node(name) => write!(f, "node {name}")?,
                LookupSubject::Query(..) => f.write_str("a prepared query")?,
                LookupSubject::ServiceNames => f.write_str("the service names")?,
            },
        }
        match self.owner() {
            "" => f.write_str(" in several datacenters"),
            datacenter => write!(f, " in {datacenter}"),
        }
    }
}

impl CatalogSlice {
    /// Returns whether this response to a call that was `sent` then is from a server that has yet to reach `known`.
    fn lags(&self, known: &Self, topic: &Topic, sent: Instant) -> bool {
        let position = |it: &Self| DataPosition::of_records(std::slice::from_ref(&it.records), topic, it.index);
        let (Some(own), Some(known_position)) = (position(self), position(known)) else { return false };
        own.lags(self.staleness, &known_position, sent - known.received_at)
    }
}

impl CachedContent {
    pub(super) fn records(&self) -> FederatedRecords {
        match self {
            Self::Slice(slice) => {
                FederatedRecords { parts: vec![slice.records.clone()], ..FederatedRecords::default() }
            }
            Self::Lookup(lookup) => lookup.update.records.clone(),
        }
    }

    /// Returns the approximate encoded size in bytes.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Slice(slice) => slice.followed.bytes(),
            Self::Lookup(lookup) => lookup.bytes(),
        }
    }

    /// Returns what a blocking call waits to differ.
    pub(super) fn version(&self) -> Option<LookupVersion> {
        match self {
            Self::Slice(slice) => Some(LookupVersion { index: slice.index, ..LookupVersion::default() }),
            Self::Lookup(lookup) => lookup.version,
        }
    }

    /// Returns how far the server was behind its leader.
    pub(super) fn staleness(&self) -> Duration {
        if let Self::Slice(slice) = self { slice.staleness } else { Duration::ZERO }
    }

    pub(super) fn parts(&self) -> &[FoundRecords] {
        match self {
            Self::Slice(slice) => std::slice::from_ref(&slice.records),
            Self::Lookup(lookup) => &lookup.update.records.parts,
        }
    }

    /// Returns the sorted names of the nodes in all parts.
    pub(super) fn node_names(&self) -> Vec<FoldedName> {
        let mut names = Vec::new();
        for part in self.parts() {
            names.extend(part.state.view(&Authority::Unrestricted).nodes().map(|node| node.name().folded()));
        }
        names.sort_unstable();
        names
    }

    pub(super) fn has_nodes(&self) -> bool {
        self.parts().iter().any(|part| part.state.view(&Authority::Unrestricted).nodes().next().is_some())
    }
}

/// Requests the changes to `base`, and applies them. The key supplies the datacenter and authority.
pub(crate) async fn request_slice(
    transport: &dyn DatacenterTransport,
    SliceKey { datacenter, authority, .. }: &SliceKey,
    mut request: SliceRequest,
    mut base: FollowedSlice,
) -> Fetched<CatalogSlice> {
    if !request.topic.is_of_catalog() {
        let text = format!("a slice contains only nodes, services and checks, not {:?}", request.topic);
        return Ok(Err(CallError::Refused(text)));
    }
    loop {
        request.cursor = base.cursor();
        let response = match calls::call_server(transport, datacenter, &request, authority).await?.0 {
            Ok(response) => response,
            Err(error) => return Ok(Err(error.into())),
        };
        let SliceResponse { index, changes, provisional, staleness_secs, position } = response;
        let followed = match base.apply(&request.topic, changes) {
            Ok(followed) if followed.is_complete() && followed.bytes() <= FOLLOWED_BYTES_MAX => followed,
            // Without a cursor, the server sends the whole slice or rejects it as too large.
            Ok(_) | Err(SliceError::Diverged) if request.cursor.position.is_some() => {
                debug!(%datacenter, "fetching the whole slice because the changes do not fit the cached one");
                base = FollowedSlice::default();
                // The call has already waited for a change.
                request.index = Index(0);
                continue;
            }
            Ok(_) => return Ok(Err(CallError::Unknown("another node sent an incomplete slice".to_owned()))),
            Err(error) => return Ok(Err(CallError::Unknown(format!("another node sent an invalid slice: {error}")))),
        };

        let mut state = Arc::clone(followed.state());
        if provisional.is_some() {
            Arc::make_mut(&mut state).set_provisional_origin(provisional);
        }
        let found = FoundRecords::new(datacenter.clone(), state, authority.clone());
        let records = FoundRecords { version: Some(rand::random()), ..found };
        let staleness = Duration::from_secs(staleness_secs);
        return Ok(Ok(CatalogSlice { index, records, followed, position, staleness, received_at: Instant::now() }));
    }
}

pub(crate) fn state_from_records(records: Vec<SnapshotRecord>) -> Result<Arc<State>, CallError> {
    if records.iter().any(SnapshotRecord::has_excessive_index) {
        return Err(CallError::Unknown("another node sent a slice with an invalid index".to_owned()));
    }
    let state = State::from_records(records).map(Arc::new);
    state.map_err(|error| CallError::Refused(format!("another node sent an invalid slice: {error}")))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns a slice without records whose size is that of a header.
    pub(crate) fn empty_slice(datacenter: &DatacenterName) -> CachedContent {
        let changes = tribune_core::state::SliceChanges::whole(vec![header(Index(1))]);
        let followed = FollowedSlice::default().apply(&Topic::Nodes, changes).unwrap();
        let records = FoundRecords::new(datacenter.clone(), Arc::default(), Authority::Anonymous);
        CachedContent::Slice(CatalogSlice {
            index: Index(1),
            records,
            followed,
            position: None,
            staleness: Duration::ZERO,
            received_at: Instant::now(),
        })
    }

    fn header(index: Index) -> SnapshotRecord {
        SnapshotRecord::Header { index, node_floor: Index(0), service_floor: Index(0) }
    }

    #[test]
    fn a_logged_key_has_no_token_and_no_query_id() {
        let subject = LookupSubject::Query(tribune_core::FoldedName::new("secret-id"), QueryOrigin::default());
        let caller = Authority::Bearer(tribune_core::acl::TokenSecret::new("secret-token"));
        let key = SliceKey::of_lookup(
            DatacenterName::new("dc2").unwrap(),
            Lookup::new(subject, LookupScope::Default),
            &caller,
        );
        assert_eq!(key.to_string(), "a prepared query in dc2");
    }

    #[test]
    fn a_slice_with_an_excessive_index_is_rejected() {
        assert!(state_from_records(vec![header(Index::MAX)]).is_ok());
        assert!(state_from_records(vec![header(Index(u64::MAX))]).is_err());
    }
}
