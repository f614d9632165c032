//! The exit to datacenters that still run Consul. An operator lists each of them, so they are trusted.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use http::header;
use tribune_api::QueryParameters;
use tribune_api::request_token::token_or_anonymous;
use tribune_core::federation::DatacenterTrust;
use tribune_core::{Authority, CallError, Catalog, DatacenterName, ForeignCatalogs, FoundRecords, Topic};
use tribune_net::remote_body;
use tribune_rpc::forward::foreign_response::sanitize_response;
use tribune_rpc::forward::request::TOKEN_HEADER;

use super::tokens::may_leave;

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
