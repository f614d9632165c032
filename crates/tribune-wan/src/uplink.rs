//! What a client agent asks the servers of its datacenter, and how it reaches them.

use std::sync::Arc;

use async_trait::async_trait;
use http::{Request, Response, Uri};
use http_body::Body;
use metrics::Counter;
use tokio::time::Instant;
use tribune_core::{CallError, DatacenterName, NodeName};
use tribune_net::{Balancer, CONTACT_TIMEOUT, EndpointDiscovery, NodeTransport};

use crate::catalog_cache::{CatalogCache, CatalogCacheConfig};
use crate::dc_layer::remote_datacenter;
use crate::forward_error::ForwardError;
use crate::forwarded_request::{self, ForwardedRequest};
use crate::remote_body::RemoteBody;
use crate::remote_catalog::RemoteCatalog;
use crate::repeated_reads::RequestFingerprint;
use crate::response_fetcher::{DatacenterTransport, ForwardingConfig, ResponseFetcher, read_age};
use crate::uplink_authorizer::{UplinkAuthorizer, UplinkAuthorizerConfig};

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
        let connection = Arc::new(ServerTransport {
            balancer: Balancer::new(transport, forwarded_request::ping_request(&own), config.seed),
            own,
            discovery,
            requests: metrics::counter!("client.rpc"),
        });
        let config = ForwardingConfig { keeps_catalog_answers: true, ..config };
        let exchange = Arc::new(ResponseFetcher::new(connection.clone(), config));
        let catalogs = CatalogCache::new(connection.clone(), CatalogCacheConfig::default());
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
        let forwarded = match forwarded_request::from_client_request(request).await {
            Ok(forwarded) => forwarded.resolve_near_agent(Some(self.node.as_str())),
            Err(failure) => return failure.to_response(),
        };
        let named = forwarded_request::named_datacenter(&forwarded.query);
        match named.map(|name| DatacenterName::new(name.to_lowercase())) {
            None => self.fetcher.answer(&self.transport.own, forwarded, fingerprint).await,
            Some(Ok(datacenter)) if datacenter == self.transport.own => {
                self.fetcher.answer(&datacenter, forwarded, fingerprint).await
            }
            Some(Ok(datacenter)) => self.fetcher.answer_from_remote(&datacenter, forwarded, fingerprint).await,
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
        UplinkAuthorizer::new(self.transport.clone(), self.transport.own.clone(), config)
    }

    /// When anything last came from a server; `None` when nothing ever did.
    pub fn last_contact(&self) -> Option<Instant> {
        self.transport.balancer.last_contact(&self.transport.own)
    }
}

/// Sends requests to any server of our own datacenter, which forwards those for others.
struct ServerTransport {
    own: DatacenterName,
    balancer: Balancer,
    discovery: Arc<dyn EndpointDiscovery>,
    requests: Counter,
}

#[async_trait]
impl DatacenterTransport for ServerTransport {
    async fn send(
        &self,
        datacenter: &DatacenterName,
        forwarded: ForwardedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        self.requests.increment(1);
        let forwarded = if *datacenter == self.own { forwarded } else { forwarded.with_datacenter(datacenter) };
        let servers = self.discovery.gateways(&self.own);
        let mut contact_timeout = CONTACT_TIMEOUT + self.balancer.latency_allowance(&servers);
        if *datacenter != self.own {
            // The server has a timeout of its own for the other datacenter, and says when that has expired.
            contact_timeout += CONTACT_TIMEOUT;
        }
        let request = forwarded.to_balanced()?;
        match self.balancer.send(&servers, &request, contact_timeout).await {
            Ok(response) => match ForwardError::from_response(&response) {
                Some(failure) => Err(failure),
                None => {
                    // A server of our own may have answered for another datacenter from its cache.
                    let is_live = response.status().is_success() && read_age(response.headers()).is_zero();
                    if *datacenter == self.own || is_live {
                        self.balancer.note_contact(datacenter);
                    }
                    Ok(response)
                }
            },
            Err(error @ CallError::Unknown(_)) => Err(ForwardError::from_call(error, request.kind)),
            Err(CallError::NotSent(_) | CallError::Refused(_)) => Err(ForwardError::NoServers),
        }
    }

    fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.balancer.last_contact(datacenter)
    }
}
