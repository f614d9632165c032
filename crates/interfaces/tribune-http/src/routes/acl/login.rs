//! Handlers for `/v1/acl/login`, which exchanges an external credential for a token, and `/v1/acl/logout`, which
//! deletes that token.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tribune_api::acl::{ACL_NOT_FOUND, AuthMethodConfig, LoginBody, NewTokenIds, TokenJson};
use tribune_api::{ApiError, json};
use tribune_auth::jwt::JwtVerifier;
use tribune_auth::kubernetes::{TokenReviewError, review_token};
use tribune_core::acl::{
    AclChange, AclKey, AclObject, AclRefusal, AclToken, AuthMethod, LoginClaims, TokenLocality, TokenReviewConfig,
};
use tribune_core::{Authority, Command, CommandOutcome, CommandRefusal, Timestamp, client_network};
use tribune_net::ClientAddress;

use super::token::new_token_ids;
use super::{auth_method, binding_rule, now, require_agreed_time};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::forwarded_call::ForwardedCall;
use crate::response::JsonBody;
use crate::routing::post;
use crate::server_context::ServerContext;

/// Maximum number of concurrent logins per client. Logins are open to anyone, and each costs a signature verification,
/// a write and sometimes a key fetch.
const CLIENT_LOGINS_MAX: usize = 16;

/// Maximum number of concurrent logins across all clients.
const LOGINS_MAX: usize = 256;

/// Maximum time for which a further login waits, as when many programs behind one address start together.
const LOGIN_WAIT_MAX: Duration = Duration::from_secs(10);

/// Returns the routes for logins, auth methods and binding rules.
pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    let routes = Router::new().route("/v1/acl/login", post(log_in)).route("/v1/acl/logout", post(log_out));
    let routes = routes.merge(auth_method::routes()).merge(binding_rule::routes());
    routes.route_layer(Extension(Arc::<LoginState>::default()))
}

/// State shared by all logins.
#[derive(Default)]
pub(super) struct LoginState {
    /// Verifies bearer tokens.
    pub(super) verifier: JwtVerifier,
    /// Number of logins in progress per client.
    under_way: Mutex<BTreeMap<IpAddr, usize>>,
    /// Notified when one of them has ended.
    ended: Notify,
}

/// A guard for a login in progress.
struct LoginPermit<'a> {
    login_state: &'a LoginState,
    client: IpAddr,
}

impl LoginState {
    /// Like [`Self::admit`], but waits for up to [`LOGIN_WAIT_MAX`] while a limit is reached.
    async fn wait_for_turn(&self, client: IpAddr) -> Result<LoginPermit<'_>, ApiError> {
        let until = Instant::now() + LOGIN_WAIT_MAX;
        loop {
            let ended = self.ended.notified();
            let admitted = self.admit(client);
            if admitted.is_ok() || Instant::now() >= until || timeout_at(until, ended).await.is_err() {
                return admitted;
            }
        }
    }

    /// Counts a login until the permit is dropped, or rejects it if a limit is reached.
    fn admit(&self, client: IpAddr) -> Result<LoginPermit<'_>, ApiError> {
        let client = client_network(client);
        let mut under_way = self.under_way.lock();
        let own = under_way.get(&client).copied().unwrap_or_default();
        let all = under_way.values().sum::<usize>();
        if own >= CLIENT_LOGINS_MAX || all >= LOGINS_MAX {
            return Err(ApiError::new(429, "too many concurrent logins: try again"));
        }
        under_way.insert(client, own + 1);
        Ok(LoginPermit { login_state: self, client })
    }
}

impl Drop for LoginPermit<'_> {
    fn drop(&mut self) {
        let mut under_way = self.login_state.under_way.lock();
        if let Some(own) = under_way.get_mut(&self.client) {
            *own -= 1;
        }
        under_way.retain(|_, own| *own > 0);
        drop(under_way);
        self.login_state.ended.notify_waiters();
    }
}

