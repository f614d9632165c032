//! Connects a client agent's response caches to its token cache, so that they follow `acl.token_ttl` and
//! `acl.down_policy` and serve nothing to a token that a server has rejected.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::{Response, StatusCode};
use http_body::Body;
use tokio::time::Instant;
use tribune_api::acl::ACL_NOT_FOUND;
use tribune_core::DatacenterName;
use tribune_core::acl::TokenSecret;
use tribune_net::collect_body;

use crate::forward::error::ForwardError;
use crate::forward::fetcher::DatacenterTransport;
use crate::forward::request::ForwardedRequest;
use crate::forward::response_body::{RemoteBody, full_body};
use crate::uplink::authorizer::UplinkAuthorizer;
use crate::uplink::server_transport::ServerTransport;

/// Timeout for reading the short body of a rejection.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The transport of a client agent with ACLs.
pub(crate) struct TokenAwareTransport {
    pub(crate) servers: Arc<ServerTransport>,
    pub(crate) authorizer: Arc<UplinkAuthorizer>,
}

impl DatacenterTransport for TokenAwareTransport {
    fn send<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        forwarded: ForwardedRequest,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, ForwardError>> {
        let token = forwarded.token();
        let sending = self.servers.send(datacenter, forwarded);
        Box::pin(async move {
            let response = sending.await?;
            // Only the text tells an unknown token from a missing permission. Other bodies are passed on unread.
            let is_short = response.body().size_hint().exact() == Some(ACL_NOT_FOUND.len() as u64);
            if response.status() != StatusCode::FORBIDDEN || !is_short {
                return Ok(response);
            }
            let (head, body) = response.into_parts();
            let text = collect_body(body, ACL_NOT_FOUND.len(), REJECTION_TIMEOUT).await.unwrap_or_default();
            if text == ACL_NOT_FOUND {
                Box::pin(self.authorizer.confirm_rejection(&token)).await;
            }
            Ok(Response::from_parts(head, full_body(text)))
        })
    }

    fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.servers.last_contact(datacenter)
    }

    fn outage_start(&self) -> Option<Instant> {
        self.servers.outage_start()
    }

    fn past_outage_time(&self, span: Duration, end: Instant) -> Duration {
        self.servers.past_outage_time(span, end)
    }

    fn has_changed_side_since(&self, time: Instant) -> bool {
        self.servers.has_changed_side_since(time)
    }

    fn token_version(&self, _: &DatacenterName, secret: &TokenSecret) -> Option<u64> {
        self.authorizer.token_version(secret)
    }

    fn resolve_token<'a>(&'a self, secret: &'a TokenSecret) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.authorizer.try_resolve(secret).await;
        })
    }
}
