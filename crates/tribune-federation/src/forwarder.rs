//! Forwards requests to other datacenters: directly to a gateway there or, when none can be reached, by relay through
//! one third datacenter.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::future::{Either, ready, select};
use http::{Request, Response, StatusCode};
use http_body::Body;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tribune_core::acl::TokenSecret;
use tribune_core::{CallError, Catalog, DatacenterName};
use tribune_net::{
    BODY_STALL_MAX, DiscoveredEndpoint, EndpointStatus, FAILURE_HEADER, NOT_FEDERATED, NodeEndpoint, NodeTransport,
    RemoteBody,
};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::fetcher::{DatacenterTransport, ForwardingConfig, ResponseFetcher};
use tribune_rpc::forward::request::{self, ForwardedRequest, RequestKind};
use tribune_rpc::{CatalogCache, CatalogCacheConfig, NodeCall};

use crate::exit::{ClearedRequest, WanExit, is_plain_read, tokens};
use crate::topology::WanTopology;

/// Time after which an unanswered read has the link checked, so that the route is up to date soon after the read fails.
const SUSPECT_AFTER: Duration = Duration::from_secs(1);
/// Time for which a datacenter that failed to reach another is not used as a relay to it.
const FAILED_RELAY_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of remembered failed relay pairs.
const FAILED_RELAYS_MAX: usize = 1024;

/// Forwards requests to other datacenters. Clones are cheap and share state.
#[derive(Clone)]
pub struct Forwarder {
    transport: Arc<FederationTransport>,
    fetcher: Arc<ResponseFetcher>,
    /// Datacenters that are not trusted have their own cache and buffers, so that they cannot use up those of the rest.
    untrusted_fetcher: Arc<ResponseFetcher>,
}

impl Forwarder {
    /// Creates the forwarder for a server in datacenter `own`.
    pub fn new(
        own: DatacenterName,
        catalog: Arc<dyn Catalog>,
        transport: Arc<dyn NodeTransport>,
        topology: Arc<dyn WanTopology>,
        config: ForwardingConfig,
    ) -> Self {
        let transport = Arc::new(FederationTransport {
            exit: WanExit::new(own.clone(), catalog.clone(), transport, topology.clone(), config.seed),
            own,
            catalog,
            topology,
            failed_relays: Mutex::default(),
        });
        let fetcher = Arc::new(ResponseFetcher::new(transport.clone(), config.clone()));
        let untrusted_fetcher = Arc::new(ResponseFetcher::new(transport.clone(), config));
        Self { transport, fetcher, untrusted_fetcher }
    }

    /// Serves a client's request for `datacenter`, from the cache if the client allows it. Failures become responses
    /// with Consul's error messages.
    pub async fn handle<B>(&self, datacenter: &DatacenterName, request: Request<B>) -> Response<RemoteBody>
    where
        B: Body<Data = Bytes>,
        B::Error: std::error::Error + 'static,
    {
        // Boxed to keep the futures of local requests small.
        Box::pin(async move {
            let exit = &self.transport.exit;
            let fetcher = if exit.trusts(datacenter) {
                &self.fetcher
            } else if is_plain_read(request.method(), request.uri().path()) {
                &self.untrusted_fetcher
            } else {
                // The exit would refuse it too, but only after its body has been buffered.
                return exit.refusal(datacenter).to_response();
            };
            let forwarded = match request::from_client_request(request).await {
                // The other datacenter does not know this one's nodes.
                Ok(forwarded) => forwarded.resolve_near_agent(None),
                Err(failure) => return failure.to_response(),
            };
            fetcher.handle(datacenter, forwarded).await
        })
        .await
    }

    /// Returns all known datacenters, including the local one.
    pub fn datacenters(&self) -> Vec<DatacenterName> {
        self.transport.topology.datacenters()
    }

    /// Returns the recent health of a datacenter's gateways, best first.
    pub fn gateway_statuses(&self, datacenter: &DatacenterName) -> Vec<EndpointStatus> {
        self.transport.exit.statuses(datacenter)
    }

