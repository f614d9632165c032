//! The one exit to other datacenters. Only this module holds their connections, and it sends only what it has cleared.
//! It does not choose routes.
//!
//! | Destination | Receives | Relays |
//! |---|---|---|
//! | Trusted | Any request, with its token only if it needs that there and the token is not local | Yes |
//! | Not added or restricted | Reads without a token, with listed headers | No |
//!
//! A [`WithheldToken`] replaces a token that may not leave. Every response passes [`sanitize_response`].

mod consul;
mod link_channel;
mod query_result;
mod tokens;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use tokio::time::Instant;
use tracing::debug;
use tribune_api::routes::{RouteAccess, RouteKind};
use tribune_api::{EntrySettings, OriginAgent};
use tribune_core::acl::TokenSecret;
use tribune_core::federation::DatacenterTrust;
use tribune_core::{CallError, Catalog, DatacenterName, NodeName};
use tribune_net::{
    BalancedRequest, Balancer, DiscoveredEndpoint, EndpointStatus, NodeEndpoint, NodeTransport, RemoteBody,
    RequestKind, WAN_SILENCE_MAX, wait_for_silence,
};
use tribune_rpc::forward::foreign_response::sanitize_response;
use tribune_rpc::forward::request::{
    CLUSTER_HEADER, ForwardedRequest, INFLATES_HEADER, TO_CLUSTER_HEADER, TOKEN_HEADER, VIA_HEADER, ping_request,
};
use tribune_rpc::{ForwardError, NodeCall};

use crate::recheck::wait_while;
use crate::remote_caller::RESTRICTED_HEADER;
use crate::topology::{WanRoute, WanTopology};
use crate::withheld_token::{WITHHELD_HEADER, WithheldToken};
pub use consul::{ConsulExit, forward_to_consul, keeps_permissions_in_consul};
pub use link_channel::{InboundTunnels, LinkTransports};
pub(crate) use link_channel::{LinkChannel, LinkChannels};

/// Replaces the name of the agent at which a request entered.
const ANONYMOUS_NODE: &str = "unknown";
/// The request headers that are passed on to a datacenter that is not trusted. The connection adds the request
/// ID, which grants nothing and lets the operators of both sites find the same request.
static UNTRUSTED_HEADERS: [HeaderName; 7] = [
    header::ACCEPT,
    header::CACHE_CONTROL,
    VIA_HEADER,
    TO_CLUSTER_HEADER,
    RESTRICTED_HEADER,
    WITHHELD_HEADER,
    INFLATES_HEADER,
];

/// Applies the trust in each datacenter to what is sent there and to what comes back.
pub(crate) struct WanExit {
    own: DatacenterName,
    catalog: Arc<dyn Catalog>,
    topology: Arc<dyn WanTopology>,
    balancer: Balancer,
    nodes: Arc<dyn NodeTransport>,
}

/// A request that contains only what its destination may see. Only [`WanExit::clear`] creates one.
pub(crate) struct ClearedRequest {
    balanced: BalancedRequest,
    destination: DatacenterName,
    was_trusted: bool,
    /// Whether it saves or restores a snapshot.
    is_snapshot: bool,
}

impl ClearedRequest {
    pub(crate) fn kind(&self) -> RequestKind {
        self.balanced.kind
    }

    pub(crate) fn started(&self) -> Instant {
        self.balanced.started
    }

    /// Maps an error of [`WanExit::send`] for this request.
    pub(crate) fn failure(&self, error: CallError) -> ForwardError {
        ForwardError::from_balancer(error, &self.balanced)
    }
}

impl WanExit {
    pub(crate) fn new(
        own: DatacenterName,
        catalog: Arc<dyn Catalog>,
        nodes: Arc<dyn NodeTransport>,
        topology: Arc<dyn WanTopology>,
        seed: u64,
    ) -> Self {
        let balancer = Balancer::for_wan(nodes.clone(), ping_request(&own), seed);
        Self { own, catalog, topology, balancer, nodes }
    }

    /// Returns whether a datacenter may see tokens. A relay must be trusted, because it can also forge responses.
    pub(crate) fn trusts(&self, datacenter: &DatacenterName) -> bool {
        *datacenter == self.own || self.topology.trust(datacenter) == DatacenterTrust::Trusted
    }

