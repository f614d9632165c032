//! The gRPC service: accepts ADS streams, and rejects every other method.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use envoy_types::pb::envoy::service::discovery::v3::DiscoveryResponse;
use http::{Request, Response, Version};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;
use tribune_core::Authorizer;
use tribune_core::acl::TokenSecret;
use tribune_core::endpoints::EndpointRequest;
use tribune_core::lookup::OpenLookup;
use tribune_core::lookup::Resolver;
use tribune_net::{
    ClientAddress, ClientConnection, FairShare, MemoryReservation, RequestBody, ShareFull, StrangerLimiter,
};

use crate::request::AdsRequest;
use crate::stream::{AdsClient, AdsStream};
use crate::watches::EndpointWatches;

const ADS_PATH: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";
const TOKEN_HEADER: &str = "x-consul-token";

/// Maximum size of a request in bytes: the most names of the greatest length, and Envoy's description of itself.
const REQUEST_BYTES_MAX: usize = 1280 << 10;
/// The charge for a stream to its client's memory budget. It covers the buffers for ordinary requests.
const STREAM_BYTES: usize = 32 << 10;

/// What the xDS server needs from the agent that it runs in.
pub trait XdsHost: Send + Sync + 'static {
    /// Returns the lookup for a resource name, or for the list of services.
    fn endpoint_request(&self, name: Option<&str>) -> EndpointRequest;

    /// Returns the authorizer that resolves the tokens of clients.
    fn authorizer(&self) -> &dyn Authorizer;

    /// Returns the limits for clients that have shown no valid token.
    fn strangers(&self) -> &StrangerLimiter;

    /// Returns the zone of the agent's node.
    fn zone(&self) -> Option<String>;

    /// Returns the token for clients without one, or `None` while the agent is still obtaining it.
    fn default_token(&self) -> Option<TokenSecret>;

    /// Returns a receiver that is notified when that token may have changed.
    fn token_changes(&self) -> watch::Receiver<()>;

    /// Records that `client` has subscribed to the resource `name`, until the result is dropped.
    fn open_lookup(&self, name: &str, client: IpAddr) -> OpenLookup;

    /// Records that `client` uses `service` through the prepared query that is the resource `name`.
    fn count_query(&self, name: &str, service: &str, client: IpAddr);
}

/// The xDS server of an agent.
pub struct XdsServer {
    pub(crate) host: Arc<dyn XdsHost>,
    pub(crate) watches: Arc<EndpointWatches>,
    pub(crate) streams: AtomicUsize,
    pub(crate) stop: CancellationToken,
}

/// The load of an xDS server.
#[derive(Debug, Clone, Copy)]
pub struct XdsStats {
    /// Number of open streams.
    pub streams: usize,
    /// Number of distinct pairs of a name and a token that they subscribe to.
    pub watches: usize,
}

/// Charges the buffer for a stream's requests to the client. The buffer grows to the largest request and stays.
pub(crate) struct RequestBufferCharge {
    /// Bytes received since the last complete request.
    pub(crate) pending: usize,
    charged: usize,
    reservations: Vec<MemoryReservation>,
}

impl XdsServer {
    /// Creates a server whose watches count toward `share`, and whose streams end at `stop`.
    pub fn new(host: Arc<dyn XdsHost>, resolver: Arc<dyn Resolver>, share: FairShare, stop: CancellationToken) -> Self {
        Self {
            watches: Arc::new(EndpointWatches::new(host.clone(), resolver, share)),
            host,
            streams: AtomicUsize::new(0),
            stop,
        }
    }

    /// Returns the current load.
    pub fn stats(&self) -> XdsStats {
        XdsStats { streams: self.streams.load(Ordering::Relaxed), watches: self.watches.count() }
    }

    /// Serves one gRPC call.
    pub async fn handle(self: Arc<Self>, request: Request<RequestBody>) -> Response<Body> {
        if request.version() != Version::HTTP_2 || request.uri().path() != ADS_PATH {
            return Status::unimplemented("this port serves only StreamAggregatedResources of xDS v3").into_http();
        }

        let connection = request.body().connection();
        let Some(memory) = connection.try_reserve(STREAM_BYTES) else { return out_of_memory().into_http() };
        let charge = RequestBufferCharge { pending: 0, charged: STREAM_BYTES, reservations: vec![memory] };
        let token = request.headers().get(TOKEN_HEADER).filter(|value| !value.is_empty());
        let client = AdsClient {
            address: request.extensions().get().map_or(Ipv4Addr::LOCALHOST.into(), |ClientAddress(address)| *address),
            token: token.map(|value| TokenSecret::new(String::from_utf8_lossy(value.as_bytes()))),
            connection: connection.clone(),
            buffer: Arc::new(Mutex::new(charge)),
        };
        let buffer = client.buffer.clone();
        let request = request.map(|body| {
            let frames =
                http_body_util::BodyStream::new(body.into_stream().map_err(|error| Status::from_error(error.into())));
            http_body_util::StreamBody::new(futures::StreamExt::map(frames, move |frame| {
                let bytes = frame.as_ref().ok().and_then(|frame| frame.data_ref()).map_or(0, |data| data.len());
                buffer.lock().add(bytes, &connection).and(frame)
            }))
        });

        let open = service_fn(move |request: tonic::Request<Streaming<AdsRequest>>| {
            let stream = AdsStream::new(self.clone(), client.clone(), request.into_inner());
            std::future::ready(Ok(tonic::Response::new(stream.into_responses())))
        });

        let codec = ProstCodec::<DiscoveryResponse, AdsRequest>::default();
        Grpc::new(codec).max_decoding_message_size(REQUEST_BYTES_MAX).streaming(open, request).await
    }
}

impl RequestBufferCharge {
    fn add(&mut self, bytes: usize, connection: &ClientConnection) -> Result<(), Status> {
        self.pending += bytes;
        // Like the buffer, the charge doubles.
        while self.charged < self.pending {
            self.reservations.push(connection.try_reserve(self.charged).ok_or_else(out_of_memory)?);
            self.charged *= 2;
        }
        Ok(())
    }
}

pub(crate) fn out_of_memory() -> Status {
    Status::resource_exhausted("this client holds too much memory on the agent: use fewer streams or names")
}

pub(crate) fn share_full() -> Status {
    Status::resource_exhausted(ShareFull.to_string())
}
