//! Handlers for `/v1/acl/token/…` and `/v1/acl/tokens`.

use axum::Router;
use axum::response::Response;
use tribune_api::acl::{
    ACL_NOT_FOUND, ExpandedTokenJson, NewTokenIds, TokenBody, TokenFilter, TokenJson, parse_acl_id, refuse_token_delete,
};
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, AclId, AclKey, AclObject, AclToken, Resource, TokenSecret};
use tribune_core::state::{AclTable, View};
use tribune_core::{Authority, Timestamp, Topic};
use uuid::Uuid;

use super::primary_secrets::{needs_primary_secrets, respond_with_primary_secrets};
use super::{access_scope, acl_query, new_acl_id, now, refuse_if_empty, require_agreed_time, respond_if_found};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::forwarded_call::ForwardedCall;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routing::{delete, get, put};
use crate::server_context::ServerContext;

const MISSING_ID: &str = "Missing token ID";

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/acl/tokens", get(list_tokens))
        .route("/v1/acl/token", put(create_token))
        .route("/v1/acl/token/{*id}", get(get_token).merge(put(update_or_clone_token)).merge(delete(delete_token)))
        .route("/v1/acl/token/self", get(get_own_token))
}

/// Generates the IDs for a new token.
pub(super) fn new_token_ids() -> NewTokenIds {
    NewTokenIds { accessor: new_acl_id(), secret: TokenSecret::new(Uuid::new_v4().to_string()) }
}

/// Returns the accessor ID of the caller's token.
pub(super) fn own_accessor(caller: &Authority) -> Option<AclId> {
    match caller {
        Authority::Token(token) => token.accessor.clone(),
        Authority::Unrestricted | Authority::Anonymous | Authority::Bearer(_) => None,
    }
}

/// Returns a token unless it is missing or expired.
pub(super) fn find_token<'a>(acl: &'a AclTable, accessor: &AclId, now: Timestamp) -> Option<&'a AclToken> {
    acl.token(accessor).filter(|token| token.is_valid(now))
}

/// The secrets that are visible to a caller with `acl:write`.
#[derive(Debug, Clone, Copy)]
struct ShownSecrets {
    /// Whether the secrets of global tokens are visible too.
    of_shared_tokens: bool,
}

impl ShownSecrets {
    /// Determines the caller's visibility and adds it to the cache key, so that only callers that see the same secrets
    /// share a response.
    fn for_caller(read: &DatacenterRead, query: &mut CacheableQuery) -> Self {
        let of_shared_tokens = read.context.may_see_shared_secrets();
        if !of_shared_tokens {
            query.add_parameter("secrets", "local");
        }
        Self { of_shared_tokens }
    }

    fn include(self, token: &AclToken, caller: &Authority) -> bool {
        caller.allows(Resource::Acl, "", Access::Write) && (self.of_shared_tokens || token.is_local)
    }
}

async fn list_tokens(read: DatacenterRead, call: ForwardedCall) -> Result<Response, Error> {
    let parameter = |name: &str| read.query.get_non_empty(name).map(str::to_owned);
    let filter = TokenFilter {
        policy: parameter("policy"),
        role: parameter("role"),
        auth_method: parameter("authmethod"),
        service: parameter("servicename"),
    };
    filter.check()?;

    let state = read.read_state().await?;
    let now = now();
    let mut query = acl_query("/v1/acl/tokens", "");
    for (name, value) in [
        ("policy", &filter.policy),
        ("role", &filter.role),
        ("authmethod", &filter.auth_method),
        ("servicename", &filter.service),
    ] {
        query.add_parameter(name, value.as_deref().unwrap_or_default());
    }

    // Tokens expire in order, so the count identifies the expired tokens that are hidden until they are deleted.
    query.add_parameter("expired", &state.acl().expired_tokens(now).count().to_string());
    let secrets = ShownSecrets::for_caller(&read, &mut query);
    let list = move |view: View<'_>, layout| {
        let acl = view.state().acl();
        let tokens = acl.objects().filter_map(|stored| match &stored.value {
            AclObject::Token(token) if token.is_valid(now) && filter.matches(token) => {
                TokenJson::from_stored(stored, acl, secrets.include(token, view.authority()))
            }
            _ => None,
        });
        json::list_to_vec(tokens, layout)
    };
    if secrets.of_shared_tokens && needs_primary_secrets(&read) {
        return respond_with_primary_secrets(&read, query, list, call).await;
    }

    let mut response = read.respond_from(state, query, list).await?;
    response.headers_mut().remove(crate::read::blocking::EFFECTIVE_CONSISTENCY);
    Ok(response)
}

