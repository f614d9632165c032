//! Custom axum extractors: shared state with the caller's authority, query parameters, and the path tail.

use std::ops::Deref;
use std::sync::Arc;

use axum::extract::{FromRequestParts, Path};
use http::request::Parts;
use tribune_api::query_parameters::decode_path_segment;
use tribune_api::{AddressTranslation, ApiError, Layout, OriginAgent, QueryParameters};
use tribune_core::Authority;

use crate::error::Error;
use crate::read::rendering_pool::RenderingClient;
use crate::service_context::ServiceContext;

/// Router state. Handlers can access it only as [`Authorized`], so none can use it without the caller's authority.
pub(crate) struct Guarded<T: ?Sized>(Arc<T>);

impl<T: ?Sized> Guarded<T> {
    pub(crate) fn new(state: Arc<T>) -> Self {
        Self(state)
    }
}

impl<T: ?Sized> Clone for Guarded<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// Shared handler state together with the already authorized caller.
pub(crate) struct Authorized<T: ?Sized> {
    state: Arc<T>,
    /// The caller's authority, under which all reads and writes of the request run.
    pub(crate) authority: Authority,
    /// The agent at which the request entered. Handlers have no other node name, because this server may only be
    /// handling the request on that agent's behalf.
    pub(crate) origin: Arc<OriginAgent>,
    /// The client identity under which large responses are queued for rendering.
    pub(crate) client: RenderingClient,
}

impl<T: ?Sized> Authorized<T> {
    /// Returns a handle to the state that can outlive the request.
    pub(crate) fn shared_state(&self) -> Arc<T> {
        Arc::clone(&self.state)
    }
}

impl<T: ?Sized> Deref for Authorized<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.state
    }
}

impl<T: ?Sized + Send + Sync> FromRequestParts<Guarded<T>> for Authorized<T> {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, Guarded(state): &Guarded<T>) -> Result<Self, Error> {
        let service = ServiceContext::of(&parts.extensions);
        let client = service.rendering_client(&parts.extensions);
        let origin = service.origin_with_writer(&parts.method, &parts.extensions);
        let missing_authority =
            || ApiError::server_error("internal error: the request reached its handler without authorization");
        let authority = parts.extensions.get().cloned().ok_or_else(missing_authority)?;
        Ok(Self { state: Arc::clone(state), authority, origin, client })
    }
}

/// The query parameters.
#[derive(Debug, Clone)]
pub(crate) struct Query {
    parameters: QueryParameters,
    /// The JSON layout for this request.
    pub(crate) layout: Layout,
}

impl Query {
    /// Returns the requested address translation.
    pub(crate) fn addresses(&self) -> AddressTranslation {
        AddressTranslation::from_query(&self.parameters)
    }
}

impl Deref for Query {
    type Target = QueryParameters;

    fn deref(&self) -> &QueryParameters {
        &self.parameters
    }
}

impl<S: Sync> FromRequestParts<S> for Query {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Error> {
        let parameters = QueryParameters::parse(parts.uri.query().unwrap_or_default())?;
        let is_pretty = ServiceContext::of(&parts.extensions).origin_of(&parts.extensions).settings.is_pretty
            || parameters.is_pretty();
        let layout = if is_pretty { Layout::Pretty } else { Layout::Compact };
        Ok(Self { parameters, layout })
    }
}

/// The decoded `{*rest}` at the end of a route. Unlike axum's wildcard it may be empty: the service doubles a trailing
/// slash, and this extractor removes the second one.
#[derive(Debug, Clone)]
pub(crate) struct PathTail(pub(crate) String);

impl PathTail {
    /// Returns the tail, or a 400 error with the message `missing` if it is empty.
    pub(crate) fn require(&self, missing: &str) -> Result<&str, ApiError> {
        if self.0.is_empty() {
            return Err(ApiError::bad_request(missing));
        }
        Ok(&self.0)
    }

    /// Like [`Self::require`], for the name of an ACL object, which Consul's Go client escapes twice. No such name
    /// contains a `%`, so one that is escaped once is read correctly too.
    pub(crate) fn require_acl_name(&self, missing: &str) -> Result<String, ApiError> {
        decode_path_segment(self.require(missing)?)
    }
}

impl<S: Send + Sync> FromRequestParts<S> for PathTail {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Error> {
        let path = Path::<String>::from_request_parts(parts, state).await;
        let Path(mut tail) = path.map_err(|error| ApiError::bad_request(error.body_text()))?;
        if tail.ends_with('/') {
            tail.pop();
        }
        Ok(Self(tail))
    }
}
