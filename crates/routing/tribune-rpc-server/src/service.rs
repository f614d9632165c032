//! Serves node RPCs on a server: authorizes the caller and dispatches the call.

mod call_kind;
mod changed_names;
mod client_report;
mod lookup;
mod provisional;
mod slice;
mod token_usage;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body::Body;
use tracing::debug;
use tribune_core::ephemeral::CopiesQuery;
use tribune_core::{AgentCommand, Authority, Authorizer, Catalog, DatacenterName, SyncTarget, Topic};
use tribune_net::{add_no_leader_hint, add_provisional_hint};
use tribune_rpc::calls::{AuthorizeResponse, decode_message};
use tribune_rpc::forward::error::{ForwardError, mark_leaderless, text_response};
use tribune_rpc::forward::fetcher::DatacenterTransport;
use tribune_rpc::forward::request::{self, ForwardedRequest};
use tribune_rpc::forward::response_body::RemoteBody;
use tribune_rpc::forward::target::RequestTarget;
use tribune_rpc::{NodeCall, NodeCaller};

pub use self::call_kind::call_kind;
pub use self::client_report::{CallerPageReceiver, ServiceClientObserver};
use self::lookup::LookupSender;
pub use self::token_usage::TokenUsageKeeper;
use crate::resolver::ServerResolver;
use crate::response::{
    agent_refusal, bounded_response, encoded_response, failure_response, refuse_caller, relay_refusal, result_response,
};

/// Serves calls from other nodes on a server. Clones are cheap.
#[derive(Clone)]
pub struct RpcService {
    own: DatacenterName,
    authorizer: Arc<dyn Authorizer>,
    /// The log's catalog, which decides permissions.
    catalog: Arc<dyn Catalog>,
    /// The catalog that slices and feeds are taken from.
    discovery: Arc<dyn Catalog>,
    provisional: Option<Arc<dyn SyncTarget>>,
    /// Reaches other datacenters. `None` if this one is not federated.
    wan: Option<Arc<dyn DatacenterTransport>>,
    resolver: ServerResolver,
    client_observer: ServiceClientObserver,
    caller_receiver: CallerPageReceiver,
    token_usage: Option<Arc<dyn TokenUsageKeeper>>,
}

