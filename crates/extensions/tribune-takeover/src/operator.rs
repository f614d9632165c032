//! Root on an enrolled host, during a migration. Its credential counts in Tribune whichever registry is in charge, and
//! never reaches Consul: it travels beside a request, in an extension that the proxy drops.

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use tribune_api::QueryParameters;
use tribune_api::request_token::{find_token, vouched_token_or_anonymous};
use tribune_api::routes::{ApiRoute, IdleHandling};
use tribune_api::takeover::TakeoverRoute;
use tribune_core::acl::TokenSecret;
use tribune_core::takeover::ActiveRegistry;

use crate::consul_api::request_token;
use crate::participant::TakeoverParticipant;

const ONLY_FOR_ROOT: &str = "Consul is in charge, so Tribune accepts no token for this: run the command with sudo on a \
    server that `tribune init` or `tribune join` has set up, without a token and an address";

/// The secret of the operator of this host.
#[derive(Clone)]
pub struct OperatorCredential(TokenSecret);

impl OperatorCredential {
    /// Returns the credential for a request on the operator socket of the host with this secret, unless it has a token.
    pub fn lend(request: &Request, host: &TokenSecret) -> Option<Self> {
        find_token(&query_of(request), request.headers()).is_none().then(|| Self(host.to_operator()))
    }
}

impl TakeoverParticipant {
    /// Returns the refusal of a request that Tribune serves only to the operator, and that Consul would not know.
    pub fn refusal_for_client(&self, route: &ApiRoute) -> Option<Response> {
        let is_proxying = self.route() == TakeoverRoute::open(ActiveRegistry::Consul);
        let is_refused = is_proxying && route.idle == IdleHandling::ServeOnlyOperator;
        is_refused.then(|| (StatusCode::CONFLICT, ONLY_FOR_ROOT).into_response())
    }
}

/// Returns whether a node's request has the secret of a host's operator. The RPC port has checked whose it is.
pub fn is_forwarded_for_operator(request: &Request) -> bool {
    vouched_token_or_anonymous(&query_of(request), request.headers()).operated_host().is_some()
}

/// Returns the secret with which the leader is asked to start a job.
pub(crate) fn requester_of(request: &Request) -> TokenSecret {
    match request.extensions().get::<OperatorCredential>() {
        Some(OperatorCredential(secret)) => secret.clone(),
        None => request_token(request),
    }
}

fn query_of(request: &Request) -> QueryParameters {
    QueryParameters::parse(request.uri().query().unwrap_or_default()).unwrap_or_default()
}
