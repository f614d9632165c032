//! Per-datacenter service summaries: instance counts by health status. One blocking query per remote datacenter
//! delivers the changes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tribune_api::{Layout, json};
use tribune_core::acl::DefaultPolicy;
use tribune_core::state::InstanceCounts;
use tribune_core::{Authority, CallError, Catalog, DatacenterName, FoldedName, Index, ServiceName, Topic};

use crate::forward::error::{ForwardError, text_response};
use crate::forward::fetcher::DatacenterTransport;
use crate::forward::request::RequestKind;
use crate::forward::response_body::{self, RemoteBody};
use crate::forward::target::NodeCall;
use crate::rpc::{self, SummaryRequest, SummaryResponse};
use crate::wan::forwarder::Forwarder;
use crate::wan::outbound_tokens::may_read_service_elsewhere;

/// Interval between reads of the datacenter list.
const DATACENTERS_INTERVAL: Duration = Duration::from_secs(1);
/// Wait time of each blocking query.
const QUERY_WAIT: Duration = Duration::from_secs(30);
/// Minimum interval between updates. More frequent changes are batched.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum backoff after failed queries.
const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// Memory limit for the services of all other datacenters, in bytes: about half a million services.
const SERVICES_BYTES_MAX: usize = 64 << 20;
/// Per-service memory overhead, excluding a heap-allocated name.
const SERVICE_BYTES: usize = 128;
/// Maximum length of a name that is stored inline.
const NAME_INLINE_BYTES: usize = 23;
/// Maximum number of datacenters to follow.
const DATACENTERS_MAX: usize = 256;

/// A service in one datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePresence {
    /// The datacenter.
    pub datacenter: DatacenterName,
    /// The instance counts in that datacenter.
    pub tally: InstanceCounts,
    /// The age of this data; zero for the local datacenter.
    pub age: Duration,
}

/// Service summaries of all datacenters. Clones are cheap and share state.
#[derive(Clone)]
pub struct ServiceSummaries(Arc<SummariesInner>);

struct SummariesInner {
    own: DatacenterName,
    catalog: Arc<dyn Catalog>,
    forwarder: Forwarder,
    remotes: Mutex<HashMap<DatacenterName, DatacenterSummary>>,
}

/// The summary of one remote datacenter.
#[derive(Debug)]
struct DatacenterSummary {
    index: Index,
    confirmed_at: Instant,
    /// Whether a blocking query is open there.
    is_live: bool,
    /// Counts by service, with the name in its original case for ACL checks.
    services: HashMap<FoldedName, (ServiceName, InstanceCounts)>,
    bytes: usize,
    /// Whether all services fit within the memory limit.
    is_complete: bool,
}

impl DatacenterSummary {
    /// Returns the time at which the summary was last confirmed, given the last contact with its datacenter.
    fn confirmed_at(&self, last_contact: Option<Instant>) -> Instant {
        last_contact.filter(|_| self.is_live).map_or(self.confirmed_at, |contact| contact.max(self.confirmed_at))
    }

    /// Inserts or updates a service. `room` is the memory left for all datacenters; none may use more than it leaves
    /// free.
    fn insert(&mut self, name: ServiceName, tally: InstanceCounts, room: usize) {
        let key = name.folded();
        let bytes = service_bytes(&key);
        if self.services.contains_key(&key) {
            self.services.insert(key, (name, tally));
        } else if self.bytes + bytes <= room {
            self.bytes += bytes;
            self.services.insert(key, (name, tally));
        } else {
            self.is_complete = false;
        }
    }

    fn remove(&mut self, name: &FoldedName) {
        if self.services.remove(name).is_some() {
            self.bytes -= service_bytes(name);
        }
    }
}

fn service_bytes(name: &FoldedName) -> usize {
    let length = name.as_str().len();
    SERVICE_BYTES + if length > NAME_INLINE_BYTES { 2 * length } else { 0 }
}