async fn get_token(PathTail(id): PathTail, read: DatacenterRead, call: ForwardedCall) -> Result<Response, Error> {
    if id.is_empty() {
        return Err(ApiError::bad_request(MISSING_ID).into());
    }
    let accessor = parse_acl_id(&id)?;
    respond_with_token(&read, acl_query("/v1/acl/token/", accessor.as_str()), accessor, Some(call)).await
}

/// Returns the caller's own token. Knowing the secret is sufficient authorization.
async fn get_own_token(read: DatacenterRead) -> Result<Response, Error> {
    let accessor = own_accessor(&read.context.authority).ok_or_else(|| ApiError::new(403, ACL_NOT_FOUND))?;
    // Callers with the same permissions normally share responses, so key this one by accessor ID.
    let query = CacheableQuery::new("/v1/acl/token/self", accessor.as_str(), Topic::Acl);
    respond_with_token(&read, query, accessor, None).await
}

/// Responds with a token. `call` is the request for the primary datacenter. It is `None` for a read of the caller's own
/// token, which shows the presented secret.
async fn respond_with_token(
    read: &DatacenterRead,
    mut query: CacheableQuery,
    accessor: AclId,
    call: Option<ForwardedCall>,
) -> Result<Response, Error> {
    let is_expanded = read.query.has_flag("expanded");
    if is_expanded {
        query.add_parameter("expanded", "");
    }
    let now = now();
    if read.read_state().await?.acl().token(&accessor).is_some_and(|token| !token.is_valid(now)) {
        query.add_parameter("expired", "");
    }

    let scope = access_scope(&read.context);
    let down_policy = read.dc.config.acl_down_policy.clone();
    let node = read.dc.config.acl_resolved_by.clone();
    let secrets = ShownSecrets::for_caller(read, &mut query);
    let presented = if call.is_none() { read.context.authority.secret().cloned() } else { None };
    let render = move |view: View<'_>, layout| {
        let acl = view.state().acl();
        let Some(token) = find_token(acl, &accessor, now) else { return Ok(Vec::new()) };
        let shows_secret = secrets.include(token, view.authority());
        let stored = acl.object(&AclKey::Token(accessor.clone()));
        let shown = stored.and_then(|stored| TokenJson::from_stored(stored, acl, shows_secret));
        let Some(mut shown) = shown else { return Ok(Vec::new()) };
        if let Some(presented) = presented.as_ref().filter(|presented| token.secret.matches(presented)) {
            shown = shown.with_secret(presented);
        }
        if !is_expanded {
            return json::to_vec(&shown, layout);
        }
        json::to_vec(&ExpandedTokenJson::new(shown, token, acl, &scope, &down_policy, &node), layout)
    };

    let missing = ApiError::new(403, format!("token does not exist: {ACL_NOT_FOUND}"));
    match call {
        Some(call) if secrets.of_shared_tokens && needs_primary_secrets(read) => {
            Ok(refuse_if_empty(respond_with_primary_secrets(read, query, render, call).await?, missing))
        }
        unused => {
            // A blocking query must not hold the request while it waits.
            drop(unused);
            respond_if_found(read, query, render, missing).await
        }
    }
}

