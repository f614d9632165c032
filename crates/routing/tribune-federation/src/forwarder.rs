//! Forwards requests to other datacenters: directly to a gateway there or, when none can be reached, by relay through
//! one third datacenter.

mod compression;
mod read;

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
use tracing::debug;
use tribune_api::ApiRoute;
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

use crate::exit::{ClearedRequest, WanExit};
use crate::forwarder::compression::{inflate_response, offer_compression};
use crate::topology::{WanRoute, WanTopology};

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
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: std::error::Error + 'static,
    {
        // Boxed to keep the futures of local requests small.
        Box::pin(async move {
            let exit = &self.transport.exit;
            let fetcher = if exit.trusts(datacenter) {
                &self.fetcher
            } else if ApiRoute::of(&request).may_reach_untrusted(request.method()) {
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
            debug!(dc = %datacenter, "refusing to relay because there is no direct link");
            return Err(ForwardError::Unreachable);
        }
        metrics::counter!("tribune.wan.relayed").increment(1);
        if matches!(forwarded.target.node_call(), Some(NodeCall::Feed | NodeCall::KvCopy)) {
            // Such a call shares the connection of the link, whose heartbeats show that it is alive.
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

    /// Creates a cache for the results of other datacenters' prepared queries.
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
        mut forwarded: ForwardedRequest,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, ForwardError>> {
        Box::pin(async move {
            if matches!(forwarded.target.node_call(), Some(NodeCall::Feed | NodeCall::AclCopy | NodeCall::KvCopy)) {
                return Box::pin(self.send_stream_call(datacenter, forwarded)).await;
            }
            let may_be_compressed = offer_compression(&mut forwarded);
            let response = if forwarded.is_blocking() || forwarded.is_discovery_read() {
                self.send_read(datacenter, forwarded).await?
            } else {
                Box::pin(self.send_once(datacenter, forwarded)).await?
            };
            Ok(if may_be_compressed { inflate_response(response) } else { response })
        })
    }

    fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        let confirmed_at = self.topology.route(datacenter).ok().and_then(|route| route.confirmed_at);
        self.exit.last_contact(datacenter).max(confirmed_at)
    }

    fn token_version(&self, datacenter: &DatacenterName, secret: &TokenSecret) -> Option<u64> {
        Some(self.exit.token_version(datacenter, secret))
    }
}

impl FederationTransport {
    /// Clears a request and sends it over the best route.
    async fn send_once(
        &self,
        datacenter: &DatacenterName,
        forwarded: ForwardedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let route = self.usable_route(datacenter)?;
        let request = self.exit.clear(datacenter, &route, forwarded.with_datacenter(datacenter)).await?;
        if !route.is_direct {
            debug!(dc = %datacenter, relays = ?route.relays, "sending by relay because there is no direct link");
            let relayed = Box::pin(self.send_by_relay(datacenter, route.relays, &request)).await;
            if relayed.is_err() {
                self.topology.suspect(datacenter);
            }
            return relayed;
        }

        debug!(dc = %datacenter, kind = ?request.kind(), "sending over the direct link");
        let mut direct = pin!(self.send_directly(datacenter, &request));
        // Only a plain read is hedged: a write must not be sent twice, and a blocking query is slow by design.
        if request.kind() == RequestKind::Read {
            return match timeout(SUSPECT_AFTER, &mut direct).await {
                Ok(sent) => self.finish_or_relay(datacenter, sent, &request).await,
                Err(_) => Box::pin(self.hedge_by_relay(datacenter, direct, &request)).await,
            };
        }
        self.finish_or_relay(datacenter, direct.await, &request).await
    }

    /// Returns the route to a datacenter. Fails at once if the links show none, so that clients do not wait for a
    /// timeout during a partition.
    fn usable_route(&self, datacenter: &DatacenterName) -> Result<WanRoute, ForwardError> {
        match self.topology.route(datacenter) {
            Ok(route) if route.exists() => Ok(route),
            Ok(_) => {
                metrics::counter!("tribune.wan.failed_fast").increment(1);
                debug!(dc = %datacenter, "failing fast because the link is down and no relay reaches the datacenter");
                Err(ForwardError::Unreachable)
            }
            Err(error) => {
                debug!(dc = %datacenter, %error, "failing fast because the datacenter is not in the directory");
                Err(error)
            }
        }
    }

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
                        debug!(dc = %datacenter, "restarting a blocking query because its servers have gone away");
                        continue;
                    }
                    sent => sent,
                },
                RequestKind::Write => sending.await,
            };
            if let Err(error) = &sent {
                debug!(dc = %datacenter, gateways = gateways.len(), %error, "the request failed on the direct link");
                self.topology.suspect(datacenter);
            }
            return sent;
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
            Err(error @ CallError::Unknown(_)) => {
                debug!(dc = %datacenter, "not trying a relay because the request may have been processed");
                return Err(request.failure(error));
            }
            // The servers there do not know this datacenter. If no relay works either, that is the more useful error.
            Err(CallError::Refused(_)) => true,
            Err(CallError::NotSent(_) | CallError::Denied(_)) => false,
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
        if let Some(received_at) = self.exit.last_received(datacenter)
            && received_at > request.started()
        {
            // The datacenter is slow, not silent.
            return self.finish_or_relay(datacenter, direct.await, request).await;
        }
        debug!(dc = %datacenter, "also sending a read by relay because the direct link is silent");
        let relayed = pin!(self.send_by_relay(datacenter, self.neighbors(), request));
        // Both run until the direct attempt ends. By then, the relayed one is either still running or has its result.
        let (sent, relayed) = match select(direct, relayed).await {
            Either::Left((sent, relayed)) => (sent, Either::Left(relayed)),
            Either::Right((relayed, direct)) => (direct.await, Either::Right(ready(relayed))),
        };
        match sent {
            Ok(response) => self.check_response(datacenter, response),
            Err(_) => relayed.await,
        }
    }

    /// Sends a feed or replication call to the server that the link is connected to.
    async fn send_stream_call(
        &self,
        datacenter: &DatacenterName,
        forwarded: ForwardedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        // ACL replication is authenticated by the certificates of both ends, so it takes no relay.
        let may_relay = forwarded.target.node_call().is_some_and(|call| call.spec().is_relayed);
        let endpoint = self.topology.stream_endpoint(datacenter, may_relay).await?;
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
            () = self.topology.wait_for_move(datacenter, endpoint) => {
                debug!(dc = %datacenter, %endpoint, "abandoning a call because the link has left its server");
                return Err(ForwardError::Unreachable);
            }
            () = self.exit.wait_for_silence(endpoint, due) => {
                Err(CallError::NotSent("the server is silent".to_owned()))
            }
        };

        if let Err(error) = &sent {
            debug!(dc = %datacenter, %endpoint, %error, "the call failed on the connection of the link");
        }
        let failure = match sent {
            Ok(response) if is_not_federated(&response) => self.not_federated(&endpoint.datacenter),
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
        let mut ends = Instant::now() + silence;
        while !left.is_empty() && Instant::now() < ends {
            let sent = self.exit.send(&left, request, silence).await;
            let is_trusted = |relay: &DiscoveredEndpoint| self.exit.trusts(&relay.endpoint.datacenter);
            let response = match sent {
                Ok(response) => response,
                Err(_) if request.kind() != RequestKind::Write && !left.iter().all(is_trusted) => {
                    debug!(dc = %datacenter, "moving a read off a relay that is no longer trusted");
                    left.retain(is_trusted);
                    ends = Instant::now() + silence;
                    continue;
                }
                Err(error) => {
                    debug!(dc = %datacenter, ?relays, %error, "no relay responded");
                    return Err(request.failure(error));
                }
            };
            let Some(error) = ForwardError::from_response(&response) else {
                debug!(
                    dc = %datacenter,
                    relay = responding_datacenter(&response).as_ref().map(DatacenterName::as_str),
                    "reached the datacenter through a relay"
                );
                return self.check_response(datacenter, response);
            };

            // The balancer chose the server, so only the response tells which relay has failed. Without a plausible
            // name, the next round would choose the same one.
            let through = match responding_datacenter(&response) {
                Some(through) if relays.contains(&through) => through,
                _ => break,
            };
            debug!(dc = %datacenter, relay = %through, %error, "skipping a relay that could not deliver the request");
            self.note_failed_relay(&through, datacenter);
            left.retain(|gateway| gateway.endpoint.datacenter != through);
        }
        debug!(dc = %datacenter, ?relays, "giving up because no usable relay is left");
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

/// Returns whether a gateway has rejected a request because it does not know this datacenter.
fn is_not_federated(response: &Response<RemoteBody>) -> bool {
    response.headers().get(FAILURE_HEADER).is_some_and(|code| code == NOT_FEDERATED)
}

/// Returns the datacenter that a response claims to come from.
pub(crate) fn responding_datacenter(response: &Response<RemoteBody>) -> Option<DatacenterName> {
    let name = response.headers().get(request::FROM_HEADER)?.to_str().ok()?;
    DatacenterName::new(name).ok()
}
