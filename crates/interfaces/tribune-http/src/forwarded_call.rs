//! An API request in the form in which it is forwarded to another server.

use std::sync::Arc;

use axum::extract::rejection::BytesRejection;
use axum::extract::{FromRequest, Request};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use tribune_api::{OriginAgent, QueryParameters, headers};
use tribune_core::Authority;
use tribune_core::acl::TokenSecret;

use crate::service_context::ServiceContext;

/// Marks a request that was forwarded to the leader. Prevents a loop between two servers that each consider the other
/// the leader.
pub(crate) const FOR_LEADER: &str = "x-tribune-for-leader";

/// Lists the datacenters that a request has passed through.
pub(crate) const VIA: &str = "x-tribune-via";

/// The request headers that are forwarded.
const FORWARDED_HEADERS: [&str; 6] =
    ["x-consul-token", "authorization", "content-type", headers::FORWARDED_FOR, FOR_LEADER, VIA];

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
        let method = request.method().clone();
        let headers = headers.collect();
        let path_and_query = request.uri().path().to_owned();
        let origin = ServiceContext::of(request.extensions()).origin_with_writer(&method, request.extensions());
        // Handlers that need the query reject an invalid one themselves.
        let received_query = QueryParameters::parse(request.uri().query().unwrap_or_default()).unwrap_or_default();
        let body = Bytes::from_request(request, state).await?;
        Ok(Self { method, path_and_query, headers, body, origin, received_query })
    }
}

impl ForwardedCall {
    pub(crate) fn add_flag(&mut self, name: &str) {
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
