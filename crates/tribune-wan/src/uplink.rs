//! What a client agent asks the servers of its datacenter.

use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response, Uri};
use http_body::Body;
use tokio::time::Instant;
use tribune_core::{DatacenterName, NodeName};
use tribune_net::{EndpointDiscovery, NodeTransport};

use crate::catalog_cache::{CatalogCache, CatalogCacheConfig};
use crate::dc_layer::remote_datacenter;
use crate::forward_error::ForwardError;
use crate::forwarded_request;
use crate::remote_body::RemoteBody;
use crate::remote_catalog::RemoteCatalog;
use crate::repeated_reads::RequestFingerprint;
use crate::response_fetcher::{DatacenterTransport, ForwardingConfig, ResponseFetcher};
use crate::server_transport::ServerTransport;
use crate::uplink_authorizer::{UplinkAuthorizer, UplinkAuthorizerConfig};

/// How long an uncached DNS question waits for servers that pause: just under the five seconds of resolvers.
const SLICE_FETCH_TIMEOUT: Duration = Duration::from_millis(4500);

/// A client agent's access to its servers. Clones are cheap and share everything.
#[derive(Clone)]
pub struct Uplink {
    node: NodeName,
    transport: Arc<ServerTransport>,
    fetcher: Arc<ResponseFetcher>,
    catalogs: CatalogCache,
}

impl Uplink {
    /// The uplink of the agent `node` in datacenter `own`, whose servers discovery names as gateways of `own`. Answers
    /// about the catalog and health are kept for when no server can be reached.
    pub fn new(
        (own, node): (DatacenterName, NodeName),
        transport: Arc<dyn NodeTransport>,
        discovery: Arc<dyn EndpointDiscovery>,
        config: ForwardingConfig,
    ) -> Self {
        let connection = Arc::new(ServerTransport::new(own, transport, discovery, &config));
        let config = ForwardingConfig { keeps_catalog_answers: true, ..config };
        let exchange = Arc::new(ResponseFetcher::new(connection.clone(), config));
        let catalog_config = CatalogCacheConfig { fetch_timeout: SLICE_FETCH_TIMEOUT, ..CatalogCacheConfig::default() };
        let catalogs = CatalogCache::new(connection.clone(), catalog_config);
        Self { node, transport: connection, fetcher: exchange, catalogs }
    }

    /// Whether a request is for another datacenter, and not for this agent whatever datacenter it names.
    pub fn is_for_remote(&self, uri: &Uri) -> bool {
        remote_datacenter(&self.transport.own, uri).is_some()
    }

    /// Answers a request of the API as a server does.
    pub async fn answer<B>(&self, request: Request<B>) -> Response<RemoteBody>
    where
        B: Body<Data = bytes::Bytes>,
        B::Error: std::error::Error + 'static,
    {
        let fingerprint = RequestFingerprint::of(&self.transport.own, &request);
        if let Some(response) = fingerprint.as_ref().and_then(|it| self.fetcher.answer_repeated(it)) {
            return response;
        }
        let named = remote_datacenter(&self.transport.own, request.uri());
        let forwarded = match forwarded_request::from_client_request(request).await {
            Ok(forwarded) => forwarded.resolve_near_agent(Some(self.node.as_str())),
            Err(failure) => return failure.to_response(),
        };
        match named.map(|name| DatacenterName::new(name.to_lowercase())) {
            None => self.fetcher.answer(&self.transport.own, forwarded, fingerprint).await,
            Some(Ok(datacenter)) => self.fetcher.answer(&datacenter, forwarded, fingerprint).await,
            Some(Err(_)) => ForwardError::UnknownDatacenter.to_response(),
        }
    }

    /// The catalog of this datacenter, as its servers have it.
    pub fn catalog(&self) -> RemoteCatalog {
        self.catalogs.catalog(self.transport.own.clone())
    }

    /// The catalogs of this and all other datacenters, for DNS.
    pub fn catalog_cache(&self) -> CatalogCache {
        self.catalogs.clone()
    }

    /// What tells the rights of clients of this agent, by what the servers say.
    pub fn authorizer(&self, config: UplinkAuthorizerConfig) -> UplinkAuthorizer {
        UplinkAuthorizer::new(self.transport.clone(), config)
    }

    /// When anything last came from a server; `None` when nothing ever did.
    pub fn last_contact(&self) -> Option<Instant> {
        self.transport.last_contact(&self.transport.own)
    }
}
