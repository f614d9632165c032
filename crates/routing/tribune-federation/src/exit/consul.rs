//! The exit to datacenters that still run Consul. An operator lists each of them, so they are trusted.

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use http::{HeaderMap, Uri, header};
use tracing::debug;
use tribune_api::request_token::token_or_anonymous;
use tribune_api::{QueryParameters, headers};
use tribune_core::acl::TokenSecret;
use tribune_core::federation::DatacenterTrust;
use tribune_core::{Authority, CallError, Catalog, DatacenterName, ForeignCatalogs, FoundRecords, Topic};
use tribune_net::remote_body;
use tribune_rpc::ForwardError;
use tribune_rpc::forward::foreign_response::sanitize_response;
use tribune_rpc::forward::request::TOKEN_HEADER;

use super::tokens::may_leave;

/// Maximum size of a body without results, in bytes: `[]`, `{}` or `null`, and a line break.
const EMPTY_BYTES_MAX: u64 = 5;

const QUERY_BACKEND_HEADER: &str = "x-consul-query-backend";

const LOCAL_TOKEN_DENIAL: &str =
    "Permission denied: the token is local, and does not count in a datacenter that runs Consul; use a global token";

/// Reads the catalogs of such datacenters for lookups, without showing them a local token.
pub struct ConsulExit {
    catalog: Arc<dyn Catalog>,
    consul: Arc<dyn ForeignCatalogs>,
}

impl ConsulExit {
    /// Wraps `consul`. The ACLs in `catalog` decide which tokens it gets.
    pub fn new(catalog: Arc<dyn Catalog>, consul: Arc<dyn ForeignCatalogs>) -> Self {
        Self { catalog, consul }
    }

    /// Returns the caller as a datacenter outside the federation may know it.
    async fn shown_authority(&self, caller: &Authority) -> Result<Authority, CallError> {
        let Some(secret) = caller.secret() else { return Ok(Authority::Anonymous) };
        let leaves = may_leave(&*self.catalog, secret).await.map_err(|error| CallError::NotSent(error.to_string()))?;
        Ok(if leaves { caller.clone() } else { Authority::Anonymous })
    }
}

impl ForeignCatalogs for ConsulExit {
    fn contains(&self, datacenter: &DatacenterName) -> bool {
        self.consul.contains(datacenter)
    }

    fn read<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        topic: &'a Topic,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>> {
        Box::pin(async move { self.consul.read(datacenter, topic, &self.shown_authority(caller).await?).await })
    }
}

/// Returns whether [`forward_to_consul`] leaves a request with these headers the permissions of its caller.
pub async fn keeps_permissions_in_consul(catalog: &dyn Catalog, headers: &HeaderMap) -> bool {
    let secret = token_or_anonymous(&QueryParameters::default(), headers);
    secret == TokenSecret::ANONYMOUS || may_leave(catalog, &secret).await == Ok(true)
}

/// Passes a request to `send` without cookies or a local token, and sanitizes the response. The token must have been
/// moved from the query to a header.
pub async fn forward_to_consul<F: Future<Output = Response>>(
    catalog: &dyn Catalog,
    mut request: Request,
    send: impl Fn(Request) -> F,
) -> Response {
    let secret = token_or_anonymous(&QueryParameters::default(), request.headers());
    let leaves = match may_leave(catalog, &secret).await {
        Ok(leaves) => leaves,
        Err(failure) => return failure.to_response().into_response(),
    };
    if !leaves {
        request.headers_mut().remove(TOKEN_HEADER);
        request.headers_mut().remove(header::AUTHORIZATION);
    }
    let loses_token = !leaves && secret != TokenSecret::ANONYMOUS;
    if loses_token {
        // An empty result is recognized by its size.
        request.headers_mut().remove(header::ACCEPT_ENCODING);
    }
    request.headers_mut().remove(header::COOKIE);

    let uri = request.uri().clone();
    let (mut head, body) = request.into_parts();
    let mut response = send(Request::from_parts(head.clone(), body)).await;
    // Consul streams blocking and cached health reads, and then does not report that it has hidden anything.
    if loses_token
        && is_empty_with(&response, QUERY_BACKEND_HEADER, "streaming")
        && let Some(plain) = plain_read(&uri)
    {
        debug!("repeating a read to learn whether Consul's ACLs have emptied its result");
        head.uri = plain;
        let repeated = send(Request::from_parts(head, Body::empty())).await;
        // Otherwise the first response stands, because its index belongs to the stream that the client follows.
        if !repeated.status().is_success() || is_empty_with(&repeated, headers::RESULTS_FILTERED, "true") {
            response = repeated;
        }
    }
    if loses_token && is_empty_with(&response, headers::RESULTS_FILTERED, "true") {
        debug!("denying a read because its token is local, and Consul hides all results from the anonymous one");
        return ForwardError::Denied(LOCAL_TOKEN_DENIAL.to_owned()).to_response().into_response();
    }
    sanitize_response(response.map(remote_body), &uri, DatacenterTrust::Trusted).into_response()
}

/// Returns whether a response has no results, and a header with this value.
fn is_empty_with(response: &Response, name: &str, expected: &str) -> bool {
    let is_empty = response.body().size_hint().exact().is_some_and(|bytes| bytes <= EMPTY_BYTES_MAX);
    is_empty && response.headers().get(name).is_some_and(|value| value == expected)
}

/// Returns the same read without the parameters that make Consul stream it.
fn plain_read(uri: &Uri) -> Option<Uri> {
    let mut query = QueryParameters::parse(uri.query()?).ok()?;
    query.remove("index");
    query.remove("cached");
    format!("{}?{query}", uri.path()).parse().ok()
}
