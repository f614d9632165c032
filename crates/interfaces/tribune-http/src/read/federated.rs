//! Reads that involve other datacenters: their scope, their shared renderings, and the headers that mark a response as
//! stale or incomplete.

use std::hash::{BuildHasher, Hash};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use axum::response::Response;
use foldhash::quality::FixedState;
use http::{HeaderMap, HeaderName, HeaderValue};
use tribune_api::error::{NO_PATH_TO_DATACENTER, REMOTE_DC_UNREACHABLE};
use tribune_api::{AddressTranslation, ApiError, Layout, OriginAgent, headers};
use tribune_core::cache_rule::DataPosition;
use tribune_core::federation::{ALL_DATACENTERS, FederatedRecords, RemoteCatalogs};
use tribune_core::lookup::UnknownGroup;
use tribune_core::{Authority, CallError, DatacenterName, FoldedName, FoundRecords, Index, ReadConsistency};
use tribune_raft::LeaderStatus;

use crate::error::Error;
use crate::limits::RENDERED_INLINE_BYTES_MAX;
use crate::read::blocking::{AGE, CACHE, CACHE_HIT, CachedRendering, PreparedRendering};
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::read::parsed_read::ParsedRead;
use crate::read::response_sources::ResponseSources;
use crate::read::shared_rendering::reads_whole_catalog;
use crate::server_context::ServerContext;

const POSITION: HeaderName = HeaderName::from_static(headers::POSITION);
const UNREACHABLE: HeaderName = HeaderName::from_static(headers::UNREACHABLE);

/// The datacenters that a read covers, unless that is only the local one.
#[derive(Debug)]
pub(crate) enum FederatedScope {
    /// One other datacenter, from the cache: a `?cached` read, or else a stale one.
    Cached(DatacenterName),
    /// The first member of a sameness group that has a healthy instance.
    Group(FoldedName),
    /// All datacenters.
    All,
}

/// A rendering of the data of one or more datacenters.
pub(crate) struct FederatedResponse {
    pub(crate) shared: CachedRendering,
    /// The datacenters that could have changed the response but are unreachable.
    pub(crate) unreachable: Vec<DatacenterName>,
    /// The age of the oldest data that could not be confirmed.
    pub(crate) age: Option<Duration>,
    /// A number whose change ends a blocking query even if the body stays the same. Equal on every server.
    pub(crate) signal: u64,
    /// Lets a client agent recognize that another server has given it newer data.
    pub(crate) position: Option<DataPosition>,
    /// Lets it recognize that this server knows less than it does.
    pub(crate) sources: ResponseSources,
}

/// Selects the addresses that a client gets for each datacenter.
#[derive(Debug, Clone)]
pub(crate) struct AddressPolicy {
    origin: Arc<OriginAgent>,
    /// The datacenter of this server.
    pub(crate) own: DatacenterName,
    requested: AddressTranslation,
}

impl FederatedScope {
    /// Returns the scope that a request names, or `None` for the local datacenter.
    pub(crate) fn of(read: &DatacenterRead) -> Result<Option<Self>, ApiError> {
        let datacenter = read.query.datacenter().filter(|name| !name.eq_ignore_ascii_case(read.dc.name()));
        let scope = match (datacenter, read.query.sameness_group()) {
            (None, None) => return Ok(None),
            (None, Some(group)) => Self::Group(FoldedName::new(group)),
            (Some(name), Some(_)) => {
                let text = format!("Cannot specify ?sameness-group with ?dc={name}, conflicting semantics.");
                return Err(ApiError::bad_request(text));
            }
            (Some(name), None) if name.eq_ignore_ascii_case(ALL_DATACENTERS) => Self::All,
            (Some(name), None) => {
                let accepts_copy =
                    read.requested.cached || read.wants_base || read.options.consistency == ReadConsistency::Stale;
                match DatacenterName::new(name.to_lowercase()) {
                    Ok(name) if accepts_copy => Self::Cached(name),
                    _ => return Err(ApiError::server_error(NO_PATH_TO_DATACENTER)),
                }
            }
        };

        Ok(Some(scope))
    }

