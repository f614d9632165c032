//! A server's RPC port: Raft RPCs, calls from client agents, and the requests that they forward.
//!
//! Only servers may call `/raft/<method>`, and any node the HTTP API. [`NodeCall`] lists the callers of all else.
//! Applications and web pages are never served on this port.

use std::convert::Infallible;
use std::mem::take;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::ORIGIN;
use http::{HeaderName, Method, StatusCode, Version};
use metrics::Counter;
use tower::Service;
use tracing::debug;
use tribune_api::OriginAgent;
use tribune_api::request_token::find_host_tokens;
use tribune_core::NodeName;
use tribune_core::check::{PROBE_HEADER, SecondOpinionRequest};
use tribune_http::is_addressed_by_ip;
use tribune_nacos::{ForwardOutcome, ForwardedChange, NacosServer};
use tribune_net::{ClearText, ClientAddress, PeerIdentity, PeerRole, RequestBody, add_follower_hint};
use tribune_raft::{BODY_BYTES_MAX, RaftMethod};
use tribune_rpc::{NodeCall, NodeCaller, accept_reported_origin, is_api_path};
use tribune_rpc_server::RpcService;
use tribune_takeover::{TakeoverCoordinator, TakeoverRequest};

use super::ServerAgent;
use super::bootstrap::BootstrapVoteRequest;
use crate::callers::CallerLog;
use crate::config::settings::NodeTrust;
use crate::identity::ca::rotation::{is_held_by_expelled, respond_with_ca};
use crate::identity::certificates::issuer::CertificateIssuer;
use crate::identity::hosts::enrollment_service::{EnrollmentPort, EnrollmentService};
use crate::identity::hosts::replicated_hosts::{enrolled_name, owns_token};
use crate::listeners::http_frontend::HttpFrontend;
use crate::listeners::request_drain::{RequestDrain, turn_away};
use crate::rpc_message::{RpcRefusal, encode_message, read_body, read_message};
use crate::runtimes::run_on;

/// Marks the request of a health check.
pub(crate) const PROBE: HeaderName = HeaderName::from_static(PROBE_HEADER);

/// The state of the RPC port's handlers.
pub(crate) struct RpcServer {
    pub(crate) drain: RequestDrain,
    /// Handles forwarded HTTP API requests.
    pub(crate) api: HttpFrontend,
    /// Handles all calls that are neither Raft RPCs nor about this server.
    pub(crate) rpc_service: RpcService,
    /// Without TLS, every peer that reaches the port is trusted as a server. If a certificate is required, callers
    /// without one may only request one.
    pub(crate) trust: NodeTrust,
    /// Issues certificates to client agents. `None` if they must bring their own.
    pub(crate) issuer: Option<CertificateIssuer>,
    /// Redeems the invitations of hosts.
    pub(crate) enrollment: Arc<EnrollmentService>,
    pub(crate) callers: Arc<CallerLog>,
    /// The Nacos server, if its ports are enabled.
    pub(crate) nacos: Option<Arc<NacosServer>>,
    /// Coordinates a migration from Consul.
    pub(crate) takeover: Arc<TakeoverCoordinator>,
    pub(crate) agent: ServerAgent,
    /// Counts everything but consensus calls.
    pub(crate) requests: Counter,
}

/// The error for clients that call this port by mistake.
const NOT_FOR_CLIENTS: &str = "this port is for calls between nodes; the HTTP API is served on ports.http (8500)";

/// What a request on this port asks for.
#[derive(Clone, Copy)]
enum RpcTarget {
    Raft(RaftMethod),
    Call(NodeCall),
    Api,
}

impl RpcServer {
    /// Converts the server into a tower service for a listener.
    pub(crate) fn into_service(
        self,
    ) -> impl Service<Request<RequestBody>, Response = Response, Error = Infallible, Future: Send> + Clone + Send {
        let server = Arc::new(self);
        tower::service_fn(move |request: Request<RequestBody>| {
            let server = Arc::clone(&server);
            let mut request = request.map(Body::new);
            async move { Ok(handle_request(&server, &mut request).await.into_response()) }
        })
    }

    fn is_encrypted(&self, request: &Request) -> bool {
        self.trust != NodeTrust::Plaintext && request.extensions().get::<ClearText>().is_none()
    }

