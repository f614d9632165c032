//! Handlers for `/v1/acl/login`, which exchanges an external credential for a token, and `/v1/acl/logout`, which
//! deletes that token.

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::{Extension, Router};
use bytes::Bytes;
use tribune_api::acl::{ACL_NOT_FOUND, AuthMethodConfig, LoginBody, TokenJson, VerifiedLogin};
use tribune_api::{ApiError, json};
use tribune_auth::jwt::JwtVerifier;
use tribune_auth::kubernetes::{TokenReviewError, review_token};
use tribune_auth::oidc::{ProviderCache, UsedAttempts};
use tribune_core::acl::{AclChange, AclId, AclKey, AclObject, AclRefusal, AuthMethod, LoginClaims, TokenReviewConfig};
use tribune_core::{Authority, Command, CommandOutcome, CommandRefusal, State, Timestamp};
use tribune_net::ClientAddress;

use super::login_limiter::LoginLimiter;
use super::token::new_token_ids;
use super::{auth_method, binding_rule, now, require_agreed_time, sign_in};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::forwarded_call::ForwardedCall;
use crate::response::JsonBody;
use crate::routing::post;
use crate::server_context::ServerContext;

/// Returns the routes for logins, auth methods and binding rules.
pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    let routes = Router::new().route("/v1/acl/login", post(log_in)).route("/v1/acl/logout", post(log_out));
    let routes = routes.merge(auth_method::routes()).merge(binding_rule::routes()).merge(sign_in::routes());
    routes.route_layer(Extension(Arc::<LoginState>::default()))
}

/// State shared by all logins.
#[derive(Default)]
pub(super) struct LoginState {
    /// Verifies bearer tokens.
    pub(super) verifier: JwtVerifier,
    /// Limits the logins with a bearer token.
    programs: LoginLimiter,
    /// Limits the sign-ins of people separately, so that a provider that hangs holds up no program.
    pub(super) people: LoginLimiter,
    pub(super) providers: ProviderCache,
    pub(super) used_attempts: UsedAttempts,
}

async fn log_in(
    context: Authorized<ServerContext>,
    Extension(login_state): Extension<Arc<LoginState>>,
    client: Option<Extension<ClientAddress>>,
    query: Query,
    body: Bytes,
) -> Result<JsonBody, Error> {
    let body = LoginBody::decode(&body)?;
    refuse_in_rehearsal(&context)?;
    let client = client.map_or(Ipv4Addr::UNSPECIFIED.into(), |Extension(client)| client.0);
    let _permit = login_state.programs.wait_for_turn(client).await?;
    require_agreed_time().await?;
    let state = context.dc.replica.confirmed_state().await?;
    let method = state.acl().auth_method(&body.auth_method).ok_or_else(unknown)?;
    if method.creates_global_tokens() && !context.is_primary() {
        let text = "creating global tokens via auth methods is only permitted in the primary datacenter";
        return Err(ApiError::server_error(text).into());
    }

    let claims = verify_bearer_token(&login_state.verifier, method, &body.bearer_token, now()).await?;
    let login = VerifiedLogin { ids: new_token_ids(), claims, person: None, meta: body.meta };
    let accessor = store_token(&context, method, login).await?;
    let state = context.state_after_write().await;
    Ok(json::to_vec(&new_token_json(&state, &accessor)?, query.layout)?.into())
}

/// Fails in a rehearsal, whose auth methods are those of the real datacenter, with its credentials.
pub(super) fn refuse_in_rehearsal(context: &ServerContext) -> Result<(), ApiError> {
    let Some(published) = context.server.agent_ca() else { return Ok(()) };
    if published.borrow().as_ref().is_some_and(|ca| ca.is_rehearsal) {
        let text = "Permission denied: this is a rehearsal copy, which accepts no logins; use an existing token";
        return Err(ApiError::new(403, text));
    }
    Ok(())
}

fn unknown() -> ApiError {
    ApiError::new(403, ACL_NOT_FOUND)
}