    /// Returns the time of the last contact with a datacenter, or `None` if there was none.
    pub fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.transport.last_contact(datacenter)
    }

    /// Relays another datacenter's request directly, without a further relay.
    pub(crate) async fn relay(
        &self,
        datacenter: &DatacenterName,
        forwarded: ForwardedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let transport = &*self.transport;
        let route = transport.topology.route(datacenter)?;
        if !route.is_direct {
            return Err(ForwardError::Unreachable);
        }
        metrics::counter!("tribune.wan.relayed").increment(1);
        if forwarded.target.node_call() == Some(NodeCall::Feed) {
            let endpoint = transport.topology.stream_endpoint(datacenter, false).await;
            let endpoint = endpoint.map_err(|_| ForwardError::Unreachable)?;
            return Box::pin(transport.send_pinned(datacenter, &endpoint, forwarded)).await;
        }
        let request = transport.exit.clear(datacenter, &route, forwarded).await?;
        let sent = transport.send_directly(datacenter, &request).await;
        transport.check_response(datacenter, sent.map_err(|error| request.failure(error))?)
    }

    /// Returns the members of the federation and the routes to them.
    pub(crate) fn topology(&self) -> &Arc<dyn WanTopology> {
        &self.transport.topology
    }

    /// Returns the catalog of this datacenter.
    pub(crate) fn catalog(&self) -> &Arc<dyn Catalog> {
        &self.transport.catalog
    }

    /// Returns the underlying uncached transport, over which a server passes on the calls of its agents.
    pub fn datacenter_transport(&self) -> Arc<dyn DatacenterTransport> {
        self.transport.clone()
    }

    /// Creates a cache of other datacenters' catalogs, for DNS.
    pub fn catalog_cache(&self, config: CatalogCacheConfig) -> CatalogCache {
        CatalogCache::new(self.datacenter_transport(), config)
    }
}

/// Reaches other datacenters, directly or by relay.
struct FederationTransport {
    own: DatacenterName,
    catalog: Arc<dyn Catalog>,
    exit: WanExit,
    topology: Arc<dyn WanTopology>,
    /// Maps `(relay, target)` pairs that failed to the time at which the entry expires.
    failed_relays: Mutex<HashMap<(DatacenterName, DatacenterName), Instant>>,
}

impl DatacenterTransport for FederationTransport {
    fn send<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        forwarded: ForwardedRequest,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, ForwardError>> {
        Box::pin(async move {
            if matches!(forwarded.target.node_call(), Some(NodeCall::Feed | NodeCall::AclCopy)) {
                return Box::pin(self.send_stream_call(datacenter, forwarded)).await;
            }
            let route = self.topology.route(datacenter)?;
            if !route.exists() {
                metrics::counter!("tribune.wan.failed_fast").increment(1);
                return Err(ForwardError::Unreachable);
            }

            let request = self.exit.clear(datacenter, &route, forwarded.with_datacenter(datacenter)).await?;
            if !route.is_direct {
                let relayed = Box::pin(self.send_by_relay(datacenter, route.relays, &request)).await;
                return relayed.inspect_err(|_| self.topology.suspect(datacenter));
            }

            let mut direct = pin!(self.send_directly(datacenter, &request));
            if request.kind() == RequestKind::Read {
                return match timeout(SUSPECT_AFTER, &mut direct).await {
                    Ok(sent) => self.finish_or_relay(datacenter, sent, &request).await,
                    Err(_) => Box::pin(self.hedge_by_relay(datacenter, direct, &request)).await,
                };
            }
            self.finish_or_relay(datacenter, direct.await, &request).await
        })
    }

    fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        let confirmed_at = self.topology.route(datacenter).ok().and_then(|route| route.confirmed_at);
        self.exit.last_contact(datacenter).max(confirmed_at)
    }

    fn token_version(&self, datacenter: &DatacenterName, secret: &TokenSecret) -> Option<u64> {
        let anonymous = TokenSecret::ANONYMOUS;
        let shown = if self.exit.trusts(datacenter) { secret } else { &anonymous };
        Some(tokens::token_version(&*self.catalog, datacenter, shown))
    }
}

