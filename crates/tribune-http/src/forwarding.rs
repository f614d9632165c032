//! Request forwarding to the leader or to the datacenter named in the request body.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::rejection::BytesRejection;
use axum::extract::{FromRequest, Request};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response};
use serde::de::DeserializeOwned;
use tribune_api::error::{NO_CLUSTER_LEADER, NO_PATH_TO_DATACENTER};
use tribune_api::{ApiError, OriginAgent, QueryParameters, headers};
use tribune_core::acl::TokenSecret;
use tribune_core::{Authority, DatacenterName};

use crate::error::Error;
use crate::extract::{Authorized, Query};
use crate::http_service::HttpService;
use crate::server_context::ServerContext;

/// Marks a request that was forwarded to the leader. Prevents a loop between two servers that each consider the other
/// the leader.
const FOR_LEADER: &str = "x-tribune-for-leader";

/// Marks a request that was forwarded to the primary datacenter. Prevents a loop between two datacenters that each
/// consider the other the primary. It is a query parameter because gateways strip internal headers.
const FOR_PRIMARY: &str = "for-primary";

/// Makes a server respond from its own data without querying other servers.
const LOCAL_ONLY: &str = "local-only";

/// Lists the datacenters that a request has passed through.
const VIA: &str = "x-tribune-via";

/// The request headers that are forwarded.
const FORWARDED_HEADERS: [&str; 6] =
    ["x-consul-token", "authorization", "content-type", headers::FORWARDED_FOR, FOR_LEADER, VIA];

/// Prefix of errors from forwarded calls.
const CALL_FAILED: &str = "rpc error making call: ";

/// Response headers that describe one connection or the responding server, and are not forwarded.
const OMITTED_HEADERS: [&str; 8] = [
    "connection",
    "content-length",
    "date",
    "keep-alive",
    "transfer-encoding",
    "vary",
    "x-tribune-leaderless",
    "x-tribune-no-leader-hint",
];

/// An API request that is forwarded to another server.
#[derive(Debug, Clone)]
pub struct ForwardedCall {
    /// The HTTP method.
    pub method: Method,
    /// The path, starting at `/v1/`, and the query string.
    pub path_and_query: String,
    /// The request headers.
    pub headers: HeaderMap,
    /// The complete body.
    pub body: Bytes,
    /// The agent at which the request entered.
    pub origin: Arc<OriginAgent>,
    /// The query of the request as it arrived.
    pub(crate) received_query: QueryParameters,
}

impl<S: Send + Sync> FromRequest<S> for ForwardedCall {
    type Rejection = BytesRejection;

    /// Extracts the request without its query string. Headers are copied because the originals keep the whole request
    /// buffer in memory.
    async fn from_request(request: Request, state: &S) -> Result<Self, BytesRejection> {
        let headers = FORWARDED_HEADERS.iter().filter_map(|&name| {
            let value = HeaderValue::from_bytes(request.headers().get(name)?.as_bytes()).ok()?;
            Some((HeaderName::from_static(name), value))
        });
        let (method, headers) = (request.method().clone(), headers.collect());
        let path_and_query = request.uri().path().to_owned();
        let origin = Arc::clone(HttpService::of(request.extensions()).origin_of(request.extensions()));
        // Handlers that need the query reject an invalid one themselves.
        let received_query = QueryParameters::parse(request.uri().query().unwrap_or_default()).unwrap_or_default();
        let body = Bytes::from_request(request, state).await?;
        Ok(Self { method, path_and_query, headers, body, origin, received_query })
    }
}

impl ForwardedCall {
    fn add_flag(&mut self, name: &str) {
        self.path_and_query.push(if self.path_and_query.contains('?') { '&' } else { '?' });
        self.path_and_query.push_str(name);
    }

    /// Puts the caller's token in a header. It may have arrived as a query parameter, and those are not forwarded.
    pub(crate) fn show_token(&mut self, authority: &Authority) {
        if let Some(token) = authority.secret().map(TokenSecret::expose_secret)
            && let Ok(mut token) = HeaderValue::from_str(token)
        {
            token.set_sensitive(true);
            self.headers.insert(headers::TOKEN, token);
        }
    }
}

