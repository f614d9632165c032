//! A client agent's access to the servers of its datacenter.

pub(crate) mod authorizer;
mod outage_history;
mod partition_side;
mod server_transport;
mod token_aware_transport;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::{Request, Response};
use http_body::Body;
use tokio::time::Instant;
use tracing::debug;
use tribune_api::caller_record::CallerReceipt;
use tribune_core::cache_rule::OUTAGE_MAX;
use tribune_core::ephemeral::{CopiesQuery, InstanceCopy};
use tribune_core::federation::ALL_DATACENTERS;
use tribune_core::{Authority, Authorizer, CallError, DatacenterName, NoAccessControl, NodeName};
use tribune_net::{DiscoveredEndpoint, EndpointDiscovery, NodeTransport};

use crate::calls::{ClientReport, NodeCall, call_server, encode_message, send_call};
use crate::catalog_cache::{CatalogCache, CatalogCacheConfig};
use crate::forward::error::ForwardError;
use crate::forward::fetcher::{DatacenterTransport, ForwardingConfig, ResponseFetcher};
use crate::forward::request::{self, ForwardedRequest, HoldPolicy, RequestKind};
use crate::forward::response_body::RemoteBody;
use crate::forward::target::remote_datacenter;
use crate::remote_catalog::RemoteCatalog;
use crate::uplink::authorizer::{UplinkAuthorizer, UplinkAuthorizerConfig};
use crate::uplink::server_transport::ServerTransport;
use crate::uplink::token_aware_transport::TokenAwareTransport;

/// Time that an uncached DNS query waits for paused servers: just under the five-second timeout of resolvers.
const SLICE_FETCH_TIMEOUT: Duration = Duration::from_millis(4500);

/// A client agent's access to its servers. Clones are cheap and share state.
#[derive(Clone)]
pub struct Uplink {
    node: NodeName,
    transport: Arc<ServerTransport>,
    fetcher: Arc<ResponseFetcher>,
    catalogs: CatalogCache,
    /// `None` without ACLs.
    authorizer: Option<Arc<UplinkAuthorizer>>,
}

impl Uplink {
    /// Creates the uplink of agent `node` in datacenter `own`. Discovery must report its servers as the gateways of
    /// `own`. Catalog and health responses are cached for use when no server is reachable.
    pub fn new(
        own: DatacenterName,
        node: NodeName,
        transport: Arc<dyn NodeTransport>,
        discovery: Arc<dyn EndpointDiscovery>,
        config: ForwardingConfig,
    ) -> Self {
        let servers = Arc::new(ServerTransport::new(own, transport, discovery, &config));
        Self::build(node, servers.clone(), servers, None, config)
    }

    /// Like `new`, for a datacenter with ACLs.
    pub fn with_access_control(
        own: DatacenterName,
        node: NodeName,
        transport: Arc<dyn NodeTransport>,
        discovery: Arc<dyn EndpointDiscovery>,
        config: ForwardingConfig,
        acl: UplinkAuthorizerConfig,
    ) -> Self {
        let servers = Arc::new(ServerTransport::new(own, transport, discovery, &config));
        let authorizer = Arc::new(UplinkAuthorizer::new(servers.clone(), acl));
        let transport = Arc::new(TokenAwareTransport { servers: servers.clone(), authorizer: authorizer.clone() });
        Self::build(
            node,
            servers,
            transport,
            Some(authorizer),
            ForwardingConfig { token_ttl: Some(acl.token_ttl), ..config },
        )
    }

    fn build(
        node: NodeName,
        servers: Arc<ServerTransport>,
        transport: Arc<dyn DatacenterTransport>,
        authorizer: Option<Arc<UplinkAuthorizer>>,
        config: ForwardingConfig,
    ) -> Self {
        let config = ForwardingConfig { caches_catalog_responses: true, stale_max: OUTAGE_MAX, ..config };
        let fetcher = Arc::new(ResponseFetcher::new(transport.clone(), config));
        let catalog_config = CatalogCacheConfig {
            fetch_timeout: SLICE_FETCH_TIMEOUT,
            stale_max: OUTAGE_MAX,
            ..CatalogCacheConfig::default()
        };
        let catalogs = CatalogCache::new(transport, catalog_config);
        Self { node, transport: servers, fetcher, catalogs, authorizer }
    }

