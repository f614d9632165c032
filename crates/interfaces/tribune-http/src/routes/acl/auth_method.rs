//! Handlers for `/v1/acl/auth-method/…` and `/v1/acl/auth-methods`.

use std::sync::Arc;

use axum::response::Response;
use axum::{Extension, Router};
use bytes::Bytes;
use tribune_api::acl::{ACL_NOT_FOUND, AuthMethodBody, AuthMethodConfig, AuthMethodEntry};
use tribune_api::{ApiError, json};
use tribune_auth::kubernetes::check_review_config;
use tribune_core::FoldedName;
use tribune_core::acl::{AclKey, AclObject};
use tribune_core::state::View;

use super::login::LoginState;
use super::{acl_query, respond_if_found};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routing::{delete, get, put};
use crate::server_context::ServerContext;

const MISSING_NAME: &str = "Missing auth method name";

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/acl/auth-methods", get(list_methods))
        .route("/v1/acl/auth-method", put(create_method))
        .route("/v1/acl/auth-method/{*name}", get(get_method).merge(put(put_method)).merge(delete(delete_method)))
}

async fn list_methods(read: DatacenterRead) -> Result<Response, Error> {
    let list = |view: View<'_>, layout| {
        let objects = view.state().acl().auth_methods();
        let mut methods: Vec<_> = objects.filter_map(|stored| AuthMethodEntry::from_stored(stored, false)).collect();
        methods.sort_by(|a, b| a.name.cmp(&b.name));
        json::list_to_vec(methods, layout)
    };
    read.respond_without_consistency(acl_query("/v1/acl/auth-methods", ""), list).await
}

async fn get_method(name: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let name = FoldedName::new(name.require(MISSING_NAME)?);
    let query = acl_query("/v1/acl/auth-method/", name.as_str());
    let key = AclKey::AuthMethod(name);
    let render = move |view: View<'_>, layout| {
        let stored = view.state().acl().object(&key);
        json::found_to_vec(stored.and_then(|stored| AuthMethodEntry::from_stored(stored, true)), layout)
    };
    let missing = ApiError::not_found(format!("Requested auth method does not exist: {ACL_NOT_FOUND}"));
    respond_if_found(&read, query, render, missing).await
}

async fn create_method(
    context: Authorized<ServerContext>,
    login_state: Extension<Arc<LoginState>>,
    query: Query,
    body: Bytes,
) -> Result<JsonBody, Error> {
    put_method(context, PathTail(String::new()), login_state, query, body).await
}

/// Creates or replaces an auth method. Fetches its keys first, so that a mistyped URL fails now instead of at login.
async fn put_method(
    context: Authorized<ServerContext>,
    PathTail(name): PathTail,
    Extension(login_state): Extension<Arc<LoginState>>,
    query: Query,
    body: Bytes,
) -> Result<JsonBody, Error> {
    let body = AuthMethodBody::decode(&body)?;
    let name = body.name_for(&name)?;
    let state = context.dc.replica.confirmed_state().await?;
    let (method, config) = body.into_method(&name, state.acl().auth_method(&name))?;
    let checked = match &config {
        AuthMethodConfig::Jwt(jwt) => {
            Box::pin(login_state.verifier.check_source(&jwt.keys)).await.map_err(|it| it.to_string())
        }
        AuthMethodConfig::Kubernetes(review) => Box::pin(check_review_config(review)).await,
        AuthMethodConfig::Oidc(_) if method.creates_global_tokens() && !context.is_primary() => Err(format!(
            "only the primary datacenter creates global tokens: define the method once in {}, from where it serves \
             all trusted datacenters, or set TokenLocality to local",
            context.primary_datacenter()
        )),
        AuthMethodConfig::Oidc(oidc) => {
            let checked = Box::pin(login_state.providers.check(&oidc.client)).await;
            checked.map_err(|reason| format!("error checking OIDCDiscoveryURL: {reason}"))
        }
    };
    checked.map_err(|reason| ApiError::server_error(format!("Invalid Auth Method: {reason}")))?;

    let render = |stored: &_, _: &_, layout| json::found_to_vec(AuthMethodEntry::from_stored(stored, true), layout);
    context.put_acl_object(AclObject::AuthMethod(method), true, query.layout, render).await
}

/// Deletes an auth method together with its binding rules and the tokens it created.
async fn delete_method(context: Authorized<ServerContext>, name: PathTail, query: Query) -> Result<JsonBody, Error> {
    let name = FoldedName::new(name.require(MISSING_NAME)?);
    context.remove_acl_object(AclKey::AuthMethod(name), "auth method", query.layout).await
}
