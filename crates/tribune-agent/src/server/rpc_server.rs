//! A server's RPC port: Raft RPCs, calls from client agents, and the requests that they forward.
//!
//! | path | allowed callers | purpose |
//! |---|---|---|
//! | `/raft/<method>` | servers | Raft RPC |
//! | `/rpc/identity` | servers and client agents | returns this server's ID |
//! | `/rpc/bootstrap-vote` | servers | requests this server's vote to bootstrap the datacenter |
//! | `/rpc/agent-ca` | servers, by their certificate | returns the CA for the HTTPS certificates of client agents |
//! | `/rpc/nacos` | servers | changes a Nacos instance if this server holds it |
//! | `/rpc/certificate`, `/rpc/https-certificate` | holders of a gossip key and `node:write` | issues a certificate |
//! | `/rpc/agent-access` | holders of a gossip key | checks whether a token may manage an agent with no certificate |
//! | `/rpc/keyring` | servers and client agents with a gossip key | confirms a keyring change, or returns newer keys |
//! | `/rpc/propose` | servers and client agents | proposes a command |
//! | `/rpc/provisional` | servers and client agents | reads or changes a node in this server's provisional catalog |
//! | `/rpc/slice` | servers and client agents | returns a part of the catalog, optionally blocking |
//! | `/rpc/query` | servers and client agents | executes a prepared query, optionally blocking |
//! | `/rpc/endpoints` | servers and client agents | returns the endpoints of a name for xDS, optionally blocking |
//! | `/rpc/instance-copies` | servers and client agents | returns what operators have set on Nacos instances |
//! | `/rpc/authorize` | servers and client agents | resolves a token's permissions |
//! | `/rpc/clients` | servers and client agents | reports the service lookups that an agent answered from its caches |
//! | `/rpc/takeover` | servers and client agents | follows or starts a migration from Consul |
//! | `/v1/…` | servers and client agents | the HTTP API, for forwarded client requests |
//!
//! Applications and web pages are never served on this port.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::Bytes;
use futures::FutureExt;
use http::header::ORIGIN;
use http::{Method, StatusCode, Version};
use metrics::Counter;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tower::ServiceExt;
use tribune_core::DatacenterName;
use tribune_core::check::PROBE_HEADER;
use tribune_federation::RpcService;
use tribune_gossip::GossipPool;
use tribune_http::is_addressed_by_ip;
use tribune_nacos::{FORWARDED_BYTES_MAX, ForwardOutcome, ForwardedChange, NacosServer};
use tribune_net::{ClearText, PeerIdentity, PeerRole, collect_body};
use tribune_raft::{BODY_BYTES_MAX, RaftMethod, Replica};
use tribune_rpc::is_api_path;
use tribune_takeover::{TAKEOVER_PATH, TAKEOVER_REQUEST_BYTES_MAX, TakeoverCoordinator};

use super::agent_ca_store::AGENT_CA_PATH;
use super::bootstrap::{BOOTSTRAP_VOTE_PATH, BootstrapVoteRequest, BootstrapVoter};
use super::certificate_issuer::CertificateIssuer;
use crate::gossip::keyring_servers::KEYRING_PATH;
use crate::listeners::request_drain::RequestDrain;
use crate::runtimes::run_on;
use crate::tls::certificate_calls::ISSUER_PATHS;
use crate::tls::identity::IDENTITY_PATH;

/// The RPC path on which servers forward changes of Nacos instances.
pub(crate) const NACOS_PATH: &str = "/rpc/nacos";

/// Time within which a request body must end or make progress.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a keyring request, which holds all keys of a member, or its name and one key.
const KEYRING_REQUEST_BYTES_MAX: usize = 4096;

/// The state of the RPC port's handlers.
pub(crate) struct RpcServer {
    pub(crate) datacenter: DatacenterName,
    pub(crate) id: String,
    pub(crate) replica: Replica,
    pub(crate) bootstrap_voter: Arc<BootstrapVoter>,
    pub(crate) drain: RequestDrain,
    /// Handles forwarded HTTP API requests.
    pub(crate) api: Router,
    /// Handles all calls that are neither Raft RPCs nor about this server.
    pub(crate) rpc_service: RpcService,
    /// Whether callers use TLS. Without it, every peer that reaches the port is trusted as a server.
    pub(crate) uses_tls: bool,
    /// Whether callers without a certificate are limited to requesting one.
    pub(crate) requires_certificate: bool,
    /// Issues certificates to client agents. `None` if they must bring their own.
    pub(crate) issuer: Option<CertificateIssuer>,
    /// The Nacos server, if its ports are enabled.
    pub(crate) nacos: Option<Arc<NacosServer>>,
    /// Coordinates a migration from Consul.
    pub(crate) takeover: Arc<TakeoverCoordinator>,
    /// Confirms keyring operations.
    pub(crate) pool: GossipPool,
    /// The runtime that serves everything except consensus calls.
    pub(crate) request_runtime: Handle,
    /// Counts everything but consensus calls.
    pub(crate) requests: Counter,
}