/// Verifies a bearer token against the auth method and returns its claims.
async fn verify_bearer_token(
    verifier: &JwtVerifier,
    method: &AuthMethod,
    bearer_token: &str,
    now: Timestamp,
) -> Result<LoginClaims, ApiError> {
    if bearer_token.is_empty() {
        return Err(ApiError::new(403, "missing jwt"));
    }

    let config = match AuthMethodConfig::of_method(method).map_err(ApiError::server_error)? {
        AuthMethodConfig::Jwt(config) => config,
        AuthMethodConfig::Kubernetes(config) => return Box::pin(review_bearer_token(&config, bearer_token)).await,
        // An ID token that was issued for another sign-in, or has leaked from one, must not be enough.
        AuthMethodConfig::Oidc(_) => {
            let text = "an auth method of type oidc takes no bearer token: run `tribune login` without one";
            return Err(ApiError::bad_request(text));
        }
    };
    let claims = Box::pin(verifier.verify(bearer_token, &config.keys, &config.algorithms)).await;
    let claims = claims.map_err(|error| match error {
        // Only operators should learn which hosts a server can reach, so the cause goes to the log.
        tribune_auth::jwt::Error::KeysUnavailable(reason) => {
            ApiError::server_error("failed to fetch the auth method's keys: try again").with_detail(reason)
        }
        refused => ApiError::new(403, refused.to_string()),
    })?;
    config.read_claims(&claims, now).map_err(|refused| ApiError::new(403, refused.to_string()))
}

async fn review_bearer_token(config: &TokenReviewConfig, bearer_token: &str) -> Result<LoginClaims, ApiError> {
    match review_token(config, bearer_token).await {
        Ok(account) => Ok(LoginClaims { service_account: Some(account), ..LoginClaims::default() }),
        Err(TokenReviewError::Rejected(reason)) => Err(ApiError::new(403, reason)),
        Err(TokenReviewError::Unavailable(reason)) => {
            Err(ApiError::server_error("failed to have Kubernetes review the token: try again").with_detail(reason))
        }
    }
}

/// Creates the token of a login by the current binding rules, and returns its accessor.
pub(super) async fn store_token(
    context: &Authorized<ServerContext>,
    verifying_method: &AuthMethod,
    login: VerifiedLogin,
) -> Result<AclId, Error> {
    let state = context.dc.replica.confirmed_state().await?;
    // Fetching the keys may have taken seconds, during which they may have been revoked.
    if state.acl().auth_method(&verifying_method.name) != Some(verifying_method) {
        return Err(ApiError::server_error("the auth method changed during the login: try again").into());
    }
    let granted = state.acl().grants_of_login(&verifying_method.name, &login.claims, &context.dc.config.name);
    let granted = granted.map_err(|refused| ApiError::new(403, refused.to_string()))?;
    let token = login.into_token(verifying_method, granted, now())?;

    let accessor = token.accessor.clone();
    let command = Command::Acl(Box::new(AclChange::Put { object: AclObject::Token(token), is_new: true }));
    // The verified credential is the only authorization for this write.
    match context.propose_unrestricted(command).await? {
        CommandOutcome::Refused(CommandRefusal::Acl(AclRefusal::Missing(_))) => Err(unknown().into()),
        CommandOutcome::Refused(refusal) => Err(ApiError::from(refusal).into()),
        CommandOutcome::Applied | CommandOutcome::Unchanged | CommandOutcome::Transacted { .. } => Ok(accessor),
    }
}

/// Returns the token that a login has created, with its secret.
pub(super) fn new_token_json<'a>(state: &'a State, accessor: &AclId) -> Result<TokenJson<'a>, ApiError> {
    let acl = state.acl();
    let stored = acl.object(&AclKey::Token(accessor.clone()));
    stored.and_then(|stored| TokenJson::from_stored(stored, acl, true)).ok_or_else(super::written_but_unreadable)
}

/// Deletes the caller's token if it was created by a login.
async fn log_out(context: Authorized<ServerContext>, query: Query, call: ForwardedCall) -> Result<JsonBody, Error> {
    let accessor = match &context.authority {
        Authority::Token(token) => token.accessor.as_ref(),
        Authority::Unrestricted | Authority::Anonymous | Authority::Bearer(_) => None,
    };
    let accessor = accessor.ok_or_else(unknown)?;
    let state = context.dc.replica.confirmed_state().await?;
    let token = state.acl().token(accessor).ok_or_else(unknown)?;
    if token.auth_method.is_none() {
        return Err(ApiError::new(403, "Permission denied").into());
    }

    if !token.is_local {
        context.forward_unless_primary(call).await?;
    }

    let command = Command::Acl(Box::new(AclChange::Remove(vec![AclKey::Token(accessor.clone())])));
    context.propose_unrestricted(command).await?;
    Ok(json::to_vec(&true, query.layout)?.into())
}
