//! Handlers for `/v1/acl/…`: tokens, policies, roles and authorization checks.
//!
//! The route table defines who may call these endpoints. Errors raised after that check may reveal which objects exist.

mod admission;
mod auth_method;
mod authorize;
mod binding_rule;
mod bootstrap;
mod ca_rotation;
mod explain;
mod expulsion;
mod invitation;
mod login;
mod login_limiter;
mod policy;
mod primary_secrets;
mod refusals;
mod role;
mod sign_in;
mod template;
mod token;
mod usage;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use tribune_api::acl::{ACL_DISABLED, ACL_NOT_FOUND};
use tribune_api::{ApiError, Layout};
use tribune_core::acl::{ANONYMOUS_TOKEN, Access, AclChange, AclId, AclKey, AclObject, CredentialOrigin, Resource};
use tribune_core::state::{AccessScope, AclTable};
use tribune_core::{Command, Timestamp, Topic, Versioned};
use uuid::Uuid;

use crate::error::{Error, error_response};
use crate::extract::{Authorized, Guarded};
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::{DatacenterRead, RenderJson};
use crate::response::JsonBody;
use crate::server_context::ServerContext;
use crate::service_context::ServiceContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    let routes = bootstrap::routes()
        .merge(token::routes())
        .merge(policy::routes())
        .merge(role::routes())
        .merge(template::routes())
        .merge(authorize::routes())
        .merge(explain::routes())
        .merge(expulsion::routes())
        .merge(refusals::routes())
        .merge(usage::routes())
        .merge(admission::routes())
        .merge(login::routes());
    routes
        .route_layer(from_fn(require_access_control))
        .merge(invitation::routes())
        .merge(ca_rotation::routes())
        .merge(usage::status_routes())
}

/// Rejects every request if ACLs are disabled.
async fn require_access_control(request: Request, next: Next) -> Response {
    if !ServiceContext::of(request.extensions()).has_access_control() {
        return Error::from(ApiError::new(401, ACL_DISABLED)).into_response();
    }
    next.run(request).await
}

impl Authorized<ServerContext> {
    /// Returns the origin of a credential that the caller makes.
    async fn origin_of_offspring(&self) -> Result<CredentialOrigin, Error> {
        let state = self.dc.replica.confirmed_state().await?;
        let Some(accessor) = token::own_accessor(&self.authority).filter(|own| *own != ANONYMOUS_TOKEN) else {
            return Ok(CredentialOrigin::root("a caller without a token"));
        };
        let caller = state.acl().token(&accessor).ok_or_else(|| ApiError::new(403, ACL_NOT_FOUND))?;
        Ok(caller.origin_of_offspring())
    }

    /// Stores an object and renders it as stored. The caller becomes the origin of a new token or auth method.
    async fn put_acl_object<R>(
        &self,
        mut object: AclObject,
        is_new: bool,
        layout: Layout,
        render: R,
    ) -> Result<JsonBody, Error>
    where
        R: FnOnce(&Versioned<AclObject>, &AclTable, Layout) -> Result<Vec<u8>, ApiError>,
    {
        let key = object.key();
        let is_made = match &object {
            AclObject::Token(token) => is_new && token.auth_method.is_none(),
            // An auth method is also updated as a new object.
            AclObject::AuthMethod(_) => self.dc.replica.confirmed_state().await?.acl().object(&key).is_none(),
            _ => false,
        };
        if is_made {
            object.replace_origin(self.origin_of_offspring().await?);
        }
        self.apply(Command::Acl(Box::new(AclChange::Put { object, is_new }))).await?;
        let state = self.state_after_write().await;
        let stored = state.acl().object(&key).ok_or_else(written_but_unreadable)?;
        Ok(render(stored, state.acl(), layout)?.into())
    }

    /// Deletes an object. If it is missing, the error calls it a `kind`.
    async fn remove_acl_object(&self, key: AclKey, kind: &str, layout: Layout) -> Result<JsonBody, Error> {
        if self.dc.replica.confirmed_state().await?.acl().object(&key).is_none() {
            return Err(ApiError::not_found(format!("Cannot find {kind} to delete")).into());
        }
        self.apply_and_confirm(Command::Acl(Box::new(AclChange::Remove(vec![key]))), layout).await
    }
}

/// The error for an object that was written and then removed, or that this server has not applied yet.
fn written_but_unreadable() -> ApiError {
    ApiError::server_error("the write succeeded, but this server cannot read the object back")
}

/// Builds a query for ACL objects that requires `acl:read`.
fn acl_query(route: &str, subject: &str) -> CacheableQuery {
    CacheableQuery::new(route, subject, Topic::Acl).needing(Resource::Acl, "", Access::Read)
}

/// Responds with an object, or with `missing` if nothing was rendered. The error also carries the read headers so that
/// clients can block until the object exists.
async fn respond_if_found(
    read: &DatacenterRead,
    query: CacheableQuery,
    render: impl RenderJson,
    missing: ApiError,
) -> Result<Response, Error> {
    Ok(refuse_if_empty(read.respond_without_consistency(query, render).await?, missing))
}

/// Replaces the empty body of a read with the error `missing`.
fn refuse_if_empty(response: Response, missing: ApiError) -> Response {
    if !axum::body::HttpBody::is_end_stream(response.body()) {
        return response;
    }
    let mut headers = response.into_parts().0.headers;
    for described in [CONTENT_TYPE, CONTENT_LENGTH] {
        headers.remove(described);
    }
    let mut refused = error_response(missing);
    refused.headers_mut().extend(headers);
    refused
}

/// Returns this server's datacenter and default ACL policy.
fn access_scope(context: &ServerContext) -> AccessScope {
    let default = context.dc.authorizer.default_policy().unwrap_or_default();
    AccessScope { datacenter: context.dc.config.name.clone(), default }
}

fn new_acl_id() -> AclId {
    AclId::from_bytes(Uuid::new_v4().into_bytes())
}

/// Fails if [`now`] is only this server's own clock, from which no expiry may be counted.
async fn require_agreed_time() -> Result<(), ApiError> {
    tribune_clock::wait_for_agreed_time().await.map(drop).map_err(|error| ApiError::server_error(error.to_string()))
}

/// Returns the time on which token expiration is based.
fn now() -> Timestamp {
    tribune_clock::now().into()
}
