//! Serves node RPCs on a server: authorizes the caller and dispatches the call.

mod call_kind;
mod client_report;
mod feed;
mod lookup;
mod provisional;
mod slice;
mod slice_pages;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body::Body;
use serde::Serialize;
use tribune_core::ephemeral::CopiesQuery;
use tribune_core::{
    AgentCommand, Authority, AuthorizeError, Authorizer, CallError, Catalog, DatacenterName, SyncTarget, Topic,
};
use tribune_net::{ClientAddress, add_no_leader_hint, add_provisional_hint};
use tribune_rpc::calls::{
    AuthorizeResponse, CallErrorMessage, RESPONSE_BYTES_MAX, SliceRequest, decode_message, encode_message,
};
use tribune_rpc::forward::error::{ForwardError, mark_leaderless, text_response};
use tribune_rpc::forward::request::{self, ForwardedRequest};
use tribune_rpc::forward::response_body::{RemoteBody, full_body};
use tribune_rpc::forward::target::RequestTarget;
use tribune_rpc::{NodeCall, NodeCaller};

pub(crate) use self::call_kind::call_kind;
pub use self::client_report::ServiceClientObserver;
pub(crate) use self::feed::{
    FEED_WAIT_MAX, FeedChanges, FeedCursor, FeedRequest, FeedResponse, PAGE_BYTES_MAX, SLICE_BYTES_MAX,
    WANTED_SLICES_MAX, last_feed_change,
};
use self::lookup::LookupSender;
use crate::acl_replication::AdmissionWriter;
use crate::acl_replication::acl_stamp::AclStampCache;
use crate::forwarder::Forwarder;
use crate::gateway::restriction::RemoteCaller;
use crate::mirror::PrefetchRequest;
use crate::resolver::ServerResolver;

/// Serves calls from other nodes on a server. Clones are cheap.
#[derive(Clone)]
pub struct RpcService {
    pub(crate) own: DatacenterName,
    /// The primary datacenter, until a promotion overrides it.
    pub(crate) configured_primary: DatacenterName,
    /// Records the admission of datacenters that present a replication token.
    pub(crate) admission_writer: Option<Arc<dyn AdmissionWriter>>,
    pub(crate) authorizer: Arc<dyn Authorizer>,
    /// The log's catalog, which decides permissions.
    pub(crate) catalog: Arc<dyn Catalog>,
    /// The catalog that slices and feeds are taken from.
    pub(crate) discovery: Arc<dyn Catalog>,
    pub(crate) provisional: Option<Arc<dyn SyncTarget>>,
    pub(crate) forwarder: Option<Forwarder>,
    pub(crate) resolver: ServerResolver,
    pub(crate) acl_stamps: Arc<AclStampCache>,
    pub(crate) client_observer: ServiceClientObserver,
}

impl RpcService {
    /// Creates the service for a server in datacenter `own`. With a forwarder, it forwards local agents' calls for
    /// other datacenters.
    pub fn new(
        authorizer: Arc<dyn Authorizer>,
        own: DatacenterName,
        catalog: Arc<dyn Catalog>,
        forwarder: Option<Forwarder>,
    ) -> Self {
        let resolver = ServerResolver::new(own.clone(), catalog.clone(), authorizer.clone());
        let configured_primary = own.clone();
        Self {
            own,
            configured_primary,
            admission_writer: None,
            authorizer,
            discovery: catalog.clone(),
            provisional: None,
            catalog,
            forwarder,
            resolver,
            acl_stamps: Arc::default(),
            client_observer: Arc::new(|_, _, _, _| {}),
        }
    }

    /// Sets the configured primary datacenter. This service rejects replication requests while the local datacenter is
    /// not the primary.
    #[must_use]
    pub fn with_primary(self, primary: DatacenterName) -> Self {
        Self { configured_primary: primary, ..self }
    }

    /// Serves discovery from a catalog that can be provisional, and lets agents write to it while it is. Replaces the
    /// resolver.
    #[must_use]
    pub fn with_discovery(self, discovery: Arc<impl Catalog + SyncTarget>) -> Self {
        let resolver = ServerResolver::new(self.own.clone(), discovery.clone(), self.authorizer.clone());
        Self { provisional: Some(discovery.clone()), discovery, resolver, ..self }
    }

