//! Routing by datacenter. Requests with no `?dc` or the local one pass through unchanged, as do the reads that the
//! local routes serve from the cache of remote services. All others are forwarded.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::IntoResponse;
use http::{Method, StatusCode};
use tracing::debug;
use tribune_api::read_scope::{is_remote_overview, is_served_from_remote_cache, is_stale_remote_read};
use tribune_api::request_token::vouched_token_or_anonymous;
use tribune_api::{ApiRoute, EntrySettings, OriginAgent, QueryParameters};
use tribune_core::federation::{ALL_DATACENTERS, DatacenterTrust};
use tribune_core::{Authorizer, DatacenterName};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::target::{remote_datacenter, remote_query};

use crate::forwarder::Forwarder;

/// The error for `?dc=_all` on any other route.
const ALL_IS_UNSUPPORTED: &str = "?dc=_all is supported only for GET on /v1/health/service/, /v1/catalog/service/ and \
                                  /v1/catalog/services; name one datacenter";

/// A layer in front of a node's single-datacenter routes.
pub struct DcLayer {
    own: DatacenterName,
    forwarder: Option<Forwarder>,
    authorizer: Arc<dyn Authorizer>,
    use_cache: bool,
}

impl DcLayer {
    /// Creates a layer for a node in datacenter `own`. Without a forwarder, all other datacenters are unknown.
    pub fn new(own: DatacenterName, forwarder: Option<Forwarder>, authorizer: Arc<dyn Authorizer>) -> Self {
        Self { own, forwarder, authorizer, use_cache: true }
    }

    /// Sets whether `?cached` has an effect on the requests that enter at this node (`http_config.use_cache`).
    #[must_use]
    pub fn with_use_cache(self, use_cache: bool) -> Self {
        Self { use_cache, ..self }
    }

    /// Returns whether a request must go to [`DcLayer::handle`] instead of the local routes.
    pub fn is_remote(&self, request: &Request) -> bool {
        let Some(query) = remote_query(&self.own, request) else { return false };
        if request.method() != Method::GET {
            return true;
        }
        let route = ApiRoute::of(request);
        let name = query.datacenter().unwrap_or_default();
        if name.eq_ignore_ascii_case(ALL_DATACENTERS) {
            return !route.supports_all_datacenters();
        }
        if is_remote_overview(route, &query) {
            return false;
        }
        !(is_served_from_remote_cache(route, &query) && self.may_use_cache(name, &query, request))
    }

    /// Returns whether a [remote](Self::is_remote) request first goes to the local routes, which serve stale reads from
    /// the cache of remote services if they can. `settings` are those of the agent at which it entered.
    pub fn tries_cache_first(&self, request: &Request, settings: &EntrySettings) -> bool {
        let Some(query) = remote_query(&self.own, request) else { return false };
        request.method() == Method::GET
            && is_stale_remote_read(ApiRoute::of(request), &query, settings.discovery_max_stale.is_some())
            && self.may_use_cache(query.datacenter().unwrap_or_default(), &query, request)
    }

    /// Returns whether the cache of remote services may have the response to a [remote](Self::is_remote) request, so
    /// that the other datacenter need only confirm it. A blocking query waits for a response that the cache lacks.
    pub fn may_have_copy(&self, request: &Request) -> bool {
        if request.method() != Method::GET {
            return false;
        }
        let Some(mut query) = remote_query(&self.own, request) else { return false };
        // The other datacenter applies the consistency mode, whatever this one has.
        query.remove("consistent");
        query.remove("leader");
        let is_blocking = query.get_non_empty("index").is_some_and(|index| index != "0");
        if is_blocking || !is_stale_remote_read(ApiRoute::of(request), &query, true) {
            return false;
        }
        let name = query.datacenter().unwrap_or_default();
        self.is_trusted(name) && self.may_use_cache(name, &query, request)
    }

    /// Returns whether a datacenter is trusted. No other learns what this one has.
    fn is_trusted(&self, name: &str) -> bool {
        let (Some(forwarder), Ok(datacenter)) = (&self.forwarder, DatacenterName::new(name.to_lowercase())) else {
            return false;
        };
        forwarder.topology().trust(&datacenter) == DatacenterTrust::Trusted
    }

