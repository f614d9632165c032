//! What handlers take from a request, beside axum's own extractors: what they share with the caller's authority over
//! it, the query parameters, the end of the path.

use std::ops::Deref;
use std::sync::Arc;

use axum::extract::{FromRequestParts, Path};
use http::request::Parts;
use tribune_api::{AddressTranslation, ApiError, Layout, OriginAgent, QueryParameters};
use tribune_core::Authority;

use crate::error::Error;
use crate::http_service::HttpService;
use crate::read::rendering_pool::RenderingClient;

/// The state of a router. Handlers get it as [`Authorized`] only, so that none can forget whose request it answers.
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

/// What handlers share, with the caller on whose behalf they use it, who was admitted in front of them.
pub(crate) struct Authorized<T: ?Sized> {
    state: Arc<T>,
    /// Who asks. All reads and writes of a request are made on this authority.
    pub(crate) authority: Authority,
    /// The agent at which the request entered. Handlers have no other node name, because this server may only be
    /// answering for that agent.
    pub(crate) origin: Arc<OriginAgent>,
    /// In whose turn large answers are rendered.
    pub(crate) client: RenderingClient,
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
        let service = HttpService::of(&parts.extensions);
        let client = service.rendering_client(&parts.extensions);
        let origin = Arc::clone(service.origin_of(&parts.extensions));
        let nobody = || ApiError::server_error("a request was not authorized before it was handled");
        let authority = parts.extensions.get().cloned().ok_or_else(nobody)?;
        Ok(Self { state: Arc::clone(state), authority, origin, client })
    }
}

/// The query parameters.
#[derive(Debug, Clone)]
pub(crate) struct Query {
    parameters: QueryParameters,
    /// How JSON is laid out for this request.
    pub(crate) layout: Layout,
}

impl Query {
    /// Under which addresses nodes and instances are shown.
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
        let is_pretty = HttpService::of(&parts.extensions).origin_of(&parts.extensions).settings.is_pretty
            || parameters.is_pretty();
        let layout = if is_pretty { Layout::Pretty } else { Layout::Compact };
        Ok(Self { parameters, layout })
    }
}

/// What `{*rest}` at the end of a route stands for, decoded. Unlike axum's, it may be empty: the service doubles a
/// slash at the end of a path, and the second one is taken away here.
#[derive(Debug, Clone)]
pub(crate) struct PathTail(pub(crate) String);

impl PathTail {
    /// The text, or 400 with this message when it is empty.
    pub(crate) fn require(&self, missing: &str) -> Result<&str, ApiError> {
        if self.0.is_empty() {
            return Err(ApiError::bad_request(missing));
        }
        Ok(&self.0)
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
