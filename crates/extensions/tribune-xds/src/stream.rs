//! One ADS stream in the state-of-the-world variant.
//!
//! A response is built from the latest state only when the client is ready to receive it, so nothing queues for a slow
//! client.
//!
//! A name that the token may not read gets an error instead of an empty assignment, so the client keeps what it has.
//! Not all clients report errors for single resources, so a stream that may read nothing ends with that error.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use envoy_types::pb::envoy::service::discovery::v3::{DiscoveryResponse, ResourceError};
use envoy_types::pb::google::protobuf::Any;
use envoy_types::pb::google::rpc;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream, FuturesUnordered};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Code, Status, Streaming};
use tracing::warn;
use tribune_core::AuthorizeError;
use tribune_core::acl::TokenSecret;
use tribune_core::fair_share::ShareHolder;
use tribune_core::lookup::OpenLookup;
use tribune_net::{ClientConnection, MemoryReservation};

use crate::request::{AdsNode, AdsRequest};
use crate::resources::{self, ASSIGNMENT, CLUSTER, LISTENER};
use crate::server::{RequestBufferCharge, XdsServer, out_of_memory, share_full};
use crate::watches::{EndpointUpdate, EndpointWatch, EndpointWatchKey};

/// Maximum number of names per type of resource.
const NAMES_MAX: usize = 4096;
/// Maximum length of a name, token or zone in bytes: that of a DNS name.
const NAME_BYTES_MAX: usize = 255;
/// The charge for a subscribed name to the client's memory budget.
const NAME_BYTES: usize = 1024;
/// Maximum number of a stream's names that are read at once. Thousands would overload the connection to the server.
const READS_MAX: usize = 32;
/// Size in bytes above which further assignments wait for the next response.
const RESPONSE_BYTES: usize = 64 << 10;
/// Maximum number of names for which a stream's rejections are logged, and the logged length of each message.
const LOGGED_REJECTIONS_MAX: usize = 16;
const LOGGED_CHARS_MAX: usize = 1024;
/// Interval at which a stream is counted as a client of its services.
const COUNT_INTERVAL: Duration = Duration::from_secs(30);
/// How long the first response waits for the check of the token.
const ADMISSION_WAIT: Duration = Duration::from_secs(1);
/// How long a stream waits for its token to be resolved while an anonymous stream might be refused. It is long, because
/// a flood that slows the servers must not cost a token its priority.
const CROWDED_WAIT: Duration = Duration::from_secs(60);
const WILDCARD: &str = "*";

/// The caller of a stream.
#[derive(Clone)]
pub(crate) struct AdsClient {
    pub(crate) address: IpAddr,
    pub(crate) token: Option<TokenSecret>,
    pub(crate) connection: ClientConnection,
    pub(crate) buffer: Arc<Mutex<RequestBufferCharge>>,
}

pub(crate) struct AdsStream {
    server: Arc<XdsServer>,
    client: AdsClient,
    /// Charged for the watches that this stream starts.
    holder: ShareHolder,
    requests: Streaming<AdsRequest>,
    /// The zone that the client prefers. The outer value is `None` until the first request.
    zone: Option<Option<String>>,
    /// The requested names by type.
    subscribed: BTreeMap<&'static str, (BTreeSet<String>, MemoryReservation)>,
    /// The types, other than assignments, that need a response.
    due: BTreeSet<String>,
    assignments: BTreeMap<String, AdsSubscription>,
    /// The list of services, for a client that wants all clusters.
    all_clusters: Option<AdsSubscription>,
    has_too_many_clusters: bool,
    /// Shared by the watches that this stream has started.
    reads: Arc<Semaphore>,
    /// The nonce of the last response, which is also its version.
    nonce: u64,
    /// The first name in the last response of each type, and those whose rejection has been logged.
    last_names: BTreeMap<&'static str, String>,
    rejected: BTreeSet<String>,
    count_at: Instant,
}

struct AdsSubscription {
    updates: watch::Receiver<Option<Arc<EndpointUpdate>>>,
    /// The version of the last update that was considered, and the assignment that the client has.
    sent: (Option<u64>, Option<Arc<Any>>),
    _watch: Arc<EndpointWatch>,
    _lookup: Option<OpenLookup>,
}

