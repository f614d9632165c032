//! `/rpc/endpoints`: a client agent's blocking lookup of the endpoints of a name, for its xDS clients.
//!
//! The server computes them, because only it knows the failover order and may use a prepared query's token.

use std::time::Duration;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tribune_core::acl::TokenSecret;
use tribune_core::endpoints::{EndpointRequest, EndpointSet, EndpointSource};
use tribune_core::{Authority, AuthorizeError, CallError, DatacenterName};

use super::{CallErrorMessage, CallRequest, NodeCall, call_server, wait_ms};
use crate::catalog_cache::CatalogCache;
use crate::forward::cache_refresher::QUERY_WAIT;

/// A request for endpoints, unless they have a known version.
#[derive(Debug, Serialize, Deserialize)]
pub struct EndpointsCall {
    /// The name to resolve.
    pub request: EndpointRequest,
    /// The version that the caller has.
    pub known: Option<u64>,
    /// The maximum wait, in milliseconds.
    pub wait_ms: u64,
}

impl CallRequest for EndpointsCall {
    const CALL: NodeCall = NodeCall::Endpoints;
    type Reply = Result<Option<EndpointSet>, CallErrorMessage>;

    fn wait(&self) -> Option<Duration> {
        self.known.is_some().then(|| Duration::from_millis(self.wait_ms))
    }
}

/// The [`EndpointSource`] of a client agent.
pub(crate) struct RemoteEndpoints {
    pub(crate) own: DatacenterName,
    /// Provides the transport to the servers.
    pub(crate) slices: CatalogCache,
}

impl EndpointSource for RemoteEndpoints {
    fn wait_for_endpoints<'a>(
        &'a self,
        request: &'a EndpointRequest,
        known: Option<u64>,
        token: &'a TokenSecret,
    ) -> BoxFuture<'a, Result<Option<EndpointSet>, AuthorizeError>> {
        Box::pin(async move {
            let call = EndpointsCall { request: request.clone(), known, wait_ms: wait_ms(QUERY_WAIT) };
            let caller = Authority::Bearer(token.clone());
            let called = call_server(self.slices.transport(), &self.own, &call, &caller).await;
            let (response, _) = called.map_err(|error| match error.is_unknown_token() {
                true => AuthorizeError::UnknownToken,
                false => CallError::from(error).into(),
            })?;
            Ok(response.map_err(CallError::from)?)
        })
    }
}
