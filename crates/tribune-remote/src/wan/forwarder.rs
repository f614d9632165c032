//! Forwards requests to other datacenters: directly to a gateway there or, when none can be reached, by relay through
//! one third datacenter.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http::{Request, Response};
use http_body::Body;
use parking_lot::Mutex;
use tokio::time::Instant;
use tribune_core::acl::TokenSecret;
use tribune_core::{Authority, CallError, Catalog, DatacenterName};
use tribune_net::{
    BalancedRequest, Balancer, CONTACT_TIMEOUT, DiscoveredEndpoint, EndpointDiscovery, EndpointStatus, NodeTransport,
    RemoteBody, without_leaderless_mark,
};

use crate::forward::error::ForwardError;
use crate::forward::fetcher::{DatacenterTransport, ForwardingConfig, ResponseFetcher};
use crate::forward::request::{self, ForwardedRequest};
use crate::forward::target::NodeCall;
use crate::wan::outbound_tokens::OutboundTokens;

/// These routes need no token, so none is sent. `tribune status` and the web UI call them in every datacenter.
const STATUS_PREFIX: &str = "/v1/status/";
/// The share of the contact timeout given to the direct route when relays are available.
const DIRECT_TIME_SHARE: f64 = 0.5;
/// Time for which a datacenter that failed to reach another is not used as a relay to it.
const FAILED_RELAY_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of remembered failed relay pairs.
const FAILED_RELAYS_MAX: usize = 1024;

/// Forwards requests to other datacenters. Clones are cheap and share state.
#[derive(Clone)]
pub struct Forwarder {
    transport: Arc<FederationTransport>,
    fetcher: Arc<ResponseFetcher>,
}

impl Forwarder {
    /// Creates the forwarder for a server in datacenter `own`.
    pub fn new(
        own: DatacenterName,
        catalog: Arc<dyn Catalog>,
        transport: Arc<dyn NodeTransport>,
        discovery: Arc<dyn EndpointDiscovery>,
        config: ForwardingConfig,
    ) -> Self {
        let balancer = Balancer::new(transport, request::ping_request(&own), config.seed);
        let (tokens, failed_relays) = (OutboundTokens::new(catalog), Mutex::default());
        let route = Arc::new(FederationTransport { own, tokens, balancer, discovery, failed_relays });
        let exchange = Arc::new(ResponseFetcher::new(route.clone(), config));
        Self { transport: route, fetcher: exchange }
    }

    /// Serves a client's request for `datacenter`, from the cache if the client allows it. Failures become responses
    /// with Consul's error messages.
    pub async fn answer<B>(&self, datacenter: &DatacenterName, request: Request<B>) -> Response<RemoteBody>
    where
        B: Body<Data = bytes::Bytes>,
        B::Error: std::error::Error + 'static,
    {
        // Boxed to keep the futures of local requests small.
        Box::pin(async move {
            let forwarded = match request::from_client_request(request).await {
                // The other datacenter does not know this one's nodes.
                Ok(forwarded) => forwarded.resolve_near_agent(None),
                Err(failure) => return failure.to_response(),
            };
            self.fetcher.answer(datacenter, forwarded).await
        })
        .await
    }

    /// Returns all known datacenters, including the local one.
    pub fn datacenters(&self) -> Vec<DatacenterName> {
        self.transport.discovery.datacenters()
    }

    /// Returns all known datacenters with their median round-trip time, nearest first. The local one has zero; those
    /// without a measurement come last.
    pub fn distances(&self) -> Vec<(DatacenterName, Option<Duration>)> {
        let distance = |datacenter: DatacenterName| {
            let there = self.transport.discovery.gateways(&datacenter);
            let mut trips: Vec<Duration> = there.iter().filter_map(|it| it.round_trip).collect();
            trips.sort_unstable();
            let median = trips.get(trips.len() / 2).copied();
            let is_own = datacenter == self.transport.own;
            (datacenter, if is_own { Some(Duration::ZERO) } else { median })
        };
        let mut all: Vec<_> = self.datacenters().into_iter().map(distance).collect();
        all.sort_by_key(|(name, distance)| (distance.unwrap_or(Duration::MAX), name.clone()));
        all
    }

    /// Returns the recent health of a datacenter's gateways, best first.
    pub fn gateway_statuses(&self, datacenter: &DatacenterName) -> Vec<EndpointStatus> {
        self.transport.balancer.statuses(&self.transport.discovery.gateways(datacenter))
    }

    /// Returns the time of the last contact with a datacenter, or `None` if there was none.
    pub fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.transport.balancer.last_contact(datacenter)
    }

    /// Relays another datacenter's request directly, without a further relay.
    pub(crate) async fn relay(
        &self,
        datacenter: &DatacenterName,
        forwarded: ForwardedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let FederationTransport { own, balancer, discovery, .. } = &*self.transport;
        if !discovery.datacenters().contains(datacenter) {
            return Err(ForwardError::UnknownDatacenter);
        }
        metrics::counter!("tribune.wan.relayed").increment(1);
        let request = forwarded.via(own).to_balanced()?;
        let gateways = discovery.gateways(datacenter);
        let contact_timeout = CONTACT_TIMEOUT.mul_f64(1.0 - DIRECT_TIME_SHARE) + balancer.latency_allowance(&gateways);
        let sent = balancer.send(&gateways, &request, contact_timeout).await;
        let response = sent.map_err(|error| ForwardError::from_call(error, request.kind))?;
        self.transport.check_response(datacenter, response)
    }

    /// Returns the underlying uncached transport.
    pub(crate) fn datacenter_transport(&self) -> Arc<dyn DatacenterTransport> {
        self.transport.clone()
    }
}

