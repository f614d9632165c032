//! The metrics port: this agent's metrics and the datacenter's scrape targets, for Prometheus.
//!
//! It is separate from the HTTP API because every client host serves it to the network. There, the API would lend the
//! agent's default token to anyone, and would show each host a token that can read the logs of the servers.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Method, Request, StatusCode};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use tribune_api::QueryParameters;
use tribune_api::request_token::token_or_anonymous;
use tribune_core::acl::{Access, PolicyTemplate, Resource, TokenSecret};
use tribune_core::{Authority, AuthorizeError, Authorizer, CallError, TokenSource};
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_net::{Acceptor, AcceptorLimits, Listener, RequestBody};

use crate::membership::METRICS_PORT_TAG;
use crate::telemetry::{self, TelemetrySettings};

/// Connections to the port. They are counted apart, so that they cannot displace clients of the API.
const CONNECTIONS_MAX: usize = 32;

/// Concurrent requests on one connection. A flood can thus delay a lookup by 3.2 s, well within a scrape's timeout.
const STREAMS_MAX: u32 = 2;

/// Minimum time between lookups of tokens that are not cached. An unknown one costs a consistent read at the leader.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(50);

const DENIED: &str =
    "Permission denied: send a token from `tribune acl token create -local -templated-policy=builtin/metrics`\n";

/// The request handler of the port.
pub(crate) struct MetricsPort {
    authorizer: Arc<dyn Authorizer>,
    lan_pool: GossipPool,
    telemetry: watch::Receiver<TelemetrySettings>,
    lookup_turns: Semaphore,
}

impl MetricsPort {
    pub(crate) fn new(
        authorizer: Arc<dyn Authorizer>,
        lan_pool: GossipPool,
        telemetry: watch::Receiver<TelemetrySettings>,
    ) -> Self {
        Self { authorizer, lan_pool, telemetry, lookup_turns: Semaphore::new(1) }
    }

    /// Returns an acceptor with the limits of this port, and otherwise those for clients.
    pub(crate) fn acceptor(listener: Listener, client_limits: AcceptorLimits) -> Acceptor {
        let limits =
            AcceptorLimits { connections_max: CONNECTIONS_MAX, http2_streams_max: STREAMS_MAX, ..client_limits };
        Acceptor::new(listener, limits)
    }

    /// Serves until `stop`, and lets no scrape delay the shutdown.
    pub(crate) async fn serve(self, acceptor: Acceptor, stop: CancellationToken) {
        let port = Arc::new(self);
        let service = tower::service_fn(move |request: Request<RequestBody>| {
            let port = Arc::clone(&port);
            let (head, _) = request.into_parts();
            async move { Ok::<_, Infallible>(port.respond(head).await) }
        });
        acceptor.with_grace_end(stop.clone()).serve(service, stop.cancelled_owned()).await;
    }

    async fn respond(&self, head: Parts) -> Response {
        let path = head.uri.path();
        if head.method != Method::GET || !["/metrics", "/targets"].contains(&path) {
            return (StatusCode::NOT_FOUND, "this port serves only GET /metrics and GET /targets\n").into_response();
        }

        let token = token_or_anonymous(&QueryParameters::default(), &head.headers);
        match may_scrape(&*self.authorizer, &self.lookup_turns, &token).await {
            Ok(true) => {}
            Ok(false) | Err(AuthorizeError::UnknownToken) => {
                debug!("rejecting a scrape because its token is unknown or may not read metrics");
                return (StatusCode::FORBIDDEN, DENIED).into_response();
            }
            Err(AuthorizeError::Call(error)) => {
                debug!(%error, "rejecting a scrape because its token cannot be resolved");
                return (StatusCode::SERVICE_UNAVAILABLE, "no server can check the token; try again\n").into_response();
            }
        }

        if path == "/targets" {
            // Unlike the catalog, gossip is available without a leader, when monitoring matters most.
            let members = self.lan_pool.members();
            let targets: Value = members.iter().filter_map(scrape_target).collect();
            return ([(CONTENT_TYPE, "application/json")], targets.to_string()).into_response();
        }
        let settings = self.telemetry.borrow().clone();
        match telemetry::render_prometheus(telemetry::metrics(), &settings) {
            Some(text) => ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response(),
            None => {
                let advice = "set telemetry.prometheus_retention_time on this agent, and reload it\n";
                (StatusCode::UNSUPPORTED_MEDIA_TYPE, advice).into_response()
            }
        }
    }
}