async fn log_in(
    context: Authorized<ServerContext>,
    Extension(login_state): Extension<Arc<LoginState>>,
    client: Option<Extension<ClientAddress>>,
    query: Query,
    body: Bytes,
) -> Result<JsonBody, Error> {
    let body = LoginBody::decode(&body)?;
    if is_rehearsal(&context) {
        // The auth methods are those of the real datacenter, with its credentials for Kubernetes.
        let text = "Permission denied: this is a rehearsal copy, which accepts no logins; use an existing token";
        return Err(ApiError::new(403, text).into());
    }
    let client = client.map_or(Ipv4Addr::UNSPECIFIED.into(), |Extension(client)| client.0);
    let _permit = login_state.wait_for_turn(client).await?;
    require_agreed_time().await?;
    let state = context.dc.replica.confirmed_state().await?;
    let method = state.acl().auth_method(&body.auth_method).ok_or_else(unknown)?;
    if method.token_locality == Some(TokenLocality::Global) && !context.is_primary() {
        let text = "creating global tokens via auth methods is only permitted in the primary datacenter";
        return Err(ApiError::server_error(text).into());
    }

    let claims = verify_bearer_token(&login_state.verifier, method, &body.bearer_token, now()).await?;
    let token = make_token(&context, method, body, &claims).await?;
    let key = AclKey::Token(token.accessor.clone());
    let command = Command::Acl(Box::new(AclChange::Put { object: AclObject::Token(token), is_new: true }));
    // The verified bearer token is the only authorization for this write.
    match context.propose_unrestricted(command).await? {
        CommandOutcome::Refused(CommandRefusal::Acl(AclRefusal::Missing(_))) => return Err(unknown().into()),
        CommandOutcome::Refused(refusal) => return Err(ApiError::from(refusal).into()),
        CommandOutcome::Applied | CommandOutcome::Unchanged | CommandOutcome::Transacted { .. } => {}
    }

    let state = context.state_after_write().await;
    let acl = state.acl();
    let stored = acl.object(&key).and_then(|stored| TokenJson::from_stored(stored, acl, true));
    let stored = stored.ok_or_else(super::written_but_unreadable)?;
    Ok(json::to_vec(&stored, query.layout)?.into())
}

fn is_rehearsal(context: &ServerContext) -> bool {
    let Some(published) = context.server.agent_ca() else { return false };
    published.borrow().as_ref().is_some_and(|ca| ca.is_rehearsal)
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

/// Builds the token for the verified claims, using the current binding rules.
async fn make_token(
    context: &Authorized<ServerContext>,
    verifying_method: &AuthMethod,
    body: LoginBody,
    claims: &LoginClaims,
) -> Result<AclToken, Error> {
    let state = context.dc.replica.confirmed_state().await?;
    // Fetching the keys may have taken seconds, during which they may have been revoked.
    if state.acl().auth_method(&verifying_method.name) != Some(verifying_method) {
        return Err(ApiError::server_error("the auth method changed during the login: try again").into());
    }
    let granted = state.acl().grants_of_login(&verifying_method.name, claims, &context.dc.config.name);
    let granted = granted.map_err(|refused| ApiError::new(403, refused.to_string()))?;
    if granted.is_empty() {
        return Err(ApiError::new(403, "Permission denied").into());
    }
    let NewTokenIds { accessor, secret } = new_token_ids();
    Ok(body.into_token(accessor, secret, verifying_method, granted, now())?)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_keep_others_from_logging_in() {
        let login_state = LoginState::default();
        let of = |client: &str| login_state.admit(client.parse().unwrap());
        let mut permits: Vec<_> = (0..CLIENT_LOGINS_MAX).map(|_| of("10.0.0.1").unwrap()).collect();
        assert_eq!(of("10.0.0.1").err().unwrap().status, 429);
        assert!(of("10.0.0.2").is_ok());
        permits.pop();
        assert!(of("10.0.0.1").is_ok());
        for other in 0..LOGINS_MAX - permits.len() {
            permits.push(of(&format!("10.1.{other}.1")).unwrap());
        }
        assert_eq!(of("10.0.0.3").err().unwrap().status, 429);
        drop(permits);
        assert!(login_state.under_way.lock().is_empty());
    }
}
