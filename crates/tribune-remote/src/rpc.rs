//! Node-to-node calls outside the HTTP API: state slices, prepared query results, write proposals, service summaries,
//! token resolution, and pings. Bodies are MessagePack.

mod acl_replication;
mod admission;
mod call_kind;
mod slice;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body::Body;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tribune_api::error::NO_CLUSTER_LEADER;
use tribune_core::acl::{AclId, DefaultPolicy, Rights, Rule, TokenSecret};
use tribune_core::prepared_query::{PreparedQueryDefinition, QueryOrigin};
use tribune_core::state::{InstanceCounts, SnapshotRecord};
use tribune_core::{
    AgentCommand, Authority, AuthorizeError, Authorizer, CallError, Catalog, DatacenterName, FoldedName, Index,
    ServiceName, Timestamp, TokenAuthority, TokenSource, Topic,
};
use tribune_net::{CollectError, add_no_leader_hint, collect_body};

use self::slice::SharedSlices;
use crate::forward::error::{ForwardError, mark_leaderless, text_response};
use crate::forward::fetcher::DatacenterTransport;
use crate::forward::request::{self, ForwardedRequest, RequestKind};
use crate::forward::response_body::{RemoteBody, full_body};
use crate::forward::target::{NodeCall, RequestTarget};
use crate::wan::forwarder::Forwarder;
use crate::wan::query_failover::{PreparedQueryExecutor, QueryFailure};

pub use acl_replication::{AclCopyRequest, AclUpdate};
pub use admission::AdmissionWriter;
pub(crate) use call_kind::call_kind;

/// Maximum response size in bytes. A larger slice is rejected rather than truncated.
const ANSWER_BYTES_MAX: usize = 32 << 20;
/// Timeout for receiving a complete response body.
const COLLECT_MAX: Duration = Duration::from_secs(30);
/// Maximum wait of a blocking call.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The wire form of a [`CallError`], with variant names that all versions understand.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum CallErrorMessage {
    /// The datacenter currently has no leader.
    NoLeader,
    Unknown(String),
    Unavailable(String),
}

impl From<CallError> for CallErrorMessage {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NotSent(_) => Self::NoLeader,
            CallError::Unknown(reason) => Self::Unknown(reason),
            CallError::Refused(reason) => Self::Unavailable(reason),
        }
    }
}

impl From<CallErrorMessage> for CallError {
    fn from(message: CallErrorMessage) -> Self {
        match message {
            CallErrorMessage::NoLeader => leaderless_error(),
            CallErrorMessage::Unknown(reason) => Self::Unknown(reason),
            CallErrorMessage::Unavailable(reason) => Self::Refused(reason),
        }
    }
}

/// Returns the error for a datacenter without a leader, or a server that has no state yet.
pub(crate) fn leaderless_error() -> CallError {
    CallError::NotSent(NO_CLUSTER_LEADER.to_owned())
}

/// A request for the records of a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SliceRequest {
    pub(crate) topic: Topic,
    /// Blocks until the slice is newer than this index. Zero returns immediately.
    pub(crate) index: Index,
    pub(crate) wait_ms: u64,
    /// Whether the response must reflect all previously acknowledged writes.
    pub(crate) fresh: bool,
    /// Requests the service at this address instead of the topic.
    #[serde(default)]
    pub(crate) address: Option<IpAddr>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SliceResponse {
    /// The index for the next blocking call.
    pub(crate) index: Index,
    pub(crate) records: Vec<SnapshotRecord>,
}

/// A request to execute a prepared query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreparedQueryRequest {
    /// The query's ID or name.
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) origin: QueryOrigin,
    /// Blocks until the result differs from this version. `None` returns immediately.
    pub(crate) known: Option<QueryResultVersion>,
    pub(crate) wait_ms: u64,
}