impl Authorized<ServerContext> {
    /// Forwards a write of ACL data that all datacenters share to the primary datacenter, unless that is this one. The
    /// response from there ends the request as [`Error::Answered`].
    pub(crate) async fn forward_unless_primary(&self, mut call: ForwardedCall) -> Result<(), Error> {
        let (own, primary) = (&self.dc.config.name, &self.dc.config.primary_datacenter);
        if own != primary && call.received_query.has_flag(FOR_PRIMARY) {
            let from =
                String::from_utf8_lossy(call.headers.get(VIA).map_or(b"another datacenter", HeaderValue::as_bytes));
            let text = format!(
                "{CALL_FAILED}{from} forwarded this request to {own}, whose primary datacenter is {primary}: \
                 primary_datacenter must be the same everywhere"
            );
            return Err(ApiError::server_error(text).into());
        }
        call.show_token(&self.authority);
        call.add_flag(FOR_PRIMARY);
        self.forward_unless_local(primary.as_str(), call).await
    }

    /// Sends the request to every other server in this datacenter, each of which responds from its own data. Returns
    /// each server's name with its decoded response or an error.
    pub(crate) async fn query_other_servers<T: DeserializeOwned>(
        &self,
        query: &Query,
        mut call: ForwardedCall,
    ) -> Vec<(String, Result<T, String>)> {
        if query.has_flag(LOCAL_ONLY) {
            return Vec::new();
        }
        call.path_and_query = format!("{}?{LOCAL_ONLY}&{}", call.path_and_query, **query);
        call.show_token(&self.authority);
        let read = |answer: Response<Bytes>| {
            // Older servers may have no such route.
            serde_json::from_slice(answer.body()).map_err(|_| format!("server responded with {}", answer.status()))
        };
        let answers = self.server.query_other_servers(call).await.into_iter();
        answers.map(|(server, answer)| (server, answer.map_err(|error| error.to_string()).and_then(read))).collect()
    }
}

impl ServerContext {
    /// Forwards a write to the named datacenter, unless that is this one or the name is empty. The remote response ends
    /// the request as [`Error::Answered`].
    pub(crate) async fn forward_unless_local(&self, named: &str, mut call: ForwardedCall) -> Result<(), Error> {
        if named.is_empty() || named.eq_ignore_ascii_case(self.dc.name()) {
            return Ok(());
        }
        let datacenter =
            DatacenterName::new(named.to_lowercase()).map_err(|_| ApiError::server_error(NO_PATH_TO_DATACENTER))?;
        if call.received_query.is_pretty() {
            call.add_flag("pretty");
        }
        let answer = self.server.forward_to_datacenter(&datacenter, call).await?;
        Err(Error::Answered(Box::new(name_forwarded_error(answer))))
    }

    /// Forwards a call to the leader, unless this server is the leader. The leader's response ends the request as
    /// [`Error::Answered`].
    pub(crate) async fn forward_unless_leader(&self, query: &Query, mut call: ForwardedCall) -> Result<(), Error> {
        if self.server.is_leader() {
            return Ok(());
        }
        if call.headers.insert(FOR_LEADER, HeaderValue::from_static("1")).is_some() {
            return Err(ApiError::server_error(NO_CLUSTER_LEADER).into());
        }
        let query = query.to_string();
        if !query.is_empty() {
            call.path_and_query = format!("{}?{query}", call.path_and_query);
        }
        Err(Error::Answered(Box::new(self.server.forward_to_leader(call).await?)))
    }
}

/// Prefixes an error to show that it comes from another datacenter.
fn name_forwarded_error(answer: Response<Bytes>) -> Response<Bytes> {
    let is_error = answer.status().is_client_error() || answer.status().is_server_error();
    if !is_error || answer.body().starts_with(CALL_FAILED.as_bytes()) {
        return answer;
    }
    answer.map(|body| [CALL_FAILED.as_bytes(), &body].concat().into())
}

/// Converts another server's response into the response for the client.
pub(crate) fn forwarded_response(mut answer: Response<Bytes>) -> Response<Body> {
    for name in OMITTED_HEADERS {
        answer.headers_mut().remove(name);
    }
    answer.map(Body::from)
}