    /// Returns the caller's role. Over TLS, only a certificate can establish the server role.
    fn identify_caller(&self, request: &Request) -> Result<NodeCaller, RpcRefusal> {
        match request.extensions().get::<PeerIdentity>() {
            Some(peer) if peer.datacenter == self.agent.local.datacenter => {
                Ok(if peer.role == PeerRole::Server { NodeCaller::Server } else { NodeCaller::Agent })
            }
            // If certificates are optional, one for another datacenter is treated like none.
            Some(peer) if self.trust.requires_certificate() => {
                debug!(from = %peer.datacenter, "refusing a call because its certificate is for another datacenter");
                let own = &self.agent.local.datacenter;
                let other = &peer.datacenter;
                let text = format!("this is datacenter {own}, but the certificate is for {other}");
                Err((StatusCode::FORBIDDEN, text))
            }
            None if self.trust.requires_certificate() => Ok(NodeCaller::Uncertified),
            _ if self.is_encrypted(request) => Ok(NodeCaller::Agent),
            // Without TLS, nothing tells nodes apart.
            _ => Ok(NodeCaller::Server),
        }
    }

    /// Returns the name of the enrolled client host that has sent a request. Its connection was accepted with a record,
    /// so a missing one has been deleted.
    fn enrolled_sender(&self, request: &Request) -> Result<Option<NodeName>, RpcRefusal> {
        let peer = request.extensions().get::<PeerIdentity>();
        let Some(host) = peer.and_then(PeerIdentity::client_host) else { return Ok(None) };
        let Some(name) = enrolled_name(&self.agent.replica, host) else {
            debug!(%host, "refusing a request because the record of its host was deleted");
            let text = "this host is no longer enrolled: run `tribune join` with a new invitation";
            return Err((StatusCode::FORBIDDEN, text.to_owned()));
        };
        Ok(Some(name))
    }

    /// Rejects the token of a host, or of its operator, unless the connection has that host's certificate. Servers see
    /// these tokens, so they must be worthless to one that is expelled later.
    fn refuse_foreign_host_token(&self, caller: NodeCaller, request: &Request) -> Result<(), RpcRefusal> {
        if caller == NodeCaller::Server || !self.trust.has_ca_key() {
            return Ok(());
        }
        let host = request.extensions().get::<PeerIdentity>().and_then(PeerIdentity::client_host);
        for token in find_host_tokens(request.uri().query(), request.headers()) {
            if !host.is_some_and(|host| owns_token(&self.agent.replica, host, &token)) {
                debug!(?host, "refusing a request because it has the token of another host");
                return Err((StatusCode::FORBIDDEN, "Permission denied: this is the token of another host".to_owned()));
            }
        }
        Ok(())
    }

    /// Rejects requests that cannot come from a node of this datacenter. Health checks, whose targets are user-defined,
    /// identify themselves with a header. Browsers send `Origin`, and without TLS a page could use DNS rebinding,
    /// whereas nodes connect by IP address. Nodes call the API only over HTTP/2.
    fn refuse_outsiders(&self, request: &Request) -> Result<(), RpcRefusal> {
        let is_of_page = request.headers().contains_key(ORIGIN)
            || request.headers().contains_key(PROBE)
            || !self.is_encrypted(request) && !is_addressed_by_ip(request.uri(), request.headers());
        let is_of_client = is_api_path(request.uri().path()) && request.version() != Version::HTTP_2;
        if is_of_page || is_of_client {
            debug!(is_of_page, is_of_client, "refusing a request on the RPC port because it is not from a node");
            return Err((StatusCode::FORBIDDEN, NOT_FOR_CLIENTS.to_owned()));
        }
        Ok(())
    }

    /// Serves a request to the HTTP API.
    async fn serve_api(&self, request: &mut Request) -> Result<Response, RpcRefusal> {
        let sender = self.enrolled_sender(request)?;
        // Only a server is believed about where a request entered. What an agent states counts as its own report.
        if self.identify_caller(request)? != NodeCaller::Server {
            accept_reported_origin(request, &self.agent.local.datacenter);
        }
        // The name of an enrolled host comes from its certificate, whatever it states.
        if let Some(node) = sender
            && let Some(origin) = request.extensions_mut().get_mut::<Arc<OriginAgent>>()
        {
            Arc::make_mut(origin).node = node;
        }
        Ok(self.api.handle(request).await)
    }