impl ServiceSummaries {
    /// Creates empty summaries. Remote data appears only while [`ServiceSummaries::follow`] runs.
    pub fn new(own: DatacenterName, catalog: Arc<dyn Catalog>, forwarder: Forwarder) -> Self {
        Self(Arc::new(SummariesInner { own, catalog, forwarder, remotes: Mutex::default() }))
    }

    /// Returns the datacenters that have instances of a service: the local one first, then the others by name. Omits
    /// those where the caller may not read the service, using `default` as their default policy. Fails until local
    /// state is available.
    pub fn find_service(
        &self,
        service: &str,
        authority: &Authority,
        default: DefaultPolicy,
    ) -> Result<Vec<ServicePresence>, CallError> {
        let shared = &*self.0;
        let (key, now) = (FoldedName::new(service), Instant::now());
        let state = shared.catalog.cached(&Topic::Service(key.clone()), authority);
        let state = state.ok_or_else(rpc::leaderless_error)?;
        let statuses = state.view(authority).instances(service).map(|instance| instance.status());
        let here = ServicePresence {
            datacenter: shared.own.clone(),
            tally: InstanceCounts::count_statuses(statuses),
            age: Duration::ZERO,
        };
        let mut found: Vec<ServicePresence> = {
            let remotes = shared.remotes.lock();
            let there = remotes.iter().filter_map(|(datacenter, known)| {
                let (name, tally) = known.services.get(&key)?;
                if !may_read_service_elsewhere(&state, authority, datacenter, default, name.as_str()) {
                    return None;
                }
                let (datacenter, tally) = (datacenter.clone(), *tally);
                let confirmed = known.confirmed_at(shared.forwarder.last_contact(&datacenter));
                Some(ServicePresence { datacenter, tally, age: now.saturating_duration_since(confirmed) })
            });
            there.collect()
        };
        found.sort_by(|a, b| a.datacenter.cmp(&b.datacenter));
        if here.tally.total() > 0 {
            found.insert(0, here);
        }
        Ok(found)
    }

    /// Returns whether another datacenter is known to have no passing or warning instance of the service: it reported
    /// so, and a blocking query for changes is open there.
    pub fn lacks(&self, datacenter: &DatacenterName, service: &str) -> bool {
        let remotes = self.0.remotes.lock();
        // A truncated summary does not prove absence.
        let known = remotes.get(datacenter).filter(|it| it.is_live && it.is_complete);
        known.is_some_and(|known| {
            let tally = known.services.get(&FoldedName::new(service));
            tally.is_none_or(|(_, tally)| tally.passing + tally.warning == 0)
        })
    }

    /// Follows all other datacenters indefinitely. Dropping the future stops its tasks. With ACLs enabled, they report
    /// all their services, which are then filtered per caller.
    pub async fn follow(&self, has_access_control: bool) {
        let mut followed: HashMap<DatacenterName, AbortOnDropHandle<()>> = HashMap::new();
        loop {
            let mut wanted = self.0.forwarder.datacenters();
            wanted.retain(|datacenter| *datacenter != self.0.own);
            wanted.truncate(DATACENTERS_MAX);
            followed.retain(|datacenter, follower| {
                let stays = wanted.contains(datacenter) && !follower.is_finished();
                if !stays {
                    self.0.remotes.lock().remove(datacenter);
                }
                stays
            });
            for datacenter in wanted {
                let follow = || tokio::spawn(follow_datacenter(self.0.clone(), datacenter.clone(), has_access_control));
                followed.entry(datacenter.clone()).or_insert_with(|| AbortOnDropHandle::new(follow()));
            }
            tokio::time::sleep(DATACENTERS_INTERVAL).await;
        }
    }

