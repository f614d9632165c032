//! Handlers for `/v1/tribune/invitations`, which create, list and revoke invitations.
//!
//! A secret exists only in the response that creates it, and that response never passes through another datacenter.

use axum::Router;
use axum::response::{IntoResponse, Response};
use http::header::CACHE_CONTROL;
use tribune_api::acl::{ACL_DISABLED, parse_acl_id};
use tribune_api::invitation::{INVITATION_ADDRESSES_MAX, InvitationBody, InvitationCode, InvitationRequest};
use tribune_api::{ApiError, json};
use tribune_core::acl::{AclChange, AclObject, Invitation, InvitedRole, SecretHash, TokenSecret};
use tribune_core::{Command, Timestamp};

use super::{new_acl_id, now, require_agreed_time};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::forwarded_call::{ForwardedCall, VIA};
use crate::response::JsonBody;
use crate::routing::{delete, get, post};
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/tribune/invitations", get(list_invitations).merge(post(create_invitation)))
        .route("/v1/tribune/invitations/{*id}", delete(revoke_invitation))
}

async fn list_invitations(context: Authorized<ServerContext>, query: Query) -> Result<Response, Error> {
    require_acls(&context)?;
    let state = context.dc.replica.confirmed_state().await?;
    let mut invitations: Vec<&Invitation> = state.acl().invitations().collect();
    invitations.sort_by_key(|invitation| invitation.created);
    let now = now();
    let bodies: Vec<_> = invitations.into_iter().map(|invitation| InvitationBody::new(invitation, now)).collect();
    Ok(uncacheable(json::list_to_vec(bodies, query.layout)?.into()))
}

async fn create_invitation(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<Response, Error> {
    require_acls(&context)?;
    require_local_caller(&context, &call)?;
    let request = InvitationRequest::decode(&call.body, &context.dc.config.name)?;
    if matches!(request.role, InvitedRole::Datacenter { .. }) {
        require_primary(&context).await?;
    }

    require_agreed_time().await?;
    let created = now();
    let code = new_code(&context, &request, created)?;
    let invitation = Invitation {
        id: code.id.clone(),
        secret: SecretHash::of(&code.secret),
        role: request.role,
        uses_max: request.uses_max,
        uses: 0,
        last_user: "".into(),
        created,
        expires: code.expires,
        is_revoked: false,
        replaces: request.replaces.into(),
        origin: context.origin_of_offspring().await?,
    };
    let body = InvitationBody { code: code.encode(), ..InvitationBody::new(&invitation, created) };
    let change = AclChange::Put { object: AclObject::Invitation(invitation), is_new: true };
    context.apply(Command::Acl(Box::new(change))).await?;
    Ok(uncacheable(json::to_vec(&body, query.layout)?.into()))
}

async fn revoke_invitation(context: Authorized<ServerContext>, id: PathTail, query: Query) -> Result<JsonBody, Error> {
    require_acls(&context)?;
    let id = parse_acl_id(id.require("Missing invitation ID")?)?;
    context.apply_and_confirm(Command::Acl(Box::new(AclChange::RevokeInvitation(id))), query.layout).await
}

/// Forbids browsers and proxies to store a response, which has a secret or a status that must be current.
fn uncacheable(body: JsonBody) -> Response {
    ([(CACHE_CONTROL, "no-store")], body).into_response()
}

/// Builds an invitation with a new ID and a secret of 256 random bits.
fn new_code(context: &ServerContext, request: &InvitationRequest, now: Timestamp) -> Result<InvitationCode, Error> {
    let endpoint = context.server.invitation_endpoint(&request.role)?;
    let addresses = if request.addresses.is_empty() { &endpoint.addresses } else { &request.addresses };
    let [high, low]: [u128; 2] = rand::random();
    let code = InvitationCode {
        role: request.role.clone(),
        datacenter: context.dc.config.name.clone(),
        domain: endpoint.domain.clone(),
        addresses: addresses.iter().take(INVITATION_ADDRESSES_MAX).cloned().collect(),
        ca_hash: endpoint.ca_hash,
        id: new_acl_id(),
        secret: TokenSecret::new(format!("{high:032x}{low:032x}")),
        expires: now.saturating_add(request.ttl),
    };

    // The request is valid, but the settings of the servers may yield a line that no host would accept.
    if let Err(error) = InvitationCode::parse(&code.encode()) {
        let text = format!(
            "one of these is too long or invalid for an invitation: datacenter {:?}, domain {:?}, addresses {:?}. \
             Correct the settings of the servers, or specify addresses with -address",
            code.datacenter.as_str(),
            code.domain,
            code.addresses
        );
        return Err(ApiError::bad_request(text).with_detail(error).into());
    }
    Ok(code)
}

/// Like the check of the other ACL routes, but names the setting.
fn require_acls(context: &ServerContext) -> Result<(), ApiError> {
    if context.dc.authorizer.default_policy().is_none() {
        return Err(ApiError::new(401, format!("{ACL_DISABLED}: invitations need acl.enabled = true on the servers")));
    }
    Ok(())
}

/// Refuses a request from another datacenter, whose servers and relays would see the secret. With the invitation of a
/// server they could fetch this datacenter's signing key. The origin is only a claim, but the gateway sets `VIA`.
fn require_local_caller(context: &Authorized<ServerContext>, call: &ForwardedCall) -> Result<(), ApiError> {
    let own = &context.dc.config.name;
    if call.headers.contains_key(VIA) || context.origin.datacenter != *own {
        let text = format!("an invitation cannot be created from another datacenter: use an agent of {own}");
        return Err(ApiError::bad_request(text));
    }
    Ok(())
}

/// Refuses instead of forwarding, because the secret would return through this datacenter.
async fn require_primary(context: &ServerContext) -> Result<(), Error> {
    let state = context.dc.replica.confirmed_state().await?;
    let primary = state.federation().primary(&context.dc.config.primary_datacenter);
    if *primary != context.dc.config.name {
        let text = format!("only the primary datacenter invites datacenters: run this on a server of {primary}");
        return Err(ApiError::bad_request(text).into());
    }
    Ok(())
}