impl FederationTransport {
    /// Sends a request to a server of the datacenter, and has the link checked if that fails.
    async fn send_directly(
        &self,
        datacenter: &DatacenterName,
        request: &ClearedRequest,
    ) -> Result<Response<RemoteBody>, CallError> {
        loop {
            let started = Instant::now();
            let gateways = self.topology.gateways(datacenter);
            let mut sending = pin!(self.exit.send(&gateways, request, self.exit.silence_limit(&gateways)));
            let sent = match request.kind() {
                RequestKind::Read => match timeout(SUSPECT_AFTER, &mut sending).await {
                    Ok(sent) => sent,
                    Err(_) => {
                        self.topology.suspect(datacenter);
                        sending.await
                    }
                },
                RequestKind::Wait(_) | RequestKind::Watch(_) => match sending.await {
                    // In a rolling restart, a blocking query can outlive all servers that it has started with.
                    Err(CallError::NotSent(_)) if started.elapsed() > SUSPECT_AFTER && self.has_gateway(datacenter) => {
                        continue;
                    }
                    sent => sent,
                },
                RequestKind::Write => sending.await,
            };
            return sent.inspect_err(|_| self.topology.suspect(datacenter));
        }
    }

    /// Returns whether the datacenter has a server that is not ejected.
    fn has_gateway(&self, datacenter: &DatacenterName) -> bool {
        self.exit.statuses(datacenter).iter().any(|status| status.is_available)
    }

    /// Returns the result of a direct attempt, or relays the request if it was not processed.
    async fn finish_or_relay(
        &self,
        datacenter: &DatacenterName,
        sent: Result<Response<RemoteBody>, CallError>,
        request: &ClearedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let is_rejected = match sent {
            Ok(response) => return self.check_response(datacenter, response),
            Err(error @ CallError::Unknown(_)) => return Err(request.failure(error)),
            Err(error) => matches!(error, CallError::Refused(_)),
        };
        match Box::pin(self.send_by_relay(datacenter, self.neighbors(), request)).await {
            Err(ForwardError::Unreachable) if is_rejected => Err(self.not_federated(datacenter)),
            relayed => relayed,
        }
    }

    /// Completes a slow read. If the datacenter has sent nothing since, the read is also relayed, so that the direct
    /// link and those of the relays are found silent at the same time. The relayed result counts only if the direct
    /// attempt fails, because a relay may reject or restrict what the target allows.
    async fn hedge_by_relay(
        &self,
        datacenter: &DatacenterName,
        direct: impl Future<Output = Result<Response<RemoteBody>, CallError>> + Unpin,
        request: &ClearedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        if self.exit.last_received(datacenter).is_some_and(|last_contact| last_contact > request.started()) {
            return self.finish_or_relay(datacenter, direct.await, request).await;
        }
        let relayed = pin!(self.send_by_relay(datacenter, self.neighbors(), request));
        let (sent, relayed) = match select(direct, relayed).await {
            Either::Left((sent, relayed)) => (sent, Either::Left(relayed)),
            Either::Right((relayed, direct)) => (direct.await, Either::Right(ready(relayed))),
        };
        match sent {
            Ok(response) => self.check_response(datacenter, response),
            Err(_) => relayed.await,
        }
    }

    /// Sends a feed or ACL replication call to the server that the link is connected to.
    async fn send_stream_call(
        &self,
        datacenter: &DatacenterName,
        forwarded: ForwardedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        // ACL replication is authenticated by the certificates of both ends, so it takes no relay.
        let is_feed = forwarded.target.node_call() == Some(NodeCall::Feed);
        let endpoint = self.topology.stream_endpoint(datacenter, is_feed).await?;
        self.send_pinned(datacenter, &endpoint, forwarded.with_datacenter(datacenter)).await
    }