    /// Returns the error for a request that only a trusted datacenter may receive.
    pub(crate) fn refusal(&self, to: &DatacenterName) -> ForwardError {
        // An unknown datacenter is not trusted either, nor is any while this server has no state. Report that instead.
        if let Err(failure) = self.topology.route(to).and_then(|_| tokens::acl_state(&*self.catalog)) {
            return failure;
        }
        let (reason, command) = match self.topology.trust(to) {
            DatacenterTrust::Restricted => ("restricted", "federation unrestrict"),
            DatacenterTrust::NotAdded | DatacenterTrust::Trusted => ("not added to the federation", "federation add"),
        };
        debug!(dc = %to, reason, "refusing a request that only a trusted datacenter may receive");
        ForwardError::Denied(format!(
            "Permission denied: datacenter {to} is {reason}, and receives no tokens, writes or ACL requests; \
             send this request to one of its own agents, or trust it with `tribune {command} {to}` in the primary"
        ))
    }

    /// Removes from a request what `to` may not see, or refuses it. Names the sending and the receiving cluster, so
    /// that no other cluster of the same name processes it.
    pub(crate) async fn clear(
        &self,
        to: &DatacenterName,
        route: &WanRoute,
        mut request: ForwardedRequest,
    ) -> Result<ClearedRequest, ForwardError> {
        // The token has a header of its own by now. Other credentials were meant for this datacenter.
        request.headers.remove(header::COOKIE);
        request.headers.remove(header::AUTHORIZATION);
        let is_open = request.target.route().access(&request.method) == RouteAccess::Open;
        if is_open || matches!(request.target.node_call(), Some(NodeCall::Feed | NodeCall::KvCopy)) {
            request.headers.remove(TOKEN_HEADER);
        }

        let was_trusted = self.trusts(to);
        if !was_trusted {
            self.check_untrusted(to, &request)?;
        }
        self.withhold_token(to, was_trusted, &mut request).await?;
        if !was_trusted {
            make_anonymous(&mut request);
        }

        for (name, cluster) in [(CLUSTER_HEADER, &self.topology.identity()), (TO_CLUSTER_HEADER, &route.cluster)] {
            if let Some(cluster) = cluster
                && let Ok(value) = HeaderValue::from_str(&cluster.0)
            {
                request.headers.insert(name, value);
            }
        }
        let is_snapshot = request.target.route().kind == RouteKind::Snapshot;
        let balanced = request.via(&self.own).into_balanced()?;
        Ok(ClearedRequest { balanced, destination: to.clone(), was_trusted, is_snapshot })
    }

    /// Refuses a request that a datacenter that is not trusted may not receive.
    fn check_untrusted(&self, to: &DatacenterName, request: &ForwardedRequest) -> Result<(), ForwardError> {
        let is_allowed = match request.target.node_call() {
            Some(call) => matches!(call, NodeCall::Ping | NodeCall::Lookup | NodeCall::Feed | NodeCall::KvCopy),
            None => request.body.is_empty() && request.target.route().may_reach_untrusted(&request.method),
        };
        let has_token = request.token() != TokenSecret::ANONYMOUS;
        let discloses_rules = match request.headers.get(WITHHELD_HEADER) {
            Some(header) if !self.admits(to) => WithheldToken::from_header(header)?.rules.is_some(),
            _ => false,
        };
        // The origin of a relayed request trusts the destination, and would mistake a narrower response for its own.
        if request.headers.contains_key(VIA_HEADER) && (has_token || discloses_rules || !is_allowed) {
            debug!(dc = %to, has_token, "refusing to relay because this datacenter does not trust the destination");
            return Err(ForwardError::Unreachable);
        }
        if !is_allowed {
            return Err(self.refusal(to));
        }
        Ok(())
    }

    /// Sends a request to the best of these servers, which belong to its destination or to relays.
    pub(crate) async fn send(
        &self,
        via: &[DiscoveredEndpoint],
        request: &ClearedRequest,
        silence: Duration,
    ) -> Result<Response<RemoteBody>, CallError> {
        let may_carry = || via.iter().all(|hop| self.may_carry(&hop.endpoint, request));
        self.check_departure(request, may_carry())?;
        let is_relayed = via.iter().any(|hop| hop.endpoint.datacenter != request.destination);
        let candidates = if request.is_snapshot { Cow::Owned(avoid_links(via)) } else { Cow::Borrowed(via) };
        let response = tokio::select! {
            biased;
            sent = self.balancer.send(&candidates, &request.balanced, silence) => sent?,
            () = wait_while(may_carry, || self.topology.next_trust_change()), if is_relayed => {
                return Err(distrusted_relay());
            }
        };
        self.accept(request, response, may_carry()).await
    }

    /// Sends a request to one server, without pings or retries.
    pub(crate) async fn send_to(
        &self,
        via: &NodeEndpoint,
        request: &ClearedRequest,
    ) -> Result<Response<RemoteBody>, CallError> {
        self.check_departure(request, self.may_carry(via, request))?;
        let response = self.nodes.send(via, request.balanced.request.clone(), request.balanced.deadline()).await?;
        self.accept(request, response, self.may_carry(via, request)).await
    }