    /// Handles a request that concerns other datacenters.
    pub async fn handle(&self, request: Request) -> axum::response::Response {
        let named = remote_datacenter(&self.own, &request).map(|name| name.to_lowercase());
        if named.as_deref() == Some(ALL_DATACENTERS) {
            return ForwardError::refused(StatusCode::BAD_REQUEST, ALL_IS_UNSUPPORTED).to_response().into_response();
        }
        let Some(Ok(datacenter)) = named.map(DatacenterName::new) else {
            debug!("treating the datacenter as unknown because its name is invalid");
            return ForwardError::UnknownDatacenter.to_response().into_response();
        };
        let Some(forwarder) = &self.forwarder else {
            debug!(dc = %datacenter, "treating the datacenter as unknown because this server is not federated");
            return ForwardError::UnknownDatacenter.to_response().into_response();
        };
        forwarder.handle(&datacenter, request).await.into_response()
    }

    /// Returns whether the cache of remote services may serve a caller. A token that is unknown here may be known in
    /// the other datacenter, so its requests are forwarded.
    fn may_use_cache(&self, name: &str, query: &QueryParameters, request: &Request) -> bool {
        let (Some(forwarder), Ok(datacenter)) = (&self.forwarder, DatacenterName::new(name.to_lowercase())) else {
            return false;
        };
        // The setting of the agent at which the request entered applies, not that of this server.
        let use_cache = match request.extensions().get::<Arc<OriginAgent>>() {
            Some(origin) => origin.settings.use_cache,
            None => self.use_cache,
        };
        if !use_cache && query.has_flag("cached") {
            debug!(dc = %datacenter, "bypassing the mirror because http_config.use_cache is off");
            return false;
        }
        if matches!(forwarder.topology().route(&datacenter), Err(ForwardError::UnknownDatacenter)) {
            // The forwarder reports the error.
            return false;
        }
        let has_acls = self.authorizer.default_policy().is_some();
        if has_acls && self.authorizer.cached(&vouched_token_or_anonymous(query, request.headers())).is_none() {
            debug!(dc = %datacenter, "bypassing the mirror because the token is unknown in this datacenter");
            return false;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, to_bytes};
    use tribune_core::NoAccessControl;

    use super::*;

    async fn fetch(uri: &str) -> (u16, String) {
        let layer = DcLayer::new(DatacenterName::new("dc1").unwrap(), None, Arc::new(NoAccessControl));
        let request = Request::get(uri).body(Body::empty()).unwrap();
        let response = if layer.is_remote(&request) {
            layer.handle(request).await
        } else {
            request.uri().to_string().into_response()
        };
        let (head, body) = response.into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        (head.status.as_u16(), String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn local_requests_pass_through_unchanged() {
        for uri in [
            "/v1/catalog/nodes",
            "/v1/catalog/nodes?dc=dc1&a=b",
            "/v1/catalog/nodes?dc=DC1",
            "/v1/catalog/nodes?dc=&stale",
            "/v1/catalog/nodes?dc=dc1&dc=dc2",
            "/v1/catalog/nodes?filter=dc",
            "/v1/catalog/nodes?dc=%zz",
            "/v1/agent/self?dc=dc2",
            "/v1/%61gent/self?dc=dc2",
            "/v1/event/list?dc=dc2",
            "/v1/catalog/datacenters?dc=dc2",
            "/rpc/propose?dc=dc2",
            "/rpc/link?dc=dc2",
            "/?dc=dc2",
            "/v1/catalog/nodes?datacenter=dc1",
            "/v1/catalog/nodes?dc=dc1&datacenter=dc2",
            "/v1/catalog/services?dc=_all",
            "/v1/health/service/web?datacenter=_ALL",
        ] {
            assert_eq!(fetch(uri).await, (200, uri.to_owned()));
        }
    }

    #[tokio::test]
    async fn dc_all_is_rejected_on_unsupported_endpoints() {
        assert_eq!(fetch("/v1/kv/a?dc=_all").await, (400, ALL_IS_UNSUPPORTED.to_owned()));
        let layer = DcLayer::new(DatacenterName::new("dc1").unwrap(), None, Arc::new(NoAccessControl));
        let write = Request::put("/v1/catalog/services?dc=_all").body(Body::empty()).unwrap();
        assert!(layer.is_remote(&write));
        assert_eq!(layer.handle(write).await.status(), 400);
    }

    #[tokio::test]
    async fn remote_request_fails_without_forwarder() {
        for uri in [
            "/v1/catalog/nodes?dc=dc2",
            "/v1/catalog/nodes?%64%63=x",
            "/v1/health/service/web?passing&dc=%64c2",
            "/v1/status/leader?dc=x",
            "/v1/catalog/nodes?datacenter=dc2",
            "/v1/health/service/web?cached&dc=dc2",
            "/v1/event/fire/deploy?dc=dc2",
        ] {
            assert_eq!(fetch(uri).await, (500, "No path to datacenter".to_owned()));
        }
    }
}