    /// Adds the scope, the layout and the address translation to a cache key.
    pub(crate) fn complete_query(&self, read: &DatacenterRead, query: &mut CacheableQuery) {
        match self {
            Self::Cached(datacenter) => query.add_parameter("dc", datacenter.as_str()),
            Self::Group(group) => query.add_parameter("group", group.as_str()),
            Self::All => query.add_parameter("dc", ALL_DATACENTERS),
        }
        if read.query.layout == Layout::Pretty {
            query.add_parameter("pretty", "");
        }
        AddressPolicy::of(read).complete_query(query);
    }
}

impl FederatedResponse {
    /// Renders the records that `query` is about, unless the same versions have been rendered before.
    pub(crate) async fn render(
        read: &ParsedRead,
        query: &CacheableQuery,
        records: FederatedRecords,
        render: impl FnOnce(&[FoundRecords], &AtomicBool) -> Result<Vec<u8>, ApiError> + Send + 'static,
    ) -> Result<Self, Error> {
        let age = records.age();
        let sources = ResponseSources::of(read, &records, query.topics.subject());
        let FederatedRecords { parts, unreachable, .. } = records;
        let is_shared =
            query.reads_only_catalog && !parts.is_empty() && parts.iter().all(|it| reads_whole_catalog(&it.authority));
        let version = parts.iter().fold(0, |before: u64, part| {
            // A random version is never found again.
            let version = part.version.unwrap_or_else(|| read.dc.jitter.next_random());
            stable_hash((before, &part.datacenter, (!is_shared).then_some(&part.authority), version))
        });

        let authority = parts.first().map_or(&read.options.authority, |part| &part.authority);
        let is_provisional = parts.iter().any(|part| part.state.is_provisional());
        let entry = read.cache_entry(authority, &query.key, is_provisional).await;

        // Only a client agent names a base. Local records that the leader has confirmed must not be replaced there.
        let is_confirmed = read.dc.required_consistency(&read.options) != ReadConsistency::Stale
            && parts.iter().any(|part| part.datacenter == read.dc.config.name);
        let mut position = None;
        if read.options.delta_base.is_some() && !is_confirmed {
            position = DataPosition::of_records(&parts, query.topics.subject(), Index(0));
        }

        let prepare = move || {
            let bytes =
                |part: &FoundRecords| part.state.estimated_bytes(query.topics.subject(), RENDERED_INLINE_BYTES_MAX);
            let is_large = query.is_slow || parts.iter().map(bytes).sum::<usize>() >= RENDERED_INLINE_BYTES_MAX;
            PreparedRendering { is_large, render: move |omission: &AtomicBool| render(&parts, omission) }
        };
        let shared = read.dc.render_version(entry, version, is_shared, &read.options.client, prepare).await?;
        Ok(Self { shared, unreachable, age, signal: 0, position, sources })
    }

    /// Returns a hash of the body, the signal and the unreachable datacenters, which is the same on every server.
    pub(crate) fn content_hash(&self) -> u64 {
        let mut unreachable: Vec<&str> = self.unreachable.iter().map(DatacenterName::as_str).collect();
        unreachable.sort_unstable();
        stable_hash((self.shared.rendered.json.digest, self.signal, unreachable))
    }

    /// Builds the response with the rendered body.
    pub(crate) async fn into_response_at(mut self, read: &ParsedRead, index: Index) -> Response {
        self.shared.index = index;
        let mut response = read.dc.to_response(&self.shared, &read.options, read.takes_gzip).await;
        self.insert_marks(read, response.headers_mut());
        response
    }

    /// Builds the response from the copy of one datacenter, which the leader headers then describe.
    pub(crate) async fn into_copy_response(mut self, read: &ParsedRead, index: Index, age: Duration) -> Response {
        self.shared.remote_contact = Some(LeaderStatus { known_leader: self.age.is_none(), last_contact: Some(age) });
        self.into_response_at(read, index).await
    }