/// The error for clients that call this port by mistake.
const NOT_FOR_CLIENTS: &str = "this port is for calls between nodes; the HTTP API is served on ports.http (8500)";

/// A rejected call's status and error message.
pub(crate) type RpcRefusal = (StatusCode, String);

impl RpcServer {
    pub(crate) fn into_router(self) -> Router {
        let server = Arc::new(self);
        // Only servers may call the routes above the layer. All of these must be served even under heavy load.
        let consensus = Router::new()
            .route("/raft/{method}", post(call_raft))
            .route(BOOTSTRAP_VOTE_PATH, post(vote_to_bootstrap))
            .route(AGENT_CA_PATH, post(get_agent_ca))
            .route(NACOS_PATH, post(apply_nacos_change))
            .route_layer(from_fn_with_state(Arc::clone(&server), refuse_agents))
            .route(IDENTITY_PATH, post(get_identity))
            .method_not_allowed_fallback(refuse_method);
        consensus
            .fallback(handle_on_request_runtime)
            .layer(from_fn_with_state(Arc::clone(&server), refuse_outsiders))
            .with_state(server)
    }

    fn is_encrypted(&self, request: &Request) -> bool {
        self.uses_tls && request.extensions().get::<ClearText>().is_none()
    }

    /// Returns the caller's role. Over TLS, only a certificate can establish the server role.
    fn caller_role(&self, request: &Request) -> Result<PeerRole, RpcRefusal> {
        match request.extensions().get::<PeerIdentity>() {
            Some(peer) if peer.datacenter == self.datacenter => Ok(peer.role),
            // If certificates are optional, one for another datacenter is treated like none.
            Some(peer) if self.requires_certificate => {
                let own = &self.datacenter;
                let other = &peer.datacenter;
                let text = format!("this is datacenter {own}, but the certificate is for {other}");
                Err((StatusCode::FORBIDDEN, text))
            }
            None if self.requires_certificate && !is_certificate_request(request) => {
                let text = "an agent without a certificate may only request one (auto_encrypt.tls)";
                Err((StatusCode::FORBIDDEN, text.to_owned()))
            }
            _ if self.is_encrypted(request) => Ok(PeerRole::Client),
            _ => Ok(PeerRole::Server),
        }
    }

    async fn handle_request(&self, request: Request) -> Result<Response, RpcRefusal> {
        self.requests.increment(1);
        if is_api_path(request.uri().path()) {
            let Ok(response) = self.api.clone().oneshot(request).await;
            return Ok(response);
        }
        if request.method() != Method::POST {
            return Err(refuse_method().await);
        }
        if is_certificate_request(&request) {
            return Ok(self.issuer()?.respond(request).await?.into_response());
        }
        if request.uri().path() == KEYRING_PATH {
            return Ok(self.handle_sealed_keyring_request(request).await?.into_response());
        }
        if request.uri().path() == TAKEOVER_PATH {
            let call = read_message(request, TAKEOVER_REQUEST_BYTES_MAX).await?;
            return Ok(encode_message(&Box::pin(self.takeover.handle(call)).await)?.into_response());
        }
        Ok(self.rpc_service.handle_call(request).await.into_response())
    }

    /// Gossip keys are never sent in clear text.
    async fn handle_sealed_keyring_request(&self, request: Request) -> Result<Vec<u8>, RpcRefusal> {
        if !self.is_encrypted(&request) {
            return Err((StatusCode::FORBIDDEN, "this call requires TLS; set a certificate on all servers".to_owned()));
        }
        let sealed = read_body(request, KEYRING_REQUEST_BYTES_MAX, BODY_TIMEOUT).await?;
        self.pool.handle_sealed_keyring_request(&sealed).map_err(|reason| (StatusCode::FORBIDDEN, reason))
    }

    fn issuer(&self) -> Result<&CertificateIssuer, RpcRefusal> {
        let text = "this server does not issue certificates: set auto_encrypt.allow_tls on all servers";
        self.issuer.as_ref().ok_or_else(|| (StatusCode::FORBIDDEN, text.to_owned()))
    }
}

fn is_certificate_request(request: &Request) -> bool {
    ISSUER_PATHS.contains(&request.uri().path())
}