    /// Serves a call that its caller may make.
    async fn serve_call(&self, call: NodeCall, request: Request) -> Result<Response, RpcRefusal> {
        let reply = match call {
            NodeCall::Identity => encode_message(&self.agent.local.own_info.id),
            NodeCall::BootstrapVote => {
                let proposal: BootstrapVoteRequest = read_message(call, request).await?;
                encode_message(&self.agent.bootstrap_voter.handle_request(&proposal, &self.agent.replica))
            }
            NodeCall::AgentCa => self.agent_ca(&request),
            NodeCall::CaHistory | NodeCall::CaKey => Box::pin(self.share_builtin_ca(call, request)).await,
            NodeCall::Nacos => Box::pin(self.apply_nacos_change(request)).await,
            NodeCall::SecondOpinion => {
                let request: SecondOpinionRequest = read_message(call, request).await?;
                encode_message(&Box::pin(self.agent.give_second_opinion(&request)).await)
            }
            NodeCall::CopyCallers | NodeCall::ReadCallers => Box::pin(self.share_callers(call, request)).await,
            NodeCall::TokenUses => {
                encode_message(&self.agent.token_usage.page_after(read_message(call, request).await?))
            }
            NodeCall::Certificate | NodeCall::HttpsCertificate | NodeCall::AgentAccess => {
                self.issuer()?.respond(call, request).await
            }
            NodeCall::Authorities | NodeCall::CheckPorts | NodeCall::Enroll | NodeCall::ConfirmEnrollment => {
                Box::pin(self.enroll(call, request)).await
            }
            NodeCall::Keyring | NodeCall::GossipKeys => Box::pin(self.serve_keys(call, request)).await,
            NodeCall::Retire => Box::pin(self.agent.local.retire_caller(request)).await,
            NodeCall::Takeover | NodeCall::TakeoverCommand => Box::pin(self.handle_takeover(call, request)).await,
            NodeCall::Prefetch | NodeCall::SliceCopy => {
                let body = read_body(request, call.spec().request_bytes_max).await?;
                return Ok(self.rpc_service.handle_sibling(call, &body).await.into_response());
            }
            NodeCall::Lookup
            | NodeCall::InstanceCopies
            | NodeCall::ReportClients
            | NodeCall::Propose
            | NodeCall::Provisional
            | NodeCall::Authorize
            | NodeCall::Ping
            | NodeCall::Slice
            | NodeCall::Link
            | NodeCall::Feed
            | NodeCall::KvCopy
            | NodeCall::RootReport
            | NodeCall::TokenUsage
            | NodeCall::AclCopy
            | NodeCall::TakeoverSite
            | NodeCall::AclVersion => return Ok(self.rpc_service.handle_call(request).await.into_response()),
        };
        Ok(reply?.into_response())
    }

    async fn serve_raft(&self, method: RaftMethod, request: Request) -> Result<Bytes, RpcRefusal> {
        let body = read_body(request, BODY_BYTES_MAX).await?;
        // A stopping server waits for a write that a follower has forwarded, so that its outcome is known.
        let _write = match method {
            RaftMethod::Propose => Some(self.drain.start_write()),
            _ => None,
        };
        let response = self.agent.replica.serve(method, body).await;
        response.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
    }

    /// Returns a private key, so it rejects a caller that counts as a server only because TLS is optional.
    fn agent_ca(&self, request: &Request) -> Result<Vec<u8>, RpcRefusal> {
        if request.extensions().get::<PeerIdentity>().is_none() {
            return Err((StatusCode::FORBIDDEN, "this call requires a server certificate".to_owned()));
        }
        encode_message(&self.issuer()?.ca_store.stored())
    }

    /// The response has the gossip key, so it is never sent in clear text.
    async fn enroll(&self, call: NodeCall, request: Request) -> Result<Vec<u8>, RpcRefusal> {
        if !self.is_encrypted(&request) {
            return Err((StatusCode::FORBIDDEN, "this call requires TLS".to_owned()));
        }
        self.enrollment.respond(call, EnrollmentPort::Rpc, request).await
    }

    async fn share_builtin_ca(&self, call: NodeCall, request: Request) -> Result<Vec<u8>, RpcRefusal> {
        let is_encrypted = self.is_encrypted(&request);
        let builtin = match &self.enrollment.builtin_ca {
            Some(builtin) if is_encrypted => builtin,
            _ => return Err((StatusCode::FORBIDDEN, "this call requires TLS and auto_encrypt.builtin_ca".to_owned())),
        };
        respond_with_ca(call, builtin, &self.agent.replica, request).await
    }