    /// Inserts the headers that mark a response as incomplete or stale, if it is.
    pub(crate) fn insert_marks(&self, read: &ParsedRead, headers: &mut HeaderMap) {
        if let Some(position) = &self.position {
            headers.extend(HeaderValue::from_str(&position.to_string()).ok().map(|value| (POSITION, value)));
        }
        self.sources.insert_headers(headers);
        if !self.unreachable.is_empty() {
            let names: Vec<&str> = self.unreachable.iter().map(DatacenterName::as_str).collect();
            headers.extend(HeaderValue::from_str(&names.join(",")).ok().map(|names| (UNREACHABLE, names)));
        }
        let Some(age) = self.age else { return };
        // Clients take an age of zero as confirmed.
        headers.insert(AGE, HeaderValue::from(age.as_secs().max(1)));
        if read.options.cached {
            headers.insert(CACHE, CACHE_HIT);
        }
    }
}

impl AddressPolicy {
    pub(crate) fn of(read: &DatacenterRead) -> Self {
        let origin = Arc::clone(&read.context.origin);
        Self { origin, own: read.dc.config.name.clone(), requested: read.query.addresses() }
    }

    /// Returns the translation for the instances of `datacenter`.
    pub(crate) fn translation_for(&self, datacenter: &DatacenterName) -> AddressTranslation {
        let is_of_client = *datacenter == self.origin.datacenter;
        if is_of_client && *datacenter != self.own {
            // The request was forwarded here, and failed over to the client's own datacenter.
            AddressTranslation::Off
        } else if !is_of_client && self.origin.settings.translates_addresses {
            AddressTranslation::Wan
        } else {
            self.requested
        }
    }

    /// Adds the policy to a cache key.
    pub(crate) fn complete_query(&self, query: &mut CacheableQuery) {
        if self.origin.settings.translates_addresses {
            query.add_parameter("translated for", self.origin.datacenter.as_str());
        }
        if self.requested == AddressTranslation::Wan {
            query.add_parameter("wan for", self.origin.datacenter.as_str());
        }
    }
}

impl ServerContext {
    /// Returns the other datacenters, nearest first.
    pub(crate) fn other_datacenters(&self) -> Vec<DatacenterName> {
        self.server.remote_catalogs().map(|remote| remote.members()).unwrap_or_default()
    }

    /// Returns the access to other datacenters, or the error for an unknown datacenter if there is none.
    pub(crate) fn require_remote_catalogs(&self) -> Result<Arc<dyn RemoteCatalogs>, ApiError> {
        self.server.remote_catalogs().ok_or_else(|| ApiError::server_error(NO_PATH_TO_DATACENTER))
    }

    /// Returns whether the permissions behind `authority` have changed, such as during a wait for another datacenter.
    pub(crate) async fn have_rights_changed(&self, authority: &Authority) -> Result<bool, Error> {
        let state = self.dc.replica.state();
        Ok(self.dc.current_authority(&state, authority).await? != *authority)
    }
}

/// Returns a hash that depends on nothing but the value, for one release and architecture.
pub(crate) fn stable_hash(value: impl Hash) -> u64 {
    FixedState::with_seed(0).hash_one(value)
}

/// Converts the failure to read another datacenter.
pub(crate) fn remote_read_error(error: CallError) -> ApiError {
    match &error {
        CallError::Denied(reason) => ApiError::new(403, reason),
        CallError::Refused(_) => ApiError::server_error(NO_PATH_TO_DATACENTER).with_detail(error),
        // The mirror words this for clients: the datacenter is unreachable, or there is a remedy.
        CallError::NotSent(reason) => ApiError::server_error(reason),
        CallError::Unknown(_) => ApiError::server_error(REMOTE_DC_UNREACHABLE).with_detail(error),
    }
}

/// Converts the error for a sameness group that does not exist.
pub(crate) fn unknown_group_error(error: UnknownGroup) -> ApiError {
    ApiError::bad_request(error.to_string())
}
