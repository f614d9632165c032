//! Request authorization: extracts the token, resolves it, and checks it against the route's requirements.

use std::future::ready;

use axum::extract::Request;
use futures::future::Either;
use http::{HeaderMap, Uri};
use tracing::debug;
use tribune_api::query_parameters::{PARAMETERS_MAX, may_name};
use tribune_api::request_token::{TOKEN_PARAMETER, vouched_token_or_anonymous};
use tribune_api::routes::RouteAccess;
use tribune_api::{ApiError, ApiRoute, QueryParameters};
use tribune_core::acl::{Access, Resource, TokenSecret};
use tribune_core::{Authority, AuthorizeError, Authorizer};

use crate::error::Error;
use crate::middleware::route_access::check_access;
use crate::service_context::ServiceContext;

/// The error for a request that carries a token before ACLs are bootstrapped.
const NOT_BOOTSTRAPPED: &str =
    "ACL system must be bootstrapped before making any requests that require authorization: ACL not found";

/// Authorizes a request without blocking. Returns `None` if its token is not cached.
pub(crate) fn authorize_cached(
    service: &ServiceContext,
    access: RouteAccess,
    request: &Request,
) -> Option<Result<Authority, Error>> {
    let authorizer = service.authorizer_for(ApiRoute::of(request));
    if authorizer.default_policy().is_none() || access == RouteAccess::Open {
        return Some(Ok(Authority::Anonymous));
    }
    let authority = match request_token(request.uri(), request.headers()) {
        // The gateway attaches the rules that another datacenter has sent in place of a token.
        Ok(token) if token == TokenSecret::ANONYMOUS => match request.extensions().get::<Authority>() {
            Some(delegated) if delegated.is_delegated() => delegated.clone(),
            _ => authorizer.cached(&token)?,
        },
        Ok(token) => authorizer.cached(&token)?,
        Err(error) => return Some(Err(error.into())),
    };
    Some(check_access(access, &authority, service.agent_name()).map(|()| authority).map_err(Error::from))
}

/// Authorizes a request, querying the leader or a server if its token is not cached. The future does not borrow the
/// request, whose body is not `Sync`.
pub(crate) fn authorize_request<'a>(
    service: &'a ServiceContext,
    access: RouteAccess,
    request: &Request,
) -> impl Future<Output = Result<Authority, Error>> + use<'a> {
    if let Some(authorized) = authorize_cached(service, access, request) {
        return Either::Left(ready(authorized));
    }

    let authorizer = service.authorizer_for(ApiRoute::of(request));
    let token = request_token(request.uri(), request.headers());
    Either::Right(async move {
        let token = token?;
        debug!("resolving the token because it is not cached");
        let authorized = authorizer.authorize(&token).await;
        if authorized == Err(AuthorizeError::UnknownToken) && !authorizer.has_tokens() {
            // A new cluster has no tokens until its first restore, whose handler decides.
            if access == RouteAccess::AclWriteOrFirst {
                return Ok(Authority::Bearer(token));
            }
            return Err(ApiError::new(403, NOT_BOOTSTRAPPED).into());
        }
        let authority = authorized?;
        check_access(access, &authority, service.agent_name())?;
        Ok(authority)
    })
}

/// Decides whether an archive may be buffered for forwarding. The permissions of an existing token are left to the
/// destination, because they may differ between datacenters.
pub(crate) async fn authorize_forwarded_restore(authorizer: &dyn Authorizer, token: &TokenSecret) -> Result<(), Error> {
    if authorizer.default_policy().is_none() {
        return Ok(());
    }
    let authority = authorizer.authorize(token).await?;
    let exists = matches!(&authority, Authority::Token(found) if found.accessor.is_some());
    if !exists || *token == TokenSecret::ANONYMOUS {
        authority.require(Resource::Acl, "", Access::Write)?;
    }
    Ok(())
}

/// Reauthorizes the caller after a wait and returns its current permissions.
pub(crate) async fn authorize_again(
    service: &ServiceContext,
    authorizer: &dyn Authorizer,
    access: RouteAccess,
    earlier: &Authority,
) -> Result<Authority, Error> {
    // Only a resolved token has permissions that can change.
    if !matches!(earlier, Authority::Token(_)) {
        return Ok(earlier.clone());
    }
    let authority = authorizer.renew(earlier).await?;
    check_access(access, &authority, service.agent_name())?;
    Ok(authority)
}

/// Returns the token of a request, or the anonymous token if it has none.
pub(crate) fn request_token(uri: &Uri, headers: &HeaderMap) -> Result<TokenSecret, ApiError> {
    // Parsing matters only if it can find a token or fail, which takes an escape or too many parameters.
    let needs_parsing = |query: &str| may_name(query, TOKEN_PARAMETER) || query.len() > PARAMETERS_MAX;
    let query = match uri.query() {
        // A query of flags alone cannot hold a token, and is not worth parsing.
        Some(query) if query.contains('=') && needs_parsing(query) => QueryParameters::parse(query)?,
        _ => QueryParameters::default(),
    };
    Ok(vouched_token_or_anonymous(&query, headers))
}

impl From<AuthorizeError> for Error {
    fn from(error: AuthorizeError) -> Self {
        match error {
            AuthorizeError::UnknownToken => ApiError::new(403, error.to_string()).into(),
            AuthorizeError::Call(error) => ApiError::server_error(error.reason()).into(),
        }
    }
}