/// Reaches other datacenters, directly or by relay.
struct FederationTransport {
    own: DatacenterName,
    tokens: OutboundTokens,
    balancer: Balancer,
    discovery: Arc<dyn EndpointDiscovery>,
    /// Maps `(relay, target)` pairs that failed to the time at which the entry expires.
    failed_relays: Mutex<HashMap<(DatacenterName, DatacenterName), Instant>>,
}

#[async_trait]
impl DatacenterTransport for FederationTransport {
    async fn send(
        &self,
        datacenter: &DatacenterName,
        forwarded: ForwardedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let known = self.discovery.datacenters();
        if !known.contains(datacenter) {
            return Err(ForwardError::UnknownDatacenter);
        }
        // ACL replication is authenticated by the certificates of both ends, so it takes no relay. It goes to the
        // configured primary, which this datacenter may not have learned to trust yet.
        let (shown, relays) = match forwarded.target.node_call() {
            Some(NodeCall::AclCopy) => (forwarded.token(), Vec::new()),
            _ if forwarded.target.path().starts_with(STATUS_PREFIX) => {
                (TokenSecret::ANONYMOUS, self.usable_relays(known, datacenter))
            }
            _ => (self.tokens.shown_in(datacenter, forwarded.token())?, self.usable_relays(known, datacenter)),
        };
        let forwarded = forwarded.on_authority_of(&Authority::Bearer(shown));
        let request = forwarded.with_datacenter(datacenter).via(&self.own).to_balanced()?;
        let gateways = self.discovery.gateways(datacenter);
        let distance = self.balancer.latency_allowance(&gateways);
        let contact_timeout = match relays.is_empty() {
            true => CONTACT_TIMEOUT,
            false => CONTACT_TIMEOUT.mul_f64(DIRECT_TIME_SHARE),
        };
        match self.balancer.send(&gateways, &request, contact_timeout + distance).await {
            Ok(response) => self.check_response(datacenter, response),
            Err(error @ CallError::Unknown(_)) => Err(ForwardError::from_call(error, request.kind)),
            Err(CallError::NotSent(_)) => self.send_by_relay(datacenter, &relays, &request).await,
            Err(CallError::Refused(_)) => {
                let relayed = self.send_by_relay(datacenter, &relays, &request).await;
                relayed.map_err(|failure| match failure {
                    ForwardError::Unreachable => {
                        ForwardError::NotFederated { from: self.own.clone(), there: datacenter.clone() }
                    }
                    other => other,
                })
            }
        }
    }

    fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.balancer.last_contact(datacenter)
    }

    fn token_version(&self, datacenter: &DatacenterName, secret: &TokenSecret) -> Option<u64> {
        Some(self.tokens.token_version(datacenter, secret))
    }
}

impl FederationTransport {
    /// Sends a request through the relay datacenters, one at a time, nearest first.
    async fn send_by_relay(
        &self,
        datacenter: &DatacenterName,
        relays: &[DatacenterName],
        request: &BalancedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let mut left: Vec<DiscoveredEndpoint> = relays.iter().flat_map(|dc| self.discovery.gateways(dc)).collect();
        let contact_timeout = CONTACT_TIMEOUT.mul_f64(1.0 - DIRECT_TIME_SHARE);
        let ends = Instant::now() + contact_timeout + self.balancer.latency_allowance(&left);
        while !left.is_empty() && Instant::now() < ends {
            let sent = self.balancer.send(&left, request, ends - Instant::now()).await;
            let response = sent.map_err(|error| ForwardError::from_call(error, request.kind))?;
            if ForwardError::from_response(&response).is_none() {
                return self.check_response(datacenter, response);
            }
            let Some(through) = answering_datacenter(&response) else { break };
            self.note_failed_relay(&through, datacenter);
            left.retain(|held| held.endpoint.datacenter != through);
        }
        Err(ForwardError::Unreachable)
    }

    /// Returns the third datacenters that may be able to relay to `to`.
    fn usable_relays(&self, known: Vec<DatacenterName>, to: &DatacenterName) -> Vec<DatacenterName> {
        let now = Instant::now();
        let others = known.into_iter().filter(|dc| *dc != self.own && dc != to && self.tokens.may_relay(dc));
        let mut relays = self.failed_relays.lock();
        relays.retain(|_, until| *until > now);
        others.filter(|dc| !relays.contains_key(&(dc.clone(), to.clone()))).collect()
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
                self.balancer.note_contact(datacenter);
                Ok(without_leaderless_mark(response))
            }
        }
    }
}

/// Returns the datacenter that a response claims to come from.
fn answering_datacenter(response: &Response<RemoteBody>) -> Option<DatacenterName> {
    let name = response.headers().get(request::FROM_HEADER)?.to_str().ok()?;
    DatacenterName::new(name).ok()
}