/// Identifies one version of a query's result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueryResultVersion {
    /// The index of the last relevant change in the query's datacenter.
    pub(crate) index: Index,
    /// The failover datacenter, and the index of the service's last change there.
    pub(crate) elsewhere: Option<(DatacenterName, Index)>,
    /// The index of the last change to the nodes or coordinates that determine the order. Earlier versions do not send
    /// it.
    #[serde(default)]
    pub(crate) context: Option<Index>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PreparedQueryResponse {
    pub(crate) mark: QueryResultVersion,
    /// The query with its template rendered, or `None` if it does not exist.
    pub(crate) query: Option<PreparedQueryDefinition>,
    /// The datacenter of the instances.
    pub(crate) datacenter: DatacenterName,
    pub(crate) records: Vec<SnapshotRecord>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SummaryRequest {
    pub(crate) index: Index,
    pub(crate) wait_ms: u64,
    /// Whether the calling datacenter enforces ACLs, and so filters the summary by each reader's permissions here.
    #[serde(default)]
    pub(crate) is_guarded: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SummaryResponse {
    pub(crate) index: Index,
    /// Whether this is a full summary, so that unlisted services do not exist.
    pub(crate) whole: bool,
    pub(crate) changed: Vec<(ServiceName, InstanceCounts)>,
    pub(crate) gone: Vec<FoldedName>,
}

/// A token's resolved permissions.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AuthorizeResponse {
    /// The responding server has ACLs disabled.
    Everything,
    /// There is no such token.
    UnknownToken,
    Token {
        accessor: Option<AclId>,
        default: DefaultPolicy,
        rules: Vec<Rule>,
        expires: Option<Timestamp>,
    },
}

impl AuthorizeResponse {
    fn from_result(authorized: Result<Authority, AuthorizeError>) -> Result<Self, CallError> {
        match authorized {
            Ok(Authority::Token(token)) => Ok(Self::Token {
                accessor: token.accessor.clone(),
                default: token.rights.default_policy(),
                rules: token.rights.rules().collect(),
                expires: token.expires,
            }),
            Ok(_) => Ok(Self::Everything),
            Err(AuthorizeError::UnknownToken) => Ok(Self::UnknownToken),
            Err(AuthorizeError::Call(error)) => Err(error),
        }
    }

    /// Converts the response into the authority for `secret`.
    pub(crate) fn into_authority(self, secret: &TokenSecret) -> Result<Authority, AuthorizeError> {
        match self {
            Self::Everything => Ok(Authority::Anonymous),
            Self::UnknownToken => Err(AuthorizeError::UnknownToken),
            Self::Token { accessor, default, rules, expires } => {
                let rights = Arc::new(Rights::new(default, &rules));
                Ok(Authority::Token(Arc::new(TokenAuthority {
                    accessor,
                    secret: secret.clone(),
                    rights,
                    expires,
                    observer: None,
                    source: TokenSource::Server,
                })))
            }
        }
    }
}

/// Encodes a message.
pub(crate) fn encode_message<T: Serialize>(message: &T) -> Result<Bytes, ForwardError> {
    let packed = rmp_serde::to_vec_named(message);
    packed.map(Bytes::from).map_err(|error| {
        ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, format!("failed to encode response: {error}"))
    })
}

/// Decodes a message from another node.
pub(crate) fn decode_message<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ForwardError> {
    rmp_serde::from_slice(bytes).map_err(|error| {
        ForwardError::refused(StatusCode::BAD_REQUEST, format!("failed to decode message from another node: {error}"))
    })
}

/// Converts a wait duration to its wire form in milliseconds.
pub(crate) fn wait_ms(wait: Duration) -> u64 {
    u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)
}

/// Calls a server of a datacenter with the caller's authority. Returns the decoded response and its length in bytes.
pub(crate) async fn call_server<A: DeserializeOwned>(
    transport: &dyn DatacenterTransport,
    datacenter: &DatacenterName,
    call: NodeCall,
    question: &impl Serialize,
    kind: RequestKind,
    authority: &Authority,
) -> Result<(A, usize), ForwardError> {
    let forwarded = ForwardedRequest::node_call(call, encode_message(question)?, kind).on_authority_of(authority);
    send_call(transport, datacenter, forwarded).await
}

/// Sends a prepared call. Returns the decoded response and its length in bytes.
pub(crate) async fn send_call<A: DeserializeOwned>(
    transport: &dyn DatacenterTransport,
    datacenter: &DatacenterName,
    forwarded: ForwardedRequest,
) -> Result<(A, usize), ForwardError> {
    let kind = forwarded.kind;
    let response = transport.send(datacenter, forwarded).await?;
    let status = response.status();
    let body = collect_body(response.into_body(), ANSWER_BYTES_MAX, COLLECT_MAX).await;
    if !status.is_success() {
        let text = format!("server responded with {status}: {}", String::from_utf8_lossy(&body.unwrap_or_default()));
        return Err(ForwardError::refused(status, text));
    }
    let unusable = |status, reason: String| match kind {
        RequestKind::Write => ForwardError::OutcomeUnknown(reason),
        _ => ForwardError::refused(status, format!("invalid response from another node: {reason}")),
    };
    let body = body.map_err(|error| match error {
        CollectError::TooLong(_) => {
            unusable(StatusCode::PAYLOAD_TOO_LARGE, format!("more than {ANSWER_BYTES_MAX} bytes"))
        }
        CollectError::TimedOut | CollectError::Broken(_) => unusable(StatusCode::BAD_GATEWAY, error.to_string()),
    })?;
    let answer = decode_message(&body).map_err(|error| unusable(StatusCode::BAD_GATEWAY, error.to_string()))?;
    Ok((answer, body.len()))
}