    async fn share_callers(&self, call: NodeCall, request: Request) -> Result<Vec<u8>, RpcRefusal> {
        if call == NodeCall::CopyCallers {
            return encode_message(&self.callers.receive_copy(read_message(call, request).await?));
        }
        encode_message(&self.callers.excerpt(&read_message(call, request).await?))
    }

    async fn apply_nacos_change(&self, request: Request) -> Result<Vec<u8>, RpcRefusal> {
        let Some(nacos) = &self.nacos else { return encode_message(&ForwardOutcome::NotHeld) };
        let change: ForwardedChange = read_message(NodeCall::Nacos, request).await?;
        encode_message(&nacos.apply_forwarded(&change).await)
    }

    async fn handle_takeover(&self, call: NodeCall, request: Request) -> Result<Vec<u8>, RpcRefusal> {
        let is_server = self.identify_caller(&request)? == NodeCaller::Server;
        let role = if is_server { PeerRole::Server } else { PeerRole::Client };
        let address = request.extensions().get::<ClientAddress>().map_or([0u8; 4].into(), |peer| peer.0);
        let message: TakeoverRequest = read_message(call, request).await?;
        if message.node_call() != call {
            return Err((StatusCode::BAD_REQUEST, format!("send this request to {}", message.node_call().path())));
        }
        encode_message(&self.takeover.handle(message, role, address).await)
    }

    /// Gossip keys are never sent in clear text.
    async fn serve_keys(&self, call: NodeCall, request: Request) -> Result<Vec<u8>, RpcRefusal> {
        if !self.is_encrypted(&request) {
            return Err((StatusCode::FORBIDDEN, "this call requires TLS; set a certificate on all servers".to_owned()));
        }
        if call == NodeCall::GossipKeys {
            let Some(rotation) = &self.agent.key_rotation else {
                return Err((StatusCode::FORBIDDEN, "this call needs auto_encrypt.builtin_ca and encrypt".to_owned()));
            };
            let is_from_server = self.identify_caller(&request)? == NodeCaller::Server;
            // An expelled server can forge a server's certificate until the old root is retired, and would then get the
            // new key in the name of any host. Hosts ask the leader themselves meanwhile.
            let may_be_forged = self.enrollment.builtin_ca.as_ref().is_some_and(|builtin| {
                let ca = builtin.current();
                ca.version.is_rotating() || is_held_by_expelled(&ca, &self.agent.replica.state())
            });
            return rotation.respond(request, is_from_server && !may_be_forged).await;
        }
        let sealed = read_body(request, NodeCall::Keyring.spec().request_bytes_max).await?;
        self.agent.local.pool.handle_sealed_keyring_request(&sealed).map_err(|reason| (StatusCode::FORBIDDEN, reason))
    }

    fn issuer(&self) -> Result<&CertificateIssuer, RpcRefusal> {
        let text = "this server does not issue certificates: set auto_encrypt.allow_tls on all servers";
        self.issuer.as_ref().ok_or_else(|| (StatusCode::FORBIDDEN, text.to_owned()))
    }
}

/// The request is passed by reference, because each future that owned it would reserve space for it twice.
async fn handle_request(server: &Arc<RpcServer>, request: &mut Request) -> Result<Response, RpcRefusal> {
    server.refuse_outsiders(request)?;
    let caller = server.identify_caller(request)?;
    let target = admit(caller, request.method(), request.uri().path())?;
    server.enrolled_sender(request)?;
    server.refuse_foreign_host_token(caller, request)?;
    // Consensus calls stay on this runtime, because they must be served even under heavy load.
    let call = match target {
        RpcTarget::Raft(method) => {
            return Ok(Box::pin(server.serve_raft(method, take(request))).await?.into_response());
        }
        RpcTarget::Call(call @ (NodeCall::Identity | NodeCall::BootstrapVote | NodeCall::AgentCa)) => {
            return Box::pin(server.serve_call(call, take(request))).await;
        }
        RpcTarget::Call(call) => Some(call),
        RpcTarget::Api => None,
    };
    Ok(serve_on_request_runtime(server, call, request).await)
}