impl AdsStream {
    pub(crate) fn new(server: Arc<XdsServer>, client: AdsClient, requests: Streaming<AdsRequest>) -> Self {
        server.streams.fetch_add(1, Ordering::Relaxed);
        Self {
            server,
            holder: ShareHolder::anonymous(client.address),
            client,
            requests,
            zone: None,
            subscribed: BTreeMap::new(),
            due: BTreeSet::new(),
            assignments: BTreeMap::new(),
            all_clusters: None,
            has_too_many_clusters: false,
            reads: Arc::new(Semaphore::new(READS_MAX)),
            nonce: 0,
            last_names: BTreeMap::new(),
            rejected: BTreeSet::new(),
            count_at: Instant::now() + COUNT_INTERVAL,
        }
    }

    pub(crate) fn into_responses(self) -> BoxStream<'static, Result<DiscoveryResponse, Status>> {
        let next = async |mut stream: Self| Ok(stream.next_response().await?.map(|response| (response, stream)));
        stream::try_unfold(self, next).boxed()
    }

    /// Returns `None` once the client has closed its side.
    async fn next_response(&mut self) -> Result<Option<DiscoveryResponse>, Status> {
        loop {
            if let Some(denial) = self.denial_of_all() {
                return Err(Status::permission_denied(denial));
            }
            if let Some(mut response) = self.due_response() {
                metrics::counter!("tribune.xds.responses").increment(1);
                self.nonce += 1;
                response.version_info = self.nonce.to_string();
                response.nonce = self.nonce.to_string();
                return Ok(Some(response));
            }

            let request = {
                let subscriptions = self.assignments.values_mut().chain(&mut self.all_clusters);
                let mut changes: FuturesUnordered<_> = subscriptions.map(|it| it.updates.changed()).collect();
                tokio::select! {
                    request = self.requests.message() => Some(request?),
                    Some(changed) = changes.next() => changed.map(|()| None).map_err(|_| share_full())?,
                    () = sleep_until(self.count_at) => None,
                    () = self.server.stop.cancelled() => return Err(Status::unavailable("the agent is stopping")),
                }
            };
            match request {
                Some(Some(mut request)) if self.zone.is_none() => {
                    self.identify(&request.node.take().unwrap_or_default())?;
                    self.resolve_holder().await?;
                    self.accept(request)?;
                    if let Ok(Some(denial)) = timeout(ADMISSION_WAIT, self.initial_denial()).await {
                        return Err(Status::permission_denied(denial));
                    }
                }
                Some(Some(request)) => self.accept(request)?,
                Some(None) => return Ok(None),
                None if Instant::now() >= self.count_at => self.count_lookups(),
                None => {}
            }
        }
    }

    /// Returns an error text if the token may read none of the names in the first request. Listeners and clusters need
    /// no permission, but gRPC reports the error of a stream, and backs off, only if it precedes the first response.
    async fn initial_denial(&mut self) -> Option<String> {
        let names = self.subscribed.values().next()?.0.clone();
        let mut denial = None;
        for name in names {
            if name == WILDCARD {
                return None;
            }
            let mut subscription = self.watch(Some(name)).ok()?;
            subscription.updates.wait_for(Option::is_some).await.ok()?;
            denial = Some(subscription.denial()?);
        }
        denial
    }

    /// Returns an error text if the token may read nothing that the client has subscribed to.
    fn denial_of_all(&self) -> Option<String> {
        let names = self.subscribed.values().flat_map(|(names, _)| names).filter(|name| *name != WILDCARD);
        let mut denial = None;
        for subscription in self.all_clusters.iter().map(Some).chain(names.map(|name| self.assignments.get(name))) {
            denial = Some(subscription?.denial()?);
        }
        denial
    }

    fn accept(&mut self, request: AdsRequest) -> Result<(), Status> {
        let AdsRequest { resource_names, type_url, response_nonce, error_detail, .. } = request;
        self.client.buffer.lock().pending = 0;
        if resource_names.len() > NAMES_MAX {
            return Err(Status::resource_exhausted(format!("a stream may subscribe to at most {NAMES_MAX} names")));
        }

        resource_names.iter().chain([&type_url]).try_for_each(|name| check_length("a resource name", name))?;
        if let Some(error) = error_detail {
            self.report_rejection(&type_url, &error.message);
        }

        match [LISTENER, CLUSTER, ASSIGNMENT].into_iter().find(|known| *known == type_url) {
            Some(known) => self.subscribe(known, resource_names.into_iter().collect())?,
            // There are no resources of other types. Only the first request for one has no nonce.
            None => self.due.extend(response_nonce.is_empty().then_some(type_url)),
        }
        Ok(())
    }

    /// Reads the token and the zone in the first request.
    fn identify(&mut self, node: &AdsNode) -> Result<(), Status> {
        self.client.token = self.client.token.take().or_else(|| node.metadata("token").map(TokenSecret::new));
        let zone = node.zone().map(str::to_owned).or_else(|| self.server.host.zone());
        let zone = if node.metadata("zones") == Some("any") { None } else { zone };
        check_length("the token", self.client.token.as_ref().map_or("", TokenSecret::expose_secret))?;
        check_length("the zone", zone.as_deref().unwrap_or_default())?;
        self.zone = Some(zone);
        Ok(())
    }

    /// Rejects an unknown token before any watch starts. One that cannot be resolved now counts as anonymous.
    async fn resolve_holder(&mut self) -> Result<(), Status> {
        let Some(token) = &self.client.token else { return Ok(()) };
        let wait = if self.server.watches.share.is_crowded() { CROWDED_WAIT } else { ADMISSION_WAIT };
        match timeout(wait, self.server.host.authorizer().authorize(token)).await {
            Ok(Ok(authority)) => self.holder = ShareHolder::new(self.client.address, &authority),
            Ok(Err(error @ AuthorizeError::UnknownToken)) => return Err(Status::permission_denied(error.to_string())),
            Ok(Err(AuthorizeError::Call(_))) | Err(_) => {}
        }
        // The listener has not seen a token that arrived in the node's metadata.
        if !self.holder.is_anonymous() {
            self.server.host.strangers().recognize(self.client.address);
        }
        Ok(())
    }

    fn subscribe(&mut self, type_url: &'static str, mut names: BTreeSet<String>) -> Result<(), Status> {
        let known = self.subscribed.get(type_url).map(|(names, _)| names);
        // No names mean all, unless the client has named some before.
        if names.is_empty() && known.is_none_or(|known| known.len() == 1 && known.contains(WILDCARD)) {
            names.insert(WILDCARD.to_owned());
        }
        if known == Some(&names) {
            return Ok(());
        }

        let memory = self.client.connection.try_reserve(names.len() * NAME_BYTES).ok_or_else(out_of_memory)?;
        if type_url == ASSIGNMENT {
            self.assignments.retain(|name, _| names.contains(name));
            for name in names.iter().filter(|name| *name != WILDCARD) {
                if !self.assignments.contains_key(name) {
                    self.assignments.insert(name.clone(), self.watch(Some(name.clone()))?);
                }
            }
        } else {
            self.due.insert(type_url.to_owned());
        }

        if type_url == CLUSTER {
            self.all_clusters = names.contains(WILDCARD).then(|| self.watch(None)).transpose()?;
        }
        self.subscribed.insert(type_url, (names, memory));
        Ok(())
    }

    fn watch(&self, name: Option<String>) -> Result<AdsSubscription, Status> {
        let lookup = name.as_ref().map(|name| self.server.host.open_lookup(name, self.client.address));
        let key = EndpointWatchKey { name, token: self.client.token.clone() };
        let watch = self.server.watches.join(key, self.holder, &self.client.connection, &self.reads)?;
        Ok(AdsSubscription { updates: watch.latest.clone(), sent: (None, None), _watch: watch, _lookup: lookup })
    }

    /// Returns the next response without its nonce, if one is due.
    fn due_response(&mut self) -> Option<DiscoveryResponse> {
        let services = self.all_clusters.as_mut().and_then(AdsSubscription::take_update);
        let services = services.filter(|update| update.set.denial.is_none());
        match &services {
            Some(_) => drop(self.due.insert(CLUSTER.to_owned())),
            // Until the services are known, a response would tell the client to remove its clusters.
            None if self.all_clusters.is_some() => drop(self.due.remove(CLUSTER)),
            None => {}
        }

        let type_url = if self.due.remove(CLUSTER) { Some(CLUSTER.to_owned()) } else { self.due.pop_first() };
        let Some(type_url) = type_url else { return self.due_assignments() };
        let Some((&known, (names, _))) = self.subscribed.get_key_value(type_url.as_str()) else {
            return Some(response_with(type_url, Vec::new()));
        };

        let listed = services.iter().flat_map(|update| &update.set.services).map(|name| name.as_str());
        let mut listed = listed.filter(|name| name.len() <= NAME_BYTES_MAX);
        let names = names.iter().map(String::as_str).chain(listed.by_ref().take(NAMES_MAX));
        let names: BTreeSet<_> = names.filter(|it| *it != WILDCARD).collect();

        if listed.next().is_some() && !std::mem::replace(&mut self.has_too_many_clusters, true) {
            warn!(
                client = %self.client.address,
                limit = NAMES_MAX,
                "omitting clusters above the limit: give the xDS client a token that can read fewer services"
            );
        }

        self.last_names.insert(known, names.first().copied().unwrap_or_default().to_owned());
        let build = if known == CLUSTER { resources::cluster } else { resources::listener };
        Some(response_with(type_url, names.into_iter().map(build).collect()))
    }

    /// Unlike the other types, assignments that have not changed may be omitted.
    fn due_assignments(&mut self) -> Option<DiscoveryResponse> {
        let zone = self.zone.as_ref()?.as_deref();
        let mut changed = Vec::new();
        let mut resource_errors = Vec::new();
        let mut bytes = 0;

        // Start after the previous response's first name, so that a busy name cannot starve the others.
        let previous = self.last_names.get(ASSIGNMENT).cloned().unwrap_or_default();
        let (earlier, later): (Vec<_>, Vec<_>) = self.assignments.iter_mut().partition(|(name, _)| **name <= previous);
        for (name, subscription) in later.into_iter().chain(earlier) {
            let Some(update) = subscription.take_update() else { continue };
            if let Some(denial) = &update.set.denial {
                // Only an assignment clears the error, even if it equals the last one.
                subscription.sent.1 = None;
                resource_errors.push(denied_resource(name, denial));
                continue;
            }
            let assignment = update.assignment(name, zone);
            if subscription.sent.1.replace(assignment.clone()).is_some_and(|sent| sent == assignment) {
                continue;
            }
            update.set.services.iter().for_each(|it| self.server.host.count_query(name, it, self.client.address));
            if changed.is_empty() {
                self.last_names.insert(ASSIGNMENT, name.clone());
            }

            bytes += assignment.value.len();
            changed.push(Any::clone(&assignment));
            if bytes >= RESPONSE_BYTES {
                break;
            }
        }
        if changed.is_empty() && resource_errors.is_empty() {
            return None;
        }
        let mut response = response_with(ASSIGNMENT.to_owned(), changed);
        response.resource_errors = resource_errors;
        Some(response)
    }

    fn report_rejection(&mut self, type_url: &str, message: &str) {
        metrics::counter!("tribune.xds.nacks").increment(1);
        let name = self.last_names.get(type_url).cloned().unwrap_or_default();
        if self.rejected.len() < LOGGED_REJECTIONS_MAX && self.rejected.insert(name.clone()) {
            let error: String = message.chars().take(LOGGED_CHARS_MAX).collect();
            warn!(client = %self.client.address, name, type_url, error, "an xDS client rejected an update");
        }
    }

    fn count_lookups(&mut self) {
        self.count_at = Instant::now() + COUNT_INTERVAL;
        for (name, subscription) in &self.assignments {
            let Some(update) = subscription.updates.borrow().clone() else { continue };
            update.set.services.iter().for_each(|it| self.server.host.count_query(name, it, self.client.address));
        }
    }
}

