//! The exit to datacenters that still run Consul. An operator lists each of them, so they are trusted.

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::header;
use tribune_api::QueryParameters;
use tribune_api::request_token::token_or_anonymous;
use tribune_core::Catalog;
use tribune_core::federation::DatacenterTrust;
use tribune_net::remote_body;
use tribune_rpc::forward::foreign_response::sanitize_response;
use tribune_rpc::forward::request::TOKEN_HEADER;

use super::tokens::may_leave;

/// Passes a request to `send` without cookies or a local token, and sanitizes the response. The token must have been
/// moved from the query to a header.
pub async fn forward_to_consul<F: Future<Output = Response>>(
    catalog: &dyn Catalog,
    mut request: Request,
    send: impl FnOnce(Request) -> F,
) -> Response {
    let secret = token_or_anonymous(&QueryParameters::default(), request.headers());
    match may_leave(catalog, &secret).await {
        Ok(true) => {}
        Ok(false) => {
            request.headers_mut().remove(TOKEN_HEADER);
            request.headers_mut().remove(header::AUTHORIZATION);
        }
        Err(failure) => return failure.to_response().into_response(),
    }
    request.headers_mut().remove(header::COOKIE);

    let uri = request.uri().clone();
    let response = send(request).await.map(remote_body);
    sanitize_response(response, &uri, DatacenterTrust::Trusted).into_response()
}
