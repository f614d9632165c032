//! Handlers for `/v1/acl/binding-rule/…` and `/v1/acl/binding-rules`.

use axum::Router;
use axum::response::Response;
use bytes::Bytes;
use tribune_api::acl::{ACL_NOT_FOUND, BindingRuleBody, BindingRuleEntry, parse_acl_id};
use tribune_api::{ApiError, json};
use tribune_core::acl::{AclKey, AclObject};
use tribune_core::state::View;

use super::{acl_query, new_acl_id, respond_if_found};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routing::{delete, get, put};
use crate::server_context::ServerContext;

const MISSING_ID: &str = "Missing binding rule ID";

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/acl/binding-rules", get(list_rules))
        .route("/v1/acl/binding-rule", put(create_rule))
        .route("/v1/acl/binding-rule/{*id}", get(get_rule).merge(put(put_rule)).merge(delete(delete_rule)))
}

async fn list_rules(read: DatacenterRead) -> Result<Response, Error> {
    let method = read.query.get_non_empty("authmethod").map(str::to_owned);
    let query = acl_query("/v1/acl/binding-rules", method.as_deref().unwrap_or_default());
    let list = move |view: View<'_>, layout| {
        let is_listed =
            |rule: &BindingRuleEntry| method.as_deref().is_none_or(|name| rule.auth_method.eq_ignore_ascii_case(name));
        let rules = view.state().acl().binding_rules().filter_map(BindingRuleEntry::from_stored);
        json::list_to_vec(rules.filter(is_listed), layout)
    };
    read.respond_without_consistency(query, list).await
}

async fn get_rule(id: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let id = parse_acl_id(id.require(MISSING_ID)?)?;
    let query = acl_query("/v1/acl/binding-rule/", id.as_str());
    let key = AclKey::BindingRule(id);
    let render = move |view: View<'_>, layout| {
        json::found_to_vec(view.state().acl().object(&key).and_then(BindingRuleEntry::from_stored), layout)
    };
    let missing = ApiError::not_found(format!("Requested binding rule does not exist: {ACL_NOT_FOUND}"));
    respond_if_found(&read, query, render, missing).await
}

async fn create_rule(context: Authorized<ServerContext>, query: Query, body: Bytes) -> Result<JsonBody, Error> {
    put_rule(context, PathTail(String::new()), query, body).await
}

/// Updates a binding rule, or creates one if the path has no ID.
async fn put_rule(
    context: Authorized<ServerContext>,
    PathTail(id): PathTail,
    query: Query,
    body: Bytes,
) -> Result<JsonBody, Error> {
    let body = BindingRuleBody::decode(&body)?;
    body.require_id(&id)?;
    let state = context.dc.replica.confirmed_state().await?;
    let rule = match id.as_str() {
        "" => body.into_rule(new_acl_id(), state.acl())?,
        id => body.into_changed(id, state.acl())?,
    };
    let render = |stored: &_, _: &_, layout| json::found_to_vec(BindingRuleEntry::from_stored(stored), layout);
    context.put_acl_object(AclObject::BindingRule(rule), id.is_empty(), query.layout, render).await
}

async fn delete_rule(context: Authorized<ServerContext>, id: PathTail, query: Query) -> Result<JsonBody, Error> {
    let id = parse_acl_id(id.require(MISSING_ID)?)?;
    context.remove_acl_object(AclKey::BindingRule(id), "binding rule", query.layout).await
}
