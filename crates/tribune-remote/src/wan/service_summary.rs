//! Where services are alive: how many instances each datacenter has of each service, and how healthy they are.
//! Every other datacenter is followed by one blocking query, which brings what has changed.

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

/// How often the list of datacenters is read.
const DATACENTERS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a blocking query waits; the other side is then asked again.
const QUERY_WAIT: Duration = Duration::from_secs(30);
/// Pause between two answers: what changes more often is reported together.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Longest pause after failed queries.
const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// Memory for the services of all other datacenters, in bytes: half a million of them.
const SERVICES_BYTES_MAX: usize = 64 << 20;
/// What a service costs beside a name that is stored apart.
const SERVICE_BYTES: usize = 128;
/// Longest name that is not.
const NAME_INLINE_BYTES: usize = 23;
/// Most datacenters that are followed.
const DATACENTERS_MAX: usize = 256;

/// A service in one datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePresence {
    /// The datacenter.
    pub datacenter: DatacenterName,
    /// Its instances there.
    pub tally: InstanceCounts,
    /// How old this knowledge is; zero of our own datacenter.
    pub age: Duration,
}

/// What is known of all datacenters. Clones are cheap and share everything.
#[derive(Clone)]
pub struct ServiceSummaries(Arc<SummariesInner>);

struct SummariesInner {
    own: DatacenterName,
    catalog: Arc<dyn Catalog>,
    forwarder: Forwarder,
    remotes: Mutex<HashMap<DatacenterName, DatacenterSummary>>,
}

/// What is known of one other datacenter.
#[derive(Debug)]
struct DatacenterSummary {
    index: Index,
    confirmed_at: Instant,
    /// Whether a blocking query is open there.
    is_live: bool,
    /// With each its name as it is written there, by which rights are judged.
    services: HashMap<FoldedName, (ServiceName, InstanceCounts)>,
    bytes: usize,
    /// Whether nothing was left out for lack of room.
    is_complete: bool,
}

impl DatacenterSummary {
    /// When it was last known to be true, given when anything last came from there.
    fn confirmed_at(&self, last_contact: Option<Instant>) -> Instant {
        last_contact.filter(|_| self.is_live).map_or(self.confirmed_at, |contact| contact.max(self.confirmed_at))
    }

    /// Takes one service; `room` is what is left for all datacenters, of which none takes more than it leaves.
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
    /// Nothing is known of others until [`ServiceSummaries::follow`] runs.
    pub fn new(own: DatacenterName, catalog: Arc<dyn Catalog>, forwarder: Forwarder) -> Self {
        Self(Arc::new(SummariesInner { own, catalog, forwarder, remotes: Mutex::default() }))
    }

    /// Where a service is, our own datacenter first, the others by name. Datacenters without an instance are left
    /// out, and those where the caller may not see the service. `default` holds there where no rule does. Fails as long
    /// as nothing is known of our own.
    pub fn find_service(
        &self,
        service: &str,
        (authority, default): (&Authority, DefaultPolicy),
    ) -> Result<Vec<ServicePresence>, CallError> {
        let shared = &*self.0;
        let (key, now) = (FoldedName::new(service), Instant::now());
        let state = shared.catalog.at_hand(&Topic::Service(key.clone()), authority);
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
                if !may_read_service_elsewhere(&state, authority, (datacenter, default), name.as_str()) {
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

    /// Whether another datacenter is known to have no instance of the service that is passing or warning: it has
    /// reported so, and a blocking query about changes is open there.
    pub fn lacks(&self, datacenter: &DatacenterName, service: &str) -> bool {
        let remotes = self.0.remotes.lock();
        // What did not fit is not known to be absent.
        let known = remotes.get(datacenter).filter(|it| it.is_live && it.is_complete);
        known.is_some_and(|known| {
            let tally = known.services.get(&FoldedName::new(service));
            tally.is_none_or(|(_, tally)| tally.passing + tally.warning == 0)
        })
    }

    /// Follows all other datacenters; does not end. What it has started ends when this is dropped. With access control
    /// here, others tell of all their services: who may not see one is not shown it.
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

    /// The answer to `GET /v1/tribune/services/<name>/datacenters` for a caller who may see the service here.
    pub(crate) fn respond(
        &self,
        service: &str,
        caller: (&Authority, DefaultPolicy),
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
        let presences = match self.find_service(service, caller) {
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
                tracing::debug!(%datacenter, %error, "the summary of a datacenter could not be fetched");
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
        // Zero asks for everything at once; a datacenter without anything must be waited for all the same.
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