/// Classifies a request, and checks that `caller` may make it.
fn admit(caller: NodeCaller, method: &Method, path: &str) -> Result<RpcTarget, RpcRefusal> {
    let (target, is_allowed) = match (NodeCall::from_path(path), path.strip_prefix("/raft/")) {
        (Some(call), _) => (Some(RpcTarget::Call(call)), call.allows(caller)),
        (None, Some(name)) => (RaftMethod::parse(name).map(RpcTarget::Raft), caller == NodeCaller::Server),
        (None, None) => (is_api_path(path).then_some(RpcTarget::Api), caller != NodeCaller::Uncertified),
    };
    if !is_allowed {
        debug!(?caller, call = ?NodeCall::from_path(path), "refusing a call that the role of its caller may not make");
        let text = match caller {
            NodeCaller::Uncertified => {
                "an agent without a certificate may only request one (auto_encrypt.tls)".to_owned()
            }
            NodeCaller::Agent => "the certificate is not a server certificate of this datacenter".to_owned(),
            _ => format!("{path} is served only on the WAN port"),
        };
        return Err((StatusCode::FORBIDDEN, text));
    }
    if !matches!(target, Some(RpcTarget::Api)) && *method != Method::POST {
        return Err((StatusCode::METHOD_NOT_ALLOWED, "calls between nodes must use POST".to_owned()));
    }
    target.ok_or_else(|| (StatusCode::NOT_FOUND, format!("this version does not support {path}")))
}

/// Serves a request away from the consensus runtime, so that no amount of work can delay a heartbeat.
async fn serve_on_request_runtime(server: &Arc<RpcServer>, call: Option<NodeCall>, request: &mut Request) -> Response {
    server.requests.increment(1);
    // To an agent, any other response would prove that it has a server, and keep it from answering from its cache.
    if server.agent.replica.is_dismissed() {
        debug!(?call, "turning a request away because this server is no longer enrolled");
        return turn_away("this server is no longer enrolled");
    }
    let write = server.drain.track(request);
    let serving = serve_boxed(Arc::clone(server), call, take(request));
    let response = pin!(async {
        match run_on(&server.agent.request_runtime, serving).await {
            Ok(mut response) => {
                server.rpc_service.add_leader_hint(&mut response);
                if !server.agent.replica.is_leader_now() {
                    add_follower_hint(&mut response);
                }
                response
            }
            Err(refusal) => refusal.into_response(),
        }
    });
    server.drain.serve_node(write, response).await
}

/// Serves a call, or else the HTTP API. Boxed, because each future around it would reserve its size again for the whole
/// of a blocking query.
fn serve_boxed(
    server: Arc<RpcServer>,
    call: Option<NodeCall>,
    mut request: Request,
) -> BoxFuture<'static, Result<Response, RpcRefusal>> {
    match call {
        Some(call) => Box::pin(async move { server.serve_call(call, request).await }),
        None => Box::pin(async move { server.serve_api(&mut request).await }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_caller_is_admitted_only_to_its_own_calls() {
        let uncertified = "/rpc/certificate /rpc/https-certificate /rpc/agent-access /rpc/authorities /rpc/enroll \
                           /rpc/confirm-enrollment /rpc/check-ports /rpc/ca-history /rpc/ca-key \
                           /rpc/gossip-keys /rpc/retire";
        let agent = "/rpc/identity /rpc/keyring /rpc/takeover /rpc/takeover-command /rpc/lookup \
                     /rpc/instance-copies /rpc/clients /rpc/propose /rpc/provisional /rpc/authorize /rpc/ping \
                     /rpc/slice /v1/kv/a";
        let server = "/rpc/bootstrap-vote /rpc/agent-ca /rpc/nacos /rpc/second-opinion /rpc/prefetch \
                      /rpc/slice-copy /rpc/copy-callers /rpc/read-callers /rpc/token-uses /raft/vote";

        let mut allowed: Vec<&str> = Vec::new();
        for (caller, added) in
            [(NodeCaller::Uncertified, uncertified), (NodeCaller::Agent, agent), (NodeCaller::Server, server)]
        {
            allowed.extend(added.split(' '));
            for path in NodeCall::ALL.into_iter().map(NodeCall::path).chain(["/v1/kv/a", "/raft/vote"]) {
                let refusal = admit(caller, &Method::POST, path).err().map(|(status, _)| status);
                assert_eq!(refusal, (!allowed.contains(&path)).then_some(StatusCode::FORBIDDEN), "{caller:?} {path}");
            }
        }
    }
}