/// Serves calls from other nodes on a server. Clones are cheap.
#[derive(Clone)]
pub struct RpcService {
    own: DatacenterName,
    /// The datacenter that ACLs are replicated from, or `None` in the primary itself.
    primary: Option<DatacenterName>,
    /// Records the admission of datacenters that present a replication token.
    admission_writer: Option<Arc<dyn AdmissionWriter>>,
    authorizer: Arc<dyn Authorizer>,
    catalog: Arc<dyn Catalog>,
    forwarder: Option<Forwarder>,
    query_executor: PreparedQueryExecutor,
    /// The most recent large slices, so that one with many waiters is encoded once.
    shared_slices: Arc<SharedSlices>,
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
        let executor = PreparedQueryExecutor::new(own.clone(), catalog.clone());
        let (primary, shared_slices) = (None, Arc::default());
        Self {
            own,
            primary,
            admission_writer: None,
            authorizer,
            catalog,
            forwarder,
            query_executor: executor,
            shared_slices,
        }
    }

    /// Sets the primary datacenter for ACL replication. Unless that is the local datacenter, this service then rejects
    /// replication requests.
    #[must_use]
    pub fn with_primary(self, primary: DatacenterName) -> Self {
        Self { primary: Some(primary).filter(|primary| *primary != self.own), ..self }
    }

    /// Sets the prepared query executor. The default one does not fail over to other datacenters.
    #[must_use]
    pub fn with_query_executor(self, executor: PreparedQueryExecutor) -> Self {
        Self { query_executor: executor, ..self }
    }

    /// Returns whether ACLs are enabled.
    pub fn has_access_control(&self) -> bool {
        self.authorizer.default_policy().is_some()
    }

    /// Adds a hint to a response for another node if this server has no leader.
    pub fn add_leader_hint<B>(&self, response: &mut Response<B>) {
        if !self.has_leader() {
            add_no_leader_hint(response);
        }
    }

    fn has_leader(&self) -> bool {
        self.catalog.is_current(&Topic::Catalog, &Authority::Unrestricted)
    }

    /// Serves a call from a node of this datacenter.
    pub async fn answer_call(
        &self,
        request: Request<impl Body<Data = Bytes, Error: std::error::Error + 'static>>,
    ) -> Response<RemoteBody> {
        let Some(RequestTarget::Call(call)) = RequestTarget::from_path(request.uri().path()) else {
            let text = format!("unknown node-to-node call: {}", request.uri().path());
            return ForwardError::refused(StatusCode::NOT_FOUND, text).to_peer();
        };
        if call.is_between_datacenters() {
            return agent_refusal().to_peer();
        }
        let forwarded = match request::collect_request(RequestTarget::Call(call), request).await {
            Ok(forwarded) => forwarded,
            Err(failure) => return failure.to_peer(),
        };
        let elsewhere = request::named_datacenter(&forwarded.query)
            .and_then(|name| DatacenterName::new(name.to_lowercase()).ok())
            .filter(|named| *named != self.own);
        let answered = match (elsewhere, &self.forwarder) {
            (None, _) => self.answer_locally(call, &forwarded).await,
            (Some(_), None) => Err(ForwardError::UnknownDatacenter),
            (Some(datacenter), Some(forwarder)) => match call.local_reason() {
                Some(text) => Err(ForwardError::refused(StatusCode::FORBIDDEN, text)),
                None => {
                    let kind = call_kind(call, &forwarded.body);
                    forwarder.datacenter_transport().send(&datacenter, ForwardedRequest { kind, ..forwarded }).await
                }
            },
        };
        answered.unwrap_or_else(|failure| failure.to_peer())
    }

    /// Serves a call from a server of another datacenter. `via` lists the datacenters that the call has passed; the
    /// gateway has verified the last one against its certificate.
    pub(crate) async fn answer_datacenter(
        &self,
        call: NodeCall,
        forwarded: &ForwardedRequest,
        via: &[String],
    ) -> Result<Response<RemoteBody>, ForwardError> {
        match call {
            NodeCall::AclCopy => self.answer_acl_copy(forwarded, via).await,
            NodeCall::Summary => self.answer_summary(forwarded, via).await,
            call => self.answer_locally(call, forwarded).await,
        }
    }

    /// Serves a call from local state. The caller is authorized by its token; the node's certificate alone grants
    /// nothing.
    ///
    /// Boxed here, so that it is compiled in this crate.
    pub(crate) fn answer_locally<'a>(
        &'a self,
        call: NodeCall,
        forwarded: &'a ForwardedRequest,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, ForwardError>> {
        Box::pin(async move {
            let body = &forwarded.body;
            if call == NodeCall::Ping {
                let here = text_response(StatusCode::OK, String::new());
                return Ok(if self.has_leader() { here } else { mark_leaderless(here) });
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
                NodeCall::Slice => self.answer_slice(decode_message(body)?, caller).await,
                NodeCall::Query => {
                    let request: PreparedQueryRequest = decode_message(body)?;
                    let until = Instant::now() + Duration::from_millis(request.wait_ms).min(WAIT_MAX);
                    match self.query_executor.execute_when_changed(&request, until, &*self.authorizer, caller).await {
                        Ok(response) => result_response(Ok(response)),
                        Err(QueryFailure::Caller(error)) => refuse_caller(error),
                        Err(QueryFailure::QueryToken) => Err(ForwardError::unknown_query_token()),
                    }
                }
                NodeCall::Propose => {
                    let command: AgentCommand = decode_message(body)?;
                    result_response(self.catalog.propose(command, &caller).await)
                }
                NodeCall::Summary | NodeCall::AclCopy => Err(agent_refusal()),
            }
        })
    }

    async fn answer_summary(
        &self,
        forwarded: &ForwardedRequest,
        via: &[String],
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let question: SummaryRequest = decode_message(&forwarded.body)?;
        let is_guarded = question.is_guarded;
        let caller = self.authorize_summary(is_guarded, forwarded, via).await?;
        let summary = self.read_summary(question, &caller).await;
        if self.authorize_summary(is_guarded, forwarded, via).await? != caller {
            return Err(ForwardError::refused(StatusCode::FORBIDDEN, "the caller's permissions have changed: retry"));
        }
        match summary {
            Ok(answer) => encoded_response(answer),
            Err(error) => {
                let text = error.reason().to_owned();
                Ok(mark_leaderless(text_response(StatusCode::INTERNAL_SERVER_ERROR, text)))
            }
        }
    }

    async fn read_summary(&self, question: SummaryRequest, caller: &Authority) -> Result<SummaryResponse, CallError> {
        let SummaryRequest { index, wait_ms, .. } = question;
        let (topic, wait) = (Topic::Catalog, Duration::from_millis(wait_ms).min(WAIT_MAX));
        let mut state = self.catalog.cached(&topic, caller).ok_or_else(leaderless_error)?;
        if index > Index(0) {
            state = self.catalog.wait_for_change(&topic, index, wait, caller).await?;
        }
        // A caller that is ahead of this server was following another one, so send a full summary.
        let known = Some(index).filter(|index| *index <= state.index());
        let changes = known.and_then(|index| state.instance_counts_after(index, caller));
        let whole = changes.is_none() || index == Index(0);
        let changes = changes.or_else(|| state.instance_counts_after(Index(0), caller)).unwrap_or_default();
        let index = state.index_of(&Topic::Catalog);
        Ok(SummaryResponse { index, whole, changed: changes.changed, gone: changes.removed })
    }
}