async fn create_token(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let body = TokenBody::decode(&call.body)?;
    if !body.is_local {
        // The primary would refuse too, but it may be unreachable, and cannot tell that a local token would work.
        if !context.may_see_shared_secrets() {
            let text = format!(
                "Permission denied: the token is local to {own}, and cannot create a global one; add -local \
                 (\"Local\": true) for a token of {own}, or run this on a server of {primary}",
                own = context.dc.name(),
                primary = context.primary_datacenter()
            );
            return Err(ApiError::new(403, text).into());
        }
        context.forward_unless_primary(call).await?;
    }
    if body.has_expiry() {
        require_agreed_time().await?;
    }
    let state = context.dc.replica.confirmed_state().await?;
    let token = body.into_new(new_token_ids(), state.acl(), now())?;
    put_token(&context, token, true, &query).await
}

async fn put_token(
    context: &Authorized<ServerContext>,
    token: AclToken,
    is_new: bool,
    query: &Query,
) -> Result<JsonBody, Error> {
    let stored = context.put_acl_object(AclObject::Token(token), is_new, query.layout, |stored, acl, layout| {
        json::found_to_vec(TokenJson::from_stored(stored, acl, true), layout)
    });
    stored.await
}

/// Updates a token, or clones it if the path ends in `/clone`.
async fn update_or_clone_token(
    context: Authorized<ServerContext>,
    PathTail(path): PathTail,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    if path.is_empty() {
        return create_token(context, query, call).await;
    }
    let (id, is_clone) = path.strip_suffix("/clone").map_or((path.as_str(), false), |id| (id, true));
    let body = TokenBody::decode(&call.body)?;
    if !is_clone {
        body.require_accessor(id)?;
    }

    let accessor = parse_acl_id(id)?;
    forward_unless_local_token(&context, &accessor, call).await?;
    let state = context.dc.replica.confirmed_state().await?;
    let old = find_token(state.acl(), &accessor, now());
    if is_clone {
        let old = old.ok_or_else(|| ApiError::new(403, ACL_NOT_FOUND))?;
        return put_token(&context, body.into_clone(old, new_token_ids(), now())?, true, &query).await;
    }

    let old = old.ok_or_else(|| ApiError::server_error(format!("Cannot find token \"{accessor}\"")))?;
    put_token(&context, body.into_changed(old, state.acl())?, false, &query).await
}

async fn delete_token(
    context: Authorized<ServerContext>,
    id: PathTail,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let id = id.require(MISSING_ID)?;
    let invalid = |_| ApiError::server_error("Accessor ID is missing or an invalid UUID");
    let accessor = AclId::new(id).map_err(invalid)?;
    refuse_token_delete(&accessor, own_accessor(&context.authority).as_ref())?;
    forward_unless_local_token(&context, &accessor, call).await?;
    // The server would stay in Raft with the CA key, but could follow no rotation.
    if let Some(server) = context.dc.replica.state().acl().host(&accessor).filter(|host| host.is_server) {
        let text = format!("this token is the identity of a server. To remove that: tribune expel {}", server.node);
        return Err(ApiError::bad_request(text).into());
    }
    context.remove_acl_object(AclKey::Token(accessor), "token", query.layout).await
}

/// Forwards a token write to the primary datacenter unless the token is local.
async fn forward_unless_local_token(
    context: &Authorized<ServerContext>,
    accessor: &AclId,
    call: ForwardedCall,
) -> Result<(), Error> {
    let state = context.dc.replica.confirmed_state().await?;
    if state.acl().is_host_operator(accessor) {
        let text =
            "this token stands for the operator socket of a host. It is fixed, and ends with: tribune expel NODE";
        return Err(ApiError::bad_request(text).into());
    }
    if state.acl().token(accessor).is_some_and(|token| token.is_local) {
        return Ok(());
    }
    context.forward_unless_primary(call).await
}