    /// Sets the resolver. The default one does not reach other datacenters.
    #[must_use]
    pub fn with_resolver(self, resolver: ServerResolver) -> Self {
        Self { resolver, ..self }
    }

    /// Returns whether ACLs are enabled.
    pub fn has_access_control(&self) -> bool {
        self.authorizer.default_policy().is_some()
    }

    /// Adds hints for another node if this server has no leader, lags behind it, or has a provisional catalog.
    pub fn add_leader_hint<B>(&self, response: &mut Response<B>) {
        if !self.has_leader() {
            add_no_leader_hint(response);
        }
        if self.discovery.cached(&Topic::Catalog, &Authority::Unrestricted).is_some_and(|it| it.is_provisional()) {
            add_provisional_hint(response);
        }
    }

    /// Returns whether discovery keeps up with a leader.
    pub(crate) fn has_leader(&self) -> bool {
        self.discovery.is_current(&Topic::Catalog, &Authority::Unrestricted)
    }

    /// Serves a call that any node of this datacenter may make.
    pub async fn handle_call(
        &self,
        request: Request<impl Body<Data = Bytes, Error: std::error::Error + 'static>>,
    ) -> Response<RemoteBody> {
        let Some(RequestTarget::Call(call)) = RequestTarget::from_path(request.uri().path()) else {
            let text = format!("unknown node-to-node call: {}", request.uri().path());
            return ForwardError::refused(StatusCode::NOT_FOUND, text).to_peer();
        };
        if !call.allows(NodeCaller::Agent) {
            return agent_refusal(call).to_peer();
        }

        let forwarded = match request::collect_request(RequestTarget::Call(call), request).await {
            Ok(forwarded) => forwarded,
            Err(failure) => return failure.to_peer(),
        };
        let elsewhere = forwarded
            .query
            .datacenter()
            .and_then(|name| DatacenterName::new(name.to_lowercase()).ok())
            .filter(|named| *named != self.own);

        let result = match (elsewhere, &self.forwarder) {
            (None, _) => self.handle_locally(call, &forwarded).await,
            (Some(_), None) => Err(ForwardError::UnknownDatacenter),
            (Some(_), Some(_)) if !call.spec().is_relayed => Err(relay_refusal(call)),
            (Some(datacenter), Some(forwarder)) => {
                let kind = call_kind(call, &forwarded.body);
                forwarder.datacenter_transport().send(&datacenter, ForwardedRequest { kind, ..forwarded }).await
            }
        };
        result.unwrap_or_else(|failure| failure.to_peer())
    }

    /// Serves a call from a server of another datacenter.
    pub(crate) async fn handle_datacenter(
        &self,
        call: NodeCall,
        forwarded: &ForwardedRequest,
        caller: &RemoteCaller,
        peer: Option<ClientAddress>,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        match call {
            NodeCall::AclCopy => self.handle_acl_copy(forwarded, &caller.via).await,
            NodeCall::AclVersion => self.handle_acl_version().await,
            NodeCall::Feed => self.handle_feed(&forwarded.body, caller, peer).await,
            NodeCall::Slice => {
                // Sameness groups apply only within their datacenter.
                let request = SliceRequest { with_failover_group: false, ..decode_message(&forwarded.body)? };
                self.handle_locally(call, &ForwardedRequest { body: encode_message(&request)?, ..forwarded.clone() })
                    .await
            }
            NodeCall::Lookup => match self.authorizer.authorize(&forwarded.token()).await {
                Ok(authority) => {
                    let request = decode_message(&forwarded.body)?;
                    Box::pin(self.handle_lookup(request, authority, LookupSender::OtherDatacenter)).await
                }
                Err(error) => refuse_caller(error),
            },
            call => self.handle_locally(call, forwarded).await,
        }
    }

    /// Serves [`NodeCall::Prefetch`] or [`NodeCall::SliceCopy`] for another server of this datacenter.
    pub async fn handle_sibling(&self, call: NodeCall, body: &[u8]) -> Response<RemoteBody> {
        let result = async {
            let mirror = self.resolver.mirror().ok_or(ForwardError::Unreachable)?;
            match call {
                NodeCall::Prefetch => {
                    mirror.prefetch(&decode_message::<PrefetchRequest>(body)?.0);
                    encoded_response(())
                }
                NodeCall::SliceCopy => bounded_response(mirror.serve_copies(decode_message(body)?).await?),
                call => Err(agent_refusal(call)),
            }
        };
        result.await.unwrap_or_else(|failure| failure.to_peer())
    }

