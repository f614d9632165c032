//! Handlers for `/v1/acl/policy/…` and `/v1/acl/policies`.

use axum::Router;
use axum::response::{IntoResponse, Response};
use http::{HeaderName, HeaderValue};
use tracing::warn;
use tribune_api::acl::{
    ACL_NOT_FOUND, PolicyBody, PolicyJson, PolicyListEntryJson, RightsChangeJson, lint_rules, parse_acl_id,
    refuse_policy_delete,
};
use tribune_api::{ApiError, headers, json};
use tribune_core::acl::{AclKey, AclObject};
use tribune_core::state::View;

use super::{access_scope, acl_query, new_acl_id, now, respond_if_found};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::forwarded_call::ForwardedCall;
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routing::{delete, get, put};
use crate::server_context::ServerContext;

/// Response header with lint warnings about a policy.
const POLICY_WARNINGS: HeaderName = HeaderName::from_static(headers::POLICY_WARNINGS);

/// Maximum number of warnings per response. The first few are enough to prompt a review of the rules.
const WARNINGS_MAX: usize = 10;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/acl/policies", get(list_policies))
        .route("/v1/acl/policy", put(create_policy))
        .route("/v1/acl/policy/{*id}", get(get_policy).merge(put(update_policy)).merge(delete(delete_policy)))
        .route("/v1/acl/policy/name/{*name}", get(get_policy_by_name))
}

async fn list_policies(read: DatacenterRead) -> Result<Response, Error> {
    let list = |view: View<'_>, layout| {
        let objects = view.state().acl().policies();
        let mut policies: Vec<_> = objects.filter_map(PolicyListEntryJson::from_stored).collect();
        policies.sort_by_key(PolicyListEntryJson::name);
        json::list_to_vec(policies, layout)
    };
    read.respond_without_consistency(acl_query("/v1/acl/policies", ""), list).await
}

async fn get_policy(PathTail(id): PathTail, read: DatacenterRead) -> Result<Response, Error> {
    if id.is_empty() {
        return Err(ApiError::bad_request("Missing policy ID").into());
    }
    let key = AclKey::Policy(parse_acl_id(&id)?);
    let render = move |view: View<'_>, layout| {
        json::found_to_vec(view.state().acl().object(&key).and_then(PolicyJson::from_stored), layout)
    };
    respond_if_found(&read, acl_query("/v1/acl/policy/", &id.to_lowercase()), render, no_such_policy()).await
}

async fn get_policy_by_name(name: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let name = name.require_acl_name("Missing policy Name")?.to_lowercase();
    let query = acl_query("/v1/acl/policy/name/", &name);
    let render = move |view: View<'_>, layout| {
        let acl = view.state().acl();
        let key = acl.policy_named(&name).map(|policy| AclKey::Policy(policy.id.clone()));
        json::found_to_vec(key.and_then(|key| acl.object(&key)).and_then(PolicyJson::from_stored), layout)
    };
    respond_if_found(&read, query, render, no_such_policy()).await
}

fn no_such_policy() -> ApiError {
    ApiError::not_found(format!("Requested policy does not exist: {ACL_NOT_FOUND}"))
}

async fn create_policy(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<Response, Error> {
    let body = PolicyBody::decode(&call.body)?;
    body.require_no_id()?;
    put_policy(&context, &query, body, None, call).await
}

async fn update_policy(
    context: Authorized<ServerContext>,
    PathTail(id): PathTail,
    query: Query,
    call: ForwardedCall,
) -> Result<Response, Error> {
    if id.is_empty() {
        return create_policy(context, query, call).await;
    }
    let body = PolicyBody::decode(&call.body)?;
    body.require_id(&id)?;
    put_policy(&context, &query, body, Some(&id), call).await
}

/// Updates a policy, or creates one if `id` is `None`. The response carries lint warnings, which `?strict` turns into
/// an error. `?dry-run` stores nothing and lists the tokens whose permissions would change.
async fn put_policy(
    context: &Authorized<ServerContext>,
    query: &Query,
    body: PolicyBody,
    id: Option<&str>,
    call: ForwardedCall,
) -> Result<Response, Error> {
    let warnings = warn_of_rules(&body.rules)?;
    if query.has_flag("strict") && !warnings.is_empty() {
        return Err(ApiError::bad_request(warnings).into());
    }
    let is_dry_run = query.has_flag("dry-run");
    if !is_dry_run {
        context.forward_unless_primary(call).await?;
    }

    let state = context.dc.replica.confirmed_state().await?;
    let policy = match id {
        Some(id) => body.into_changed(id, state.acl())?,
        None => body.into_new(new_acl_id(), state.acl())?,
    };
    if is_dry_run {
        let changes = state.acl().preview_policy(&policy, &access_scope(context), now());
        let body = json::list_to_vec(changes.iter().map(RightsChangeJson::from), query.layout)?;
        return Ok(JsonBody::from(body).into_response());
    }

    let name = policy.name.clone();
    let stored = context.put_acl_object(AclObject::Policy(policy), id.is_none(), query.layout, |stored, _, layout| {
        json::found_to_vec(PolicyJson::from_stored(stored), layout)
    });
    let mut response = stored.await?.into_response();
    if !warnings.is_empty() {
        warn!(policy = %name, warnings, "policy rules have lint warnings");
        // Names may contain characters that are invalid in a header.
        if let Ok(value) = HeaderValue::from_bytes(warnings.as_bytes()) {
            response.headers_mut().insert(POLICY_WARNINGS, value);
        }
    }
    Ok(response)
}

fn warn_of_rules(text: &str) -> Result<String, ApiError> {
    let warnings = lint_rules(text, "rules")?;
    Ok(warnings.iter().take(WARNINGS_MAX).map(ToString::to_string).collect::<Vec<_>>().join("; "))
}

async fn delete_policy(
    context: Authorized<ServerContext>,
    id: PathTail,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let id = parse_acl_id(id.require("Missing policy ID")?)?;
    context.forward_unless_primary(call).await?;
    let state = context.dc.replica.confirmed_state().await?;
    state.acl().policy(&id).map_or(Ok(()), refuse_policy_delete)?;
    context.remove_acl_object(AclKey::Policy(id), "policy", query.layout).await
}