impl Drop for AdsStream {
    fn drop(&mut self) {
        self.server.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

impl AdsSubscription {
    fn denial(&self) -> Option<String> {
        self.updates.borrow().as_ref()?.set.denial.clone()
    }

    /// Returns the latest update, unless it has been returned before.
    fn take_update(&mut self) -> Option<Arc<EndpointUpdate>> {
        let update = self.updates.borrow_and_update().clone()?;
        (self.sent.0.replace(update.set.version) != Some(update.set.version)).then_some(update)
    }
}

fn response_with(type_url: String, resources: Vec<Any>) -> DiscoveryResponse {
    let mut response = DiscoveryResponse::default();
    response.type_url = type_url;
    response.resources = resources;
    response
}

fn denied_resource(name: &str, denial: &str) -> ResourceError {
    let mut status = rpc::Status::default();
    status.code = Code::PermissionDenied as i32;
    status.message = denial.to_owned();

    let mut error = ResourceError::default();
    error.resource_name.get_or_insert_default().name = name.to_owned();
    error.error_detail = Some(status);
    error
}

fn check_length(subject: &str, text: &str) -> Result<(), Status> {
    let too_long = || Status::invalid_argument(format!("{subject} is longer than {NAME_BYTES_MAX} bytes"));
    if text.len() > NAME_BYTES_MAX { Err(too_long()) } else { Ok(()) }
}