    /// Serves a call from local state. The caller is authorized by its token; the node's certificate alone grants
    /// nothing.
    ///
    /// Boxed here, so that it is compiled in this crate.
    pub(crate) fn handle_locally<'a>(
        &'a self,
        call: NodeCall,
        forwarded: &'a ForwardedRequest,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, ForwardError>> {
        Box::pin(async move {
            let body = &forwarded.body;
            if call == NodeCall::Ping {
                let response = text_response(StatusCode::OK, String::new());
                return Ok(if self.has_leader() { response } else { mark_leaderless(response) });
            }
            let authorized = self.authorizer.authorize(&forwarded.token()).await;
            if call == NodeCall::Authorize {
                return result_response(AuthorizeResponse::from_result(authorized));
            }
            let caller = match authorized {
                Ok(caller) => caller,
                Err(error) => return refuse_caller(error),
            };
            match call {
                NodeCall::Ping | NodeCall::Authorize => Err(ForwardError::Unreachable),
                NodeCall::Slice => self.handle_slice(decode_message(body)?, caller).await,
                NodeCall::Propose => {
                    let command: AgentCommand = decode_message(body)?;
                    result_response(self.catalog.propose(command, &caller).await)
                }
                NodeCall::Provisional => self.handle_provisional(decode_message(body)?, caller).await,
                NodeCall::Lookup => self.handle_lookup(decode_message(body)?, caller, LookupSender::OwnAgent).await,
                NodeCall::InstanceCopies => {
                    let query: CopiesQuery = decode_message(body)?;
                    result_response(query.run(&*self.discovery, &caller).await)
                }
                NodeCall::ReportClients => self.handle_client_report(body, &caller),
                NodeCall::Certificate
                | NodeCall::HttpsCertificate
                | NodeCall::AgentAccess
                | NodeCall::Authorities
                | NodeCall::Enroll
                | NodeCall::BootstrapVote
                | NodeCall::AgentCa
                | NodeCall::Nacos
                | NodeCall::Identity
                | NodeCall::Keyring
                | NodeCall::Takeover
                | NodeCall::TakeoverCommand
                | NodeCall::Link
                | NodeCall::Feed
                | NodeCall::Prefetch
                | NodeCall::SliceCopy
                | NodeCall::AclCopy
                | NodeCall::AclVersion => Err(agent_refusal(call)),
            }
        })
    }
}

/// Builds the response for a caller that failed authorization.
pub(crate) fn refuse_caller(error: AuthorizeError) -> Result<Response<RemoteBody>, ForwardError> {
    match error {
        AuthorizeError::Call(error) => result_response(Err::<(), _>(error)),
        AuthorizeError::UnknownToken => Err(ForwardError::UnknownToken(error.to_string())),
    }
}

/// Returns the error for a call that this service does not serve to the nodes of its datacenter.
fn agent_refusal(call: NodeCall) -> ForwardError {
    ForwardError::refused(StatusCode::FORBIDDEN, format!("{} is not available to this caller", call.path()))
}

/// Returns the error for a call that names another datacenter, but may not be passed on.
pub(crate) fn relay_refusal(call: NodeCall) -> ForwardError {
    ForwardError::refused(StatusCode::FORBIDDEN, format!("{} is never relayed to another datacenter", call.path()))
}

/// Encodes a result, marking the response as leaderless if there is no leader.
pub(crate) fn result_response<T: Serialize>(reply: Result<T, CallError>) -> Result<Response<RemoteBody>, ForwardError> {
    let is_leaderless = matches!(reply, Err(CallError::NotSent(_)));
    let response = encoded_response(reply.map_err(CallErrorMessage::from))?;
    Ok(if is_leaderless { mark_leaderless(response) } else { response })
}

pub(crate) fn encoded_response<T: Serialize>(response: T) -> Result<Response<RemoteBody>, ForwardError> {
    bounded_response(encode_message(&response)?)
}

pub(crate) fn bounded_response(bytes: Bytes) -> Result<Response<RemoteBody>, ForwardError> {
    if bytes.len() > RESPONSE_BYTES_MAX {
        let text = format!("the response would be {} bytes, more than the {RESPONSE_BYTES_MAX} allowed", bytes.len());
        return Err(ForwardError::refused(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    Ok(Response::new(full_body(bytes)))
}