/// Rejects requests that cannot come from a node of this datacenter. Health checks, whose targets are user-defined,
/// identify themselves with a header. Browsers send `Origin`, and without TLS a page could use DNS rebinding, whereas
/// nodes connect by IP address. Nodes call the API only over HTTP/2.
async fn refuse_outsiders(
    State(server): State<Arc<RpcServer>>,
    request: Request,
    next: Next,
) -> Result<Response, RpcRefusal> {
    let is_of_page = request.headers().contains_key(ORIGIN)
        || request.headers().contains_key(PROBE_HEADER)
        || !server.is_encrypted(&request) && !is_addressed_by_ip(request.uri(), request.headers());
    let is_of_client = is_api_path(request.uri().path()) && request.version() != Version::HTTP_2;
    if is_of_page || is_of_client {
        return Err((StatusCode::FORBIDDEN, NOT_FOR_CLIENTS.to_owned()));
    }
    server.caller_role(&request)?;
    Ok(next.run(request).await)
}

async fn refuse_agents(
    State(server): State<Arc<RpcServer>>,
    request: Request,
    next: Next,
) -> Result<Response, RpcRefusal> {
    if server.caller_role(&request)? != PeerRole::Server {
        return Err((
            StatusCode::FORBIDDEN,
            format!("the certificate is not a server certificate of {}", server.datacenter),
        ));
    }
    Ok(next.run(request).await)
}

async fn refuse_method() -> RpcRefusal {
    (StatusCode::METHOD_NOT_ALLOWED, "calls between nodes must use POST".to_owned())
}

async fn call_raft(
    State(server): State<Arc<RpcServer>>,
    Path(method): Path<String>,
    request: Request,
) -> Result<Bytes, RpcRefusal> {
    let Some(method) = RaftMethod::parse(&method) else {
        return Err((StatusCode::NOT_FOUND, format!("this version does not support /raft/{method}")));
    };
    let body = read_body(request, BODY_BYTES_MAX, BODY_TIMEOUT).await?;
    let _write = matches!(method, RaftMethod::Propose).then(|| server.drain.start_write());
    let response = server.replica.serve(method, body).await;
    response.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

async fn get_identity(State(server): State<Arc<RpcServer>>) -> Result<Vec<u8>, RpcRefusal> {
    encode_message(&server.id)
}

/// Returns a private key, so it rejects a caller that counts as a server only because TLS is optional.
async fn get_agent_ca(State(server): State<Arc<RpcServer>>, request: Request) -> Result<Vec<u8>, RpcRefusal> {
    if request.extensions().get::<PeerIdentity>().is_none() {
        return Err((StatusCode::FORBIDDEN, "this call requires a server certificate".to_owned()));
    }
    encode_message(&server.issuer()?.ca_store.stored())
}

async fn vote_to_bootstrap(State(server): State<Arc<RpcServer>>, request: Request) -> Result<Vec<u8>, RpcRefusal> {
    let proposal: BootstrapVoteRequest = read_message(request, BODY_BYTES_MAX).await?;
    encode_message(&server.bootstrap_voter.handle_request(&proposal, &server.replica))
}

async fn apply_nacos_change(State(server): State<Arc<RpcServer>>, request: Request) -> Result<Vec<u8>, RpcRefusal> {
    let Some(nacos) = server.nacos.clone() else { return encode_message(&ForwardOutcome::NotHeld) };
    let apply = async move {
        let change: ForwardedChange = read_message(request, FORWARDED_BYTES_MAX).await?;
        encode_message(&nacos.apply_forwarded(&change).await)
    };
    run_on(&server.request_runtime, apply).await
}

/// Handles everything except consensus calls.
async fn handle_on_request_runtime(State(server): State<Arc<RpcServer>>, request: Request) -> Response {
    let write = server.drain.track(&request);
    let serving = Arc::clone(&server);
    let reply = async move {
        let mut response = serving.handle_request(request).await?;
        serving.rpc_service.add_leader_hint(&mut response);
        Ok::<_, RpcRefusal>(response)
    };
    // Boxed, because each future around it would reserve its size again for the whole of a blocking query.
    let response = run_on(&server.request_runtime, Box::pin(reply));
    server.drain.serve_node(write, pin!(response.map(IntoResponse::into_response))).await
}

/// Reads a request body, subject to a size limit and a timeout.
pub(crate) async fn read_body(request: Request, bytes_max: usize, time_max: Duration) -> Result<Bytes, RpcRefusal> {
    let collected = collect_body(request.into_body(), bytes_max, time_max).await;
    collected.map_err(|error| (error.status(), error.to_string()))
}

async fn read_message<T: DeserializeOwned>(request: Request, bytes_max: usize) -> Result<T, RpcRefusal> {
    let message = rmp_serde::from_slice(&read_body(request, bytes_max, BODY_TIMEOUT).await?);
    message.map_err(|error| (StatusCode::BAD_REQUEST, format!("failed to decode the request body: {error}")))
}

pub(crate) fn encode_message<T: Serialize>(message: &T) -> Result<Vec<u8>, RpcRefusal> {
    rmp_serde::to_vec_named(message).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}