/// Returns whether a token may read the metrics. Anyone can send unknown tokens, so their lookups take `turns`.
async fn may_scrape(
    authorizer: &dyn Authorizer,
    turns: &Semaphore,
    token: &TokenSecret,
) -> Result<bool, AuthorizeError> {
    if authorizer.default_policy().is_none() {
        return Ok(true);
    }
    let authority = match authorizer.cached(token) {
        Some(authority) => authority,
        None => {
            // The turn ends before the lookup, so a slow one delays no other, and canceling one gains nothing.
            let turn = turns.acquire().await;
            tokio::time::sleep(LOOKUP_INTERVAL).await;
            drop(turn);
            authorizer.authorize(token).await?
        }
    };
    if authority.allows(Resource::Agent, PolicyTemplate::METRICS_AGENT, Access::Read) {
        return Ok(true);
    }
    if matches!(&authority, Authority::Token(resolved) if resolved.source == TokenSource::DownPolicy) {
        return Err(CallError::NotSent("no server has resolved the token".to_owned()).into());
    }
    Ok(false)
}

/// Returns a member in the format of Prometheus's HTTP and file discovery. A failed one stays, so that alerts fire.
fn scrape_target(member: &GossipMember) -> Option<Value> {
    if member.status == MemberStatus::Left {
        return None;
    }
    let port: u16 = member.tags.get(METRICS_PORT_TAG)?.parse().ok()?;
    // The alerts derive the quorum from the number of servers.
    let role = if !member.is_server() {
        "client"
    } else if member.tags.contains_key("read_replica") {
        "replica"
    } else {
        "server"
    };
    let address = SocketAddr::new(member.address.ip(), port).to_string();
    Some(
        json!({"targets": [address], "labels": {"dc": member.datacenter.as_str(), "role": role, "agent": member.name}}),
    )
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::future::{BoxFuture, join_all};
    use tokio::time::{Instant, sleep};
    use tribune_core::TokenAuthority;
    use tribune_core::acl::{DefaultPolicy, Rights};

    use super::*;

    const HOLD_TIME: Duration = Duration::from_secs(7);

    /// The authorizer of a client agent that reaches no server.
    struct CutOffAuthorizer;

    impl Authorizer for CutOffAuthorizer {
        fn default_policy(&self) -> Option<DefaultPolicy> {
            Some(DefaultPolicy::Deny)
        }

        fn cached(&self, _: &TokenSecret) -> Option<Authority> {
            None
        }

        fn authorize<'a>(&'a self, secret: &'a TokenSecret) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
            Box::pin(async move {
                sleep(HOLD_TIME).await;
                let token = TokenAuthority::configured(secret.clone(), Arc::new(Rights::new(DefaultPolicy::Deny, [])));
                Ok(Authority::Token(Arc::new(TokenAuthority { source: TokenSource::DownPolicy, ..token })))
            })
        }

        fn wait_for_change<'a>(&'a self, _: &'a Authority) -> BoxFuture<'a, ()> {
            Box::pin(pending())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lookups_are_paced_and_an_outage_is_not_a_denial() {
        let turns = Semaphore::new(1);
        let token = TokenSecret::ANONYMOUS;
        let started = Instant::now();
        let results = join_all((0..64).map(|_| may_scrape(&CutOffAuthorizer, &turns, &token))).await;
        assert_eq!(started.elapsed().as_secs(), (64 * LOOKUP_INTERVAL + HOLD_TIME).as_secs());
        assert!(results.iter().all(|result| matches!(result, Err(AuthorizeError::Call(_)))), "{results:?}");
    }
}