    /// Sends a call to one server without pings, and abandons it when the link leaves that server.
    async fn send_pinned(
        &self,
        datacenter: &DatacenterName,
        endpoint: &NodeEndpoint,
        forwarded: ForwardedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let request = self.exit.clear(datacenter, &self.topology.route(datacenter)?, forwarded).await?;
        let kind = request.kind();
        let started = request.started();
        // The link detects a dead server sooner than a blocking call can.
        let due = if kind == RequestKind::Read { started } else { started + kind.wait_max() + BODY_STALL_MAX };
        let sent = tokio::select! {
            biased;
            sent = self.exit.send_to(endpoint, &request) => sent,
            () = self.topology.wait_for_move(datacenter, endpoint) => return Err(ForwardError::Unreachable),
            () = self.exit.wait_for_silence(endpoint, due) => {
                Err(CallError::NotSent("the server is silent".to_owned()))
            }
        };

        let is_rejection = |response: &Response<RemoteBody>| {
            response.headers().get(FAILURE_HEADER).is_some_and(|code| code == NOT_FEDERATED)
        };
        let failure = match sent {
            Ok(response) if is_rejection(&response) => self.not_federated(&endpoint.datacenter),
            Ok(response) => match self.check_response(datacenter, response) {
                // A relay that does not know the datacenter says nothing about its existence.
                Err(_) => ForwardError::Unreachable,
                result => return result,
            },
            Err(CallError::Refused(reason)) => ForwardError::refused(StatusCode::SERVICE_UNAVAILABLE, reason),
            Err(error) => ForwardError::from_call(error, kind),
        };
        self.topology.suspect(datacenter);
        Err(failure)
    }

    /// Sends a request through those of the candidates that may relay it, one at a time, nearest first.
    async fn send_by_relay(
        &self,
        datacenter: &DatacenterName,
        candidates: Vec<DatacenterName>,
        request: &ClearedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let relays = self.usable_relays(candidates, datacenter);
        let mut left: Vec<DiscoveredEndpoint> = relays.iter().flat_map(|dc| self.topology.gateways(dc)).collect();
        let silence = self.exit.silence_limit(&left);
        let ends = Instant::now() + silence;
        while !left.is_empty() && Instant::now() < ends {
            let sent = self.exit.send(&left, request, silence).await;
            let response = sent.map_err(|error| request.failure(error))?;
            if ForwardError::from_response(&response).is_none() {
                return self.check_response(datacenter, response);
            }
            let Some(through) = responding_datacenter(&response).filter(|it| relays.contains(it)) else { break };
            self.note_failed_relay(&through, datacenter);
            left.retain(|held| held.endpoint.datacenter != through);
        }
        Err(ForwardError::Unreachable)
    }

    /// Returns the datacenters that have a direct link. They stand in as relays from the failure of a direct request
    /// until the link has noticed it too and the route names the relays that are known to work.
    fn neighbors(&self) -> Vec<DatacenterName> {
        let mut others = self.topology.nearest();
        others.retain(|other| self.topology.route(other).is_ok_and(|route| route.is_direct));
        others
    }

    /// Returns the candidates that may be able to relay to `to`.
    fn usable_relays(&self, mut candidates: Vec<DatacenterName>, to: &DatacenterName) -> Vec<DatacenterName> {
        candidates.retain(|dc| *dc != self.own && dc != to && self.exit.trusts(dc));
        let now = Instant::now();
        let mut failed = self.failed_relays.lock();
        failed.retain(|_, until| *until > now);
        candidates.retain(|dc| !failed.contains_key(&(dc.clone(), to.clone())));
        candidates
    }

    fn not_federated(&self, remote: &DatacenterName) -> ForwardError {
        ForwardError::NotFederated { from: self.own.clone(), to: remote.clone() }
    }

    fn note_failed_relay(&self, through: &DatacenterName, to: &DatacenterName) {
        let mut relays = self.failed_relays.lock();
        if relays.len() < FAILED_RELAYS_MAX {
            relays.insert((through.clone(), to.clone()), Instant::now() + FAILED_RELAY_PAUSE);
        }
    }

    /// Returns the response, or an error if the peer reports that it could not forward the request.
    fn check_response(
        &self,
        datacenter: &DatacenterName,
        response: Response<RemoteBody>,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        match ForwardError::from_response(&response) {
            Some(failure) => Err(failure),
            None => {
                self.exit.note_contact(datacenter);
                Ok(response)
            }
        }
    }
}

/// Returns the datacenter that a response claims to come from.
pub(crate) fn responding_datacenter(response: &Response<RemoteBody>) -> Option<DatacenterName> {
    let name = response.headers().get(request::FROM_HEADER)?.to_str().ok()?;
    DatacenterName::new(name).ok()
}