/// Builds the response for a caller that failed authorization.
fn refuse_caller(error: AuthorizeError) -> Result<Response<RemoteBody>, ForwardError> {
    match error {
        AuthorizeError::Call(error) => result_response(Err::<(), _>(error)),
        AuthorizeError::UnknownToken => Err(ForwardError::refused(StatusCode::FORBIDDEN, error.to_string())),
    }
}

/// Returns the error for a local node that makes or forwards a call reserved for servers of other datacenters.
fn agent_refusal() -> ForwardError {
    ForwardError::refused(StatusCode::FORBIDDEN, "this call is available only to servers of other datacenters")
}

/// Encodes a result, marking the response as leaderless if there is no leader.
fn result_response<T: Serialize>(answer: Result<T, CallError>) -> Result<Response<RemoteBody>, ForwardError> {
    let is_leaderless = matches!(answer, Err(CallError::NotSent(_)));
    let response = encoded_response(answer.map_err(CallErrorMessage::from))?;
    Ok(if is_leaderless { mark_leaderless(response) } else { response })
}

fn encoded_response<T: Serialize>(answer: T) -> Result<Response<RemoteBody>, ForwardError> {
    bounded_response(encode_message(&answer)?)
}

fn bounded_response(bytes: Bytes) -> Result<Response<RemoteBody>, ForwardError> {
    if bytes.len() > ANSWER_BYTES_MAX {
        let text = format!("the response would be {} bytes, more than the {ANSWER_BYTES_MAX} allowed", bytes.len());
        return Err(ForwardError::refused(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    Ok(Response::new(full_body(bytes)))
}