    /// Returns whether a server may see a request: it belongs to the destination or to a trusted relay.
    fn may_carry(&self, hop: &NodeEndpoint, request: &ClearedRequest) -> bool {
        hop.datacenter == request.destination || self.trusts(&hop.datacenter)
    }

    /// Checks the trust again for each attempt, because it may have fallen since the request was cleared.
    fn check_departure(&self, request: &ClearedRequest, may_carry: bool) -> Result<(), CallError> {
        if !may_carry || (request.was_trusted && !self.trusts(&request.destination)) {
            return Err(CallError::NotSent("a datacenter on the route is not trusted".to_owned()));
        }
        Ok(())
    }

    /// Judges a response by the current trust, which may have fallen during a blocking query.
    async fn accept(
        &self,
        request: &ClearedRequest,
        response: Response<RemoteBody>,
        may_carry: bool,
    ) -> Result<Response<RemoteBody>, CallError> {
        if !may_carry {
            return Err(distrusted_relay());
        }
        let uri = request.balanced.request.uri();
        let trust = self.topology.trust(&request.destination);
        let response = sanitize_response(response, uri, trust);
        if trust != DatacenterTrust::Trusted && uri.path() == NodeCall::Lookup.path() && response.status().is_success()
        {
            return Box::pin(query_result::attribute_to(&request.destination, response)).await;
        }
        Ok(response)
    }

    /// Returns the recent health of a datacenter's gateways, best first.
    pub(crate) fn statuses(&self, datacenter: &DatacenterName) -> Vec<EndpointStatus> {
        self.balancer.statuses(&self.topology.gateways(datacenter))
    }

    /// Returns the time without a byte after which these servers count as unreachable.
    pub(crate) fn silence_limit(&self, gateways: &[DiscoveredEndpoint]) -> Duration {
        WAN_SILENCE_MAX + self.balancer.latency_allowance(gateways)
    }

    /// Returns once a server has been silent for too long after `due`.
    pub(crate) async fn wait_for_silence(&self, server: &NodeEndpoint, due: Instant) {
        let silence = self.silence_limit(&self.topology.gateways(&server.datacenter));
        wait_for_silence(&*self.nodes, server, due, silence).await;
    }

    /// Returns when a byte last arrived directly from a datacenter.
    pub(crate) fn last_received(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.topology.gateways(datacenter).iter().filter_map(|to| self.nodes.last_received(&to.endpoint)).max()
    }

    /// Returns when a datacenter last responded, by any route.
    pub(crate) fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.balancer.last_contact(datacenter)
    }

    pub(crate) fn note_contact(&self, datacenter: &DatacenterName) {
        self.balancer.note_contact(datacenter);
    }
}

/// Returns the first value of each of the named headers.
pub(crate) fn copy_headers(headers: &HeaderMap, names: &[HeaderName]) -> HeaderMap {
    let mut copied = HeaderMap::new();
    for name in names {
        if let Some(value) = headers.get(name) {
            copied.insert(name.clone(), value.clone());
        }
    }
    copied
}

/// Ranks the servers of links last, for a transfer that would delay their heartbeats and feeds for a long time. A ping
/// costs it little, and a restore with an unknown outcome much.
fn avoid_links(servers: &[DiscoveredEndpoint]) -> Vec<DiscoveredEndpoint> {
    let mut servers = servers.to_vec();
    for server in &mut servers {
        server.is_last_resort |= server.has_heartbeat;
        server.has_heartbeat = false;
    }
    servers
}

fn distrusted_relay() -> CallError {
    CallError::Unknown("the relay is no longer trusted".to_owned())
}

/// Reduces a request to what a datacenter that is not trusted may see.
fn make_anonymous(request: &mut ForwardedRequest) {
    // Any other header could hold a credential, such as that of a proxy.
    request.headers = copy_headers(&request.headers, &UNTRUSTED_HEADERS);
    // A client agent has replaced `near=_agent` with its name.
    if let Some(origin) = &request.origin
        && request.query.get_non_empty("near") == Some(origin.node.as_str())
    {
        request.query.remove("near");
    }
    request.origin = request.origin.as_deref().and_then(anonymous_origin).map(Arc::new);
}

/// Returns as much of an origin as the response to a read in another datacenter depends on.
fn anonymous_origin(origin: &OriginAgent) -> Option<OriginAgent> {
    let EntrySettings { discovery_max_stale, use_cache, translates_addresses, is_pretty, .. } = origin.settings;
    let settings =
        EntrySettings { discovery_max_stale, use_cache, translates_addresses, is_pretty, ..EntrySettings::default() };
    let node = NodeName::new(ANONYMOUS_NODE).ok()?;
    Some(OriginAgent { node, datacenter: origin.datacenter.clone(), settings, writer: None })
}