impl RpcService {
    /// Creates the service for a server in datacenter `own`. With `wan`, it forwards local agents' calls for
    /// other datacenters.
    pub fn new(
        authorizer: Arc<dyn Authorizer>,
        own: DatacenterName,
        catalog: Arc<dyn Catalog>,
        wan: Option<Arc<dyn DatacenterTransport>>,
    ) -> Self {
        let resolver = ServerResolver::new(own.clone(), catalog.clone(), authorizer.clone());
        Self {
            own,
            authorizer,
            discovery: catalog.clone(),
            provisional: None,
            catalog,
            wan,
            resolver,
            client_observer: Arc::new(|_, _, _, _| {}),
            caller_receiver: Arc::new(|_, _| None),
            token_usage: None,
        }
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

    /// Returns the authorizer of callers.
    pub fn authorizer(&self) -> &Arc<dyn Authorizer> {
        &self.authorizer
    }

    /// Returns the log's catalog, which decides permissions.
    pub fn catalog(&self) -> &Arc<dyn Catalog> {
        &self.catalog
    }

    /// Returns the catalog that services are read from, which may be provisional.
    pub fn discovery(&self) -> &Arc<dyn Catalog> {
        &self.discovery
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
        if let Some(state) = self.discovery.cached(&Topic::Catalog, &Authority::Unrestricted)
            && state.is_provisional()
        {
            add_provisional_hint(response);
        }
    }

    /// Returns whether discovery keeps up with a leader.
    pub fn has_leader(&self) -> bool {
        self.discovery.is_current(&Topic::Catalog, &Authority::Unrestricted)
    }

    /// Serves a call that any node of this datacenter may make.
    pub async fn handle_call(
        &self,
        request: Request<impl Body<Data = Bytes, Error: std::error::Error + 'static> + Send + 'static>,
    ) -> Response<RemoteBody> {
        let Some(RequestTarget::Call(call)) = RequestTarget::from_path(request.uri().path()) else {
            let text = format!("unknown node-to-node call: {}", request.uri().path());
            return ForwardError::refused(StatusCode::NOT_FOUND, text).to_peer();
        };
        if !call.allows(NodeCaller::Agent) {
            return failure_response(call, &agent_refusal(call));
        }

        let forwarded = match request::collect_request(RequestTarget::Call(call), request).await {
            Ok(forwarded) => forwarded,
            Err(failure) => return failure_response(call, &failure),
        };
        let result = match self.other_datacenter(&forwarded) {
            None => self.handle_locally(call, &forwarded).await,
            Some(datacenter) => match self.transport_for(call) {
                Ok(wan) => {
                    debug!(?call, dc = %datacenter, "passing the call on because it names another datacenter");
                    // The kind is not sent between nodes, but the transport needs it for its timeout and retries.
                    let kind = call_kind(call, &forwarded.body);
                    wan.send(&datacenter, ForwardedRequest { kind, ..forwarded }).await
                }
                Err(refusal) => Err(refusal),
            },
        };
        match result {
            Ok(response) => response,
            Err(failure) => failure_response(call, &failure),
        }
    }

    /// Returns the datacenter that a call names, unless that is this one or the name is invalid.
    fn other_datacenter(&self, forwarded: &ForwardedRequest) -> Option<DatacenterName> {
        let named = DatacenterName::new(forwarded.query.datacenter()?.to_lowercase()).ok()?;
        if named == self.own { None } else { Some(named) }
    }

    /// Returns the transport to other datacenters, if there is one and the call may be passed on.
    fn transport_for(&self, call: NodeCall) -> Result<&dyn DatacenterTransport, ForwardError> {
        let Some(wan) = &self.wan else { return Err(ForwardError::UnknownDatacenter) };
        if !call.spec().is_relayed {
            return Err(relay_refusal(call));
        }
        Ok(&**wan)
    }

    /// Serves a call from a server of another datacenter. The gateway has checked that it may make the call.
    /// `delegated` is the authority of a lookup whose token has stayed in that datacenter.
    pub async fn handle_datacenter(
        &self,
        call: NodeCall,
        forwarded: &ForwardedRequest,
        delegated: Option<Authority>,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        match call {
            NodeCall::Lookup => {
                let authority = match delegated {
                    Some(authority) => authority,
                    None => match self.authorizer.authorize(&forwarded.token()).await {
                        Ok(authority) => authority,
                        Err(error) => return refuse_caller(error),
                    },
                };
                let request = decode_message(&forwarded.body)?;
                Box::pin(self.handle_lookup(request, authority, LookupSender::OtherDatacenter)).await
            }
            NodeCall::TokenUsage => self.handle_token_usage(&forwarded.body).await,
            call => self.handle_locally(call, forwarded).await,
        }
    }

    /// Serves [`NodeCall::Prefetch`] or [`NodeCall::SliceCopy`] for another server of this datacenter.
    pub async fn handle_sibling(&self, call: NodeCall, body: &[u8]) -> Response<RemoteBody> {
        let result = async {
            let mirror = self.resolver.mirror().ok_or(ForwardError::Unreachable)?;
            match call {
                NodeCall::Prefetch => {
                    mirror.handle_prefetch(body)?;
                    encoded_response(())
                }
                NodeCall::SliceCopy => bounded_response(mirror.handle_slice_copy(body).await?),
                call => Err(agent_refusal(call)),
            }
        };
        match result.await {
            Ok(response) => response,
            Err(failure) => failure_response(call, &failure),
        }
    }

    /// Serves a call from local state. The caller is authorized by its token; the node's certificate alone grants
    /// nothing.
    ///
    /// Boxed here, so that it is compiled in this crate.
    fn handle_locally<'a>(
        &'a self,
        call: NodeCall,
        forwarded: &'a ForwardedRequest,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, ForwardError>> {
        Box::pin(async move {
            let body = &forwarded.body;
            // A ping needs no token: balancers send it to choose a server, whoever they then call for.
            if call == NodeCall::Ping {
                let response = text_response(StatusCode::OK, String::new());
                return Ok(if self.has_leader() { response } else { mark_leaderless(response) });
            }
            debug!(?call, "serving a call from another node");
            let authorized = self.authorizer.authorize(&forwarded.token()).await;
            // For this call, an unknown token is an answer and not a reason to refuse.
            if call == NodeCall::Authorize {
                return result_response(AuthorizeResponse::from_result(authorized));
            }
            let caller = match authorized {
                Ok(caller) => caller,
                Err(error) => return refuse_caller(error),
            };
            match call {
                // Answered above.
                NodeCall::Ping | NodeCall::Authorize => Err(ForwardError::Unreachable),
                NodeCall::Slice => self.handle_slice(decode_message(body)?, caller).await,
                NodeCall::Propose => {
                    // A registration arrives here. The catalog checks its permissions and takes it to the leader.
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
                // These are served by the agent's RPC port itself, by the gateway, or by `handle_sibling`.
                NodeCall::Certificate
                | NodeCall::HttpsCertificate
                | NodeCall::AgentAccess
                | NodeCall::Authorities
                | NodeCall::CheckPorts
                | NodeCall::Enroll
                | NodeCall::ConfirmEnrollment
                | NodeCall::BootstrapVote
                | NodeCall::AgentCa
                | NodeCall::CaHistory
                | NodeCall::CaKey
                | NodeCall::RootReport
                | NodeCall::Nacos
                | NodeCall::SecondOpinion
                | NodeCall::Identity
                | NodeCall::Keyring
                | NodeCall::GossipKeys
                | NodeCall::Retire
                | NodeCall::Takeover
                | NodeCall::TakeoverCommand
                | NodeCall::TakeoverSite
                | NodeCall::Link
                | NodeCall::Feed
                | NodeCall::KvCopy
                | NodeCall::CopyCallers
                | NodeCall::ReadCallers
                | NodeCall::TokenUses
                | NodeCall::TokenUsage
                | NodeCall::Prefetch
                | NodeCall::SliceCopy
                | NodeCall::AclCopy
                | NodeCall::AclVersion => Err(agent_refusal(call)),
            }
        })
    }
}