    /// Serves `GET /v1/tribune/services/<name>/datacenters` for a caller that may read the service locally.
    pub(crate) fn respond(
        &self,
        service: &str,
        authority: &Authority,
        default: DefaultPolicy,
        layout: Layout,
    ) -> Response<RemoteBody> {
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct Shown<'a> {
            datacenter: &'a str,
            passing: u32,
            warning: u32,
            critical: u32,
            age_seconds: u64,
        }
        let presences = match self.find_service(service, authority, default) {
            Ok(presences) => presences,
            Err(error) => return text_response(StatusCode::INTERNAL_SERVER_ERROR, error.reason().to_owned()),
        };
        let shown = presences.iter().map(|presence| Shown {
            datacenter: presence.datacenter.as_str(),
            passing: presence.tally.passing,
            warning: presence.tally.warning,
            critical: presence.tally.critical,
            age_seconds: presence.age.as_secs(),
        });
        match json::list_to_vec(shown, layout) {
            Ok(json) => {
                let mut response = Response::new(response_body::full_body(Bytes::from(json)));
                let value = HeaderValue::from_static("application/json");
                response.headers_mut().insert(header::CONTENT_TYPE, value);
                response
            }
            Err(error) => ForwardError::from(error).to_response(),
        }
    }
}

async fn follow_datacenter(shared: Arc<SummariesInner>, datacenter: DatacenterName, is_guarded: bool) {
    let transport = shared.forwarder.datacenter_transport();
    let mut pause = UPDATE_INTERVAL_MIN;
    loop {
        let index = shared.remotes.lock().get(&datacenter).map_or(Index(0), |known| known.index);
        let question = SummaryRequest { index, wait_ms: rpc::wait_ms(QUERY_WAIT), is_guarded };
        match request_summary(&*transport, &datacenter, &question).await {
            Ok(answer) => {
                pause = UPDATE_INTERVAL_MIN;
                shared.apply_changes(&datacenter, answer);
            }
            Err(error) => {
                tracing::debug!(%datacenter, %error, "failed to fetch datacenter summary");
                let last_contact = shared.forwarder.last_contact(&datacenter);
                if let Some(known) = shared.remotes.lock().get_mut(&datacenter) {
                    (known.confirmed_at, known.is_live) = (known.confirmed_at(last_contact), false);
                }
                pause = (pause * 2).min(BACKOFF_MAX);
            }
        }
        tokio::time::sleep(pause).await;
    }
}

impl SummariesInner {
    fn apply_changes(&self, datacenter: &DatacenterName, answer: SummaryResponse) {
        let now = Instant::now();
        let mut remotes = self.remotes.lock();
        let taken: usize = remotes.values().map(|known| known.bytes).sum();
        let known = remotes.entry(datacenter.clone()).or_insert_with(|| DatacenterSummary {
            index: Index(0),
            confirmed_at: now,
            is_live: true,
            services: HashMap::new(),
            bytes: 0,
            is_complete: true,
        });
        let by_others = taken - known.bytes;
        if answer.whole {
            (known.services, known.bytes, known.is_complete) = (HashMap::new(), 0, true);
        }
        for gone in answer.gone {
            known.remove(&gone);
        }
        for (name, tally) in answer.changed {
            let room = SERVICES_BYTES_MAX.saturating_sub(by_others + known.bytes);
            known.insert(name, tally, room);
        }
        // Index 0 returns everything immediately, so use at least 1 to block on an empty datacenter.
        known.index = answer.index.max(Index(1));
        (known.confirmed_at, known.is_live) = (now, true);
    }
}

async fn request_summary(
    transport: &dyn DatacenterTransport,
    datacenter: &DatacenterName,
    question: &SummaryRequest,
) -> Result<SummaryResponse, ForwardError> {
    let kind = if question.index > Index(0) { RequestKind::Watch(QUERY_WAIT) } else { RequestKind::Read };
    Ok(rpc::call_server(transport, datacenter, NodeCall::Summary, question, kind, &Authority::Unrestricted).await?.0)
}