    /// Returns whether a request targets another datacenter. Agent-local endpoints never do.
    pub fn is_for_remote<B>(&self, request: &Request<B>) -> bool {
        remote_datacenter(&self.transport.own, request).is_some()
    }

    /// Serves an API request as a server would.
    pub async fn handle<B>(&self, request: Request<B>) -> Response<RemoteBody>
    where
        B: Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: std::error::Error + 'static,
    {
        let named = remote_datacenter(&self.transport.own, &request);
        // Another datacenter does not know this node, and a server's copy of it could not sort by a name.
        let is_known_there = named.as_ref().is_none_or(|name| name.eq_ignore_ascii_case(ALL_DATACENTERS));
        let forwarded = match request::from_client_request(request).await {
            Ok(forwarded) => forwarded.resolve_near_agent(is_known_there.then_some(self.node.as_str())),
            Err(failure) => return failure.to_response(),
        };

        // `_all` stays in this datacenter, whose servers combine the data of all others.
        if let Some(name) = named
            && !name.eq_ignore_ascii_case(ALL_DATACENTERS)
        {
            let Ok(datacenter) = DatacenterName::new(name.to_lowercase()) else {
                debug!("rejecting the request because its datacenter name is invalid");
                return ForwardError::UnknownDatacenter.to_response();
            };
            return self.fetcher.handle(&datacenter, forwarded).await;
        }

        self.fetcher.handle(&self.transport.own, forwarded).await
    }

    /// Sends a report of lookups to a server. Returns `None` if that server does not keep it.
    pub fn report_lookups<'a>(
        &'a self,
        report: &'a ClientReport,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Option<CallerReceipt>, ForwardError>> {
        Box::pin(async move {
            // A write is never hedged, so nothing is counted twice.
            let call =
                ForwardedRequest::node_call(NodeCall::ReportClients, encode_message(report)?, RequestKind::Write);
            let call = ForwardedRequest { hold: HoldPolicy::Never, ..call.on_authority_of(authority) };
            send_call(&*self.transport, &self.transport.own, call).await.map(|(receipt, _)| receipt)
        })
    }

    /// Returns this datacenter's catalog, read through its servers. It also resolves lookups there.
    pub fn catalog(&self) -> RemoteCatalog {
        self.catalogs.catalog(self.transport.own.clone())
    }

    /// Runs a query for the copies of Nacos instances on a server.
    pub fn find_copies<'a>(
        &'a self,
        query: &'a CopiesQuery,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<Vec<InstanceCopy>, CallError>> {
        Box::pin(async move {
            let transport = self.catalogs.transport();
            let (response, _) = call_server(transport, &self.transport.own, query, caller).await?;
            response.map_err(CallError::from)
        })
    }

    /// Returns whether gossip reports a server as alive.
    pub fn has_live_server(&self) -> bool {
        self.transport.discovery.has_live_gateway(&self.transport.own)
    }

    /// Returns the servers that this agent sends requests to.
    pub fn servers(&self) -> Vec<DiscoveredEndpoint> {
        self.transport.discovery.gateways(&self.transport.own)
    }

    /// Returns the cache of catalog slices.
    pub fn catalog_cache(&self) -> CatalogCache {
        self.catalogs.clone()
    }

    /// Returns the authorizer for this agent's clients, which queries the servers.
    pub fn authorizer(&self) -> Arc<dyn Authorizer> {
        match &self.authorizer {
            Some(authorizer) => authorizer.clone(),
            None => Arc::new(NoAccessControl),
        }
    }

    /// Discards the cached permissions of all tokens, after the ACLs have been replaced.
    pub fn forget_tokens(&self) {
        if let Some(authorizer) = &self.authorizer {
            authorizer.forget_tokens();
        }
    }

    /// Returns the time of the last contact with a server, or `None` if there was none.
    pub fn last_contact(&self) -> Option<Instant> {
        self.transport.last_contact(&self.transport.own)
    }
}
