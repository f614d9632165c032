//! Handlers for `/v1/acl/role/…` and `/v1/acl/roles`.

use axum::Router;
use axum::response::Response;
use tribune_api::acl::{ACL_NOT_FOUND, RoleBody, RoleJson, parse_acl_id};
use tribune_api::{ApiError, json};
use tribune_core::acl::{AclKey, AclObject};
use tribune_core::state::View;

use super::{acl_query, new_acl_id, respond_if_found};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::forwarded_call::ForwardedCall;
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routing::{delete, get, put};
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/acl/roles", get(list_roles))
        .route("/v1/acl/role", put(create_role))
        .route("/v1/acl/role/{*id}", get(get_role).merge(put(update_role)).merge(delete(delete_role)))
        .route("/v1/acl/role/name/{*name}", get(get_role_by_name))
}

async fn list_roles(read: DatacenterRead) -> Result<Response, Error> {
    let policy = read.query.get_non_empty("policy").map(str::to_lowercase);
    let mut query = acl_query("/v1/acl/roles", "");
    query.add_parameter("policy", policy.as_deref().unwrap_or_default());
    let list = move |view: View<'_>, layout| {
        let acl = view.state().acl();
        let is_linked = |role: &RoleJson<'_>| policy.as_deref().is_none_or(|id| role.has_policy(id));
        let roles = acl.roles().filter_map(|stored| RoleJson::from_stored(stored, acl));
        let mut roles: Vec<_> = roles.filter(is_linked).collect();
        roles.sort_by_key(RoleJson::name);
        json::list_to_vec(roles, layout)
    };
    read.respond_without_consistency(query, list).await
}

async fn get_role(PathTail(id): PathTail, read: DatacenterRead) -> Result<Response, Error> {
    if id.is_empty() {
        return Err(ApiError::bad_request("Missing role ID").into());
    }
    let key = AclKey::Role(parse_acl_id(&id)?);
    let render = move |view: View<'_>, layout| {
        let acl = view.state().acl();
        json::found_to_vec(acl.object(&key).and_then(|stored| RoleJson::from_stored(stored, acl)), layout)
    };
    respond_if_found(&read, acl_query("/v1/acl/role/", &id.to_lowercase()), render, no_such_role()).await
}

async fn get_role_by_name(name: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let name = name.require_acl_name("Missing role Name")?.to_lowercase();
    let query = acl_query("/v1/acl/role/name/", &name);
    let render = move |view: View<'_>, layout| {
        let acl = view.state().acl();
        let key = acl.role_named(&name).map(|role| AclKey::Role(role.id.clone()));
        let stored = key.and_then(|key| acl.object(&key));
        json::found_to_vec(stored.and_then(|stored| RoleJson::from_stored(stored, acl)), layout)
    };
    respond_if_found(&read, query, render, no_such_role()).await
}

fn no_such_role() -> ApiError {
    ApiError::not_found(format!("Requested role does not exist: {ACL_NOT_FOUND}"))
}

async fn create_role(context: Authorized<ServerContext>, query: Query, call: ForwardedCall) -> Result<JsonBody, Error> {
    put_role(&context, &query, "", call).await
}

async fn update_role(
    context: Authorized<ServerContext>,
    PathTail(id): PathTail,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    put_role(&context, &query, &id, call).await
}

/// Updates a role, or creates one if `id` is empty.
async fn put_role(
    context: &Authorized<ServerContext>,
    query: &Query,
    id: &str,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let body = RoleBody::decode(&call.body)?;
    body.require_id(id)?;
    context.forward_unless_primary(call).await?;
    let state = context.dc.replica.confirmed_state().await?;
    let role = match id {
        "" => body.into_new(new_acl_id(), state.acl())?,
        id => body.into_changed(id, state.acl())?,
    };
    let stored = context.put_acl_object(AclObject::Role(role), id.is_empty(), query.layout, |stored, acl, layout| {
        json::found_to_vec(RoleJson::from_stored(stored, acl), layout)
    });
    stored.await
}

async fn delete_role(
    context: Authorized<ServerContext>,
    id: PathTail,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let id = parse_acl_id(id.require("Missing role ID")?)?;
    context.forward_unless_primary(call).await?;
    context.remove_acl_object(AclKey::Role(id), "role", query.layout).await
}
