//! Handlers with which people sign in at an OpenID provider: `/v1/acl/oidc/…` and `/v1/tribune/sign-in/…`.
//!
//! Only the primary creates global tokens, so a secondary passes on every sign-in that is not for a local method of its
//! own. The leader finishes each one, because it remembers the states that have been used.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use bytes::Bytes;
use serde_json::Value;
use tokio::time::timeout;
use tracing::{debug, info};
use tribune_api::acl::{
    AuthUrlRequest, AuthUrlResponse, DevicePoll, DevicePollRequest, DeviceSignIn, DeviceSignInRequest, NewTokenIds,
    OidcCallbackRequest, OidcConfig, SignInMethod, SignInMethods, VerifiedLogin,
};
use tribune_api::{ApiError, WriterAddress, json};
use tribune_auth::oidc::{self, DeviceProgress, OidcProvider, ProviderTokens, SignInAttempt, SignInFlow, SignInKey};
use tribune_core::acl::{AclId, AclObject, AuthMethod, is_listed_redirect};
use tribune_core::federation::DatacenterTrust;
use tribune_core::{DatacenterName, State};

use super::login::{LoginState, new_token_json, refuse_in_rehearsal, store_token};
use super::token::new_token_ids;
use super::{new_acl_id, now, require_agreed_time};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::forwarded_call::{ForwardedCall, VIA};
use crate::forwarding::{CALL_FAILED, FOR_PRIMARY};
use crate::response::JsonBody;
use crate::routing::{get, post};
use crate::server_context::ServerContext;

/// Timeout for the primary's list of methods. The page on which people enter a token waits for it too.
const PRIMARY_METHODS_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/acl/oidc/auth-url", post(start_in_browser))
        .route("/v1/acl/oidc/callback", post(finish_in_browser))
        .route("/v1/tribune/sign-in/methods", get(list_methods))
        .route("/v1/tribune/sign-in/device", post(start_on_device))
        .route("/v1/tribune/sign-in/device/poll", post(poll_device))
}

/// An `oidc` auth method whose sign-ins this datacenter serves.
struct ServedMethod {
    method: AuthMethod,
    config: OidcConfig,
    key: SignInKey,
}

/// Whether a request may end with a new token.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SignInStep {
    Start,
    Finish,
}

async fn list_methods(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    refuse_in_rehearsal(&context)?;
    let state = context.dc.replica.confirmed_state().await?;
    let mut list = SignInMethods::default();
    for stored in state.acl().auth_methods() {
        if let AclObject::AuthMethod(method) = &stored.value
            && is_served(&context, &call, method)
        {
            list.methods.push(SignInMethod {
                name: method.name.to_string(),
                display_name: method.display_name.clone(),
                redirect_uris: ServedMethod::new(method)?.config.redirect_uris,
            });
        }
    }

    match methods_of_primary(&context, call).await {
        // Sign-ins with a name that both datacenters have go to the local method.
        Ok(mut others) => {
            others.retain(|other| !list.methods.iter().any(|own| own.name.eq_ignore_ascii_case(&other.name)));
            list.methods.append(&mut others);
        }
        Err(reason) => list.primary_error = Some(describe_primary_failure(&context, &reason)),
    }
    list.methods.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(json::to_vec(&list, query.layout)?.into())
}

/// Returns the methods that the primary offers to this datacenter. There are none if this is the primary.
async fn methods_of_primary(
    context: &Authorized<ServerContext>,
    call: ForwardedCall,
) -> Result<Vec<SignInMethod>, String> {
    match timeout(PRIMARY_METHODS_TIMEOUT, context.forward_read_unless_primary(call)).await {
        Ok(Ok(())) => Ok(Vec::new()),
        Ok(Err(Error::Forwarded(response))) if response.status().is_success() => {
            let list = serde_json::from_slice::<SignInMethods>(response.body());
            list.map(|list| list.methods).map_err(|error| error.to_string())
        }
        Ok(Err(Error::Forwarded(response))) => Err(forwarded_text(response.body())),
        Ok(Err(error)) => Err(ApiError::from(error).message),
        Err(_) => Err("it does not respond".to_owned()),
    }
}

async fn start_in_browser(
    context: Authorized<ServerContext>,
    Extension(login_state): Extension<Arc<LoginState>>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let AuthUrlRequest { auth_method, redirect_uri, client_nonce, meta } = AuthUrlRequest::decode(&call.body)?;
    let served = Box::pin(find_method(&context, &query, &call, &auth_method, SignInStep::Start)).await?;
    if !is_listed_redirect(&served.config.redirect_uris, &redirect_uri) {
        let name = &served.method.name;
        let text = format!("unauthorized redirect_uri {redirect_uri:?}: add it to AllowedRedirectURIs of {name}");
        return Err(ApiError::bad_request(text).into());
    }

    let provider = served.provider(&login_state).await?;
    let attempt = SignInAttempt::new(new_acl_id(), SignInFlow::Browser(redirect_uri), meta, now());
    let auth_url = provider.auth_url(&attempt, &served.key, &client_nonce).map_err(|error| served.failure(error))?;
    Ok(json::to_vec(&AuthUrlResponse { auth_url }, query.layout)?.into())
}

async fn finish_in_browser(
    context: Authorized<ServerContext>,
    Extension(login_state): Extension<Arc<LoginState>>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let body = OidcCallbackRequest::decode(&call.body)?;
    let served = Box::pin(find_method(&context, &query, &call, &body.auth_method, SignInStep::Finish)).await?;
    let attempt = served.open_attempt(&context, &login_state, &body.state, &body.client_nonce)?;

    let _permit = login_state.people.wait_for_turn(client_of(&call)).await?;
    let provider = served.provider(&login_state).await?;
    let tokens = Box::pin(provider.redeem_code(&attempt, &served.key, &body.code)).await;
    let tokens = tokens.map_err(|error| served.failure(error))?;
    let accessor = Box::pin(served.admit(&context, &login_state, &provider, attempt, &tokens)).await?;

    let state = context.state_after_write().await;
    Ok(json::to_vec(&new_token_json(&state, &accessor)?, query.layout)?.into())
}

async fn start_on_device(
    context: Authorized<ServerContext>,
    Extension(login_state): Extension<Arc<LoginState>>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let body = DeviceSignInRequest::decode(&call.body)?;
    let served = Box::pin(find_method(&context, &query, &call, &body.auth_method, SignInStep::Start)).await?;

    let _permit = login_state.people.wait_for_turn(client_of(&call)).await?;
    let provider = served.provider(&login_state).await?;
    let started = Box::pin(provider.start_device_flow()).await.map_err(|error| served.failure(error))?;
    let attempt = SignInAttempt::new(new_acl_id(), started.flow, body.meta, now());
    let response = DeviceSignIn {
        state: served.key.seal(&attempt, &body.client_nonce),
        user_code: started.user_code,
        verification_uri: started.page,
        verification_uri_complete: started.page_with_code,
        expires_in_seconds: started.lifetime.as_secs(),
        interval_seconds: started.interval.as_secs(),
    };
    Ok(json::to_vec(&response, query.layout)?.into())
}

async fn poll_device(
    context: Authorized<ServerContext>,
    Extension(login_state): Extension<Arc<LoginState>>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let body = DevicePollRequest::decode(&call.body)?;
    let served = Box::pin(find_method(&context, &query, &call, &body.auth_method, SignInStep::Finish)).await?;
    let attempt = served.open_attempt(&context, &login_state, &body.state, &body.client_nonce)?;

    let _permit = login_state.people.wait_for_turn(client_of(&call)).await?;
    let provider = served.provider(&login_state).await?;
    let progress = Box::pin(provider.poll_device_flow(&attempt)).await.map_err(|error| served.failure(error))?;
    let DeviceProgress::Approved(tokens) = progress else {
        let waiting = DevicePoll::<()> { token: None, slow_down: matches!(progress, DeviceProgress::SlowDown) };
        return Ok(json::to_vec(&waiting, query.layout)?.into());
    };
    let accessor = Box::pin(served.admit(&context, &login_state, &provider, attempt, &tokens)).await?;

    let state = context.state_after_write().await;
    let approved = DevicePoll { token: Some(new_token_json(&state, &accessor)?), slow_down: false };
    Ok(json::to_vec(&approved, query.layout)?.into())
}

/// Returns the method if this server is the one to take the step. Otherwise the response of that server ends the
/// request, in a secondary once a new token works there.
async fn find_method(
    context: &Authorized<ServerContext>,
    query: &Query,
    call: &ForwardedCall,
    name: &str,
    step: SignInStep,
) -> Result<ServedMethod, Error> {
    refuse_in_rehearsal(context)?;
    let state = context.dc.replica.confirmed_state().await?;
    let Some(method) = state.acl().auth_method(name).filter(|method| is_served(context, call, method)) else {
        let forwarded = match step {
            SignInStep::Start => context.forward_read_unless_primary(call.clone()).await,
            SignInStep::Finish => context.forward_unless_primary(call.clone()).await,
        };
        forwarded.map_err(|error| reword_for_person(context, error))?;
        let text = format!("no auth method of type oidc with the name {name:?} can be used in this datacenter");
        return Err(ApiError::bad_request(text).into());
    };

    require_trusted_route(context, &state, call)?;
    if step == SignInStep::Finish {
        context.forward_unless_leader(query, call.clone()).await?;
    }
    require_agreed_time().await?;
    Ok(ServedMethod::new(method)?)
}

/// Returns whether a method creates tokens here that the caller can use.
fn is_served(context: &ServerContext, call: &ForwardedCall, method: &AuthMethod) -> bool {
    let is_from_secondary = call.received_query.has_flag(FOR_PRIMARY);
    method.is_oidc() && if method.creates_global_tokens() { context.is_primary() } else { !is_from_secondary }
}

/// Refuses a sign-in whose token would return through a datacenter that may not see tokens.
fn require_trusted_route(context: &ServerContext, state: &State, call: &ForwardedCall) -> Result<(), ApiError> {
    let Some(via) = call.headers.get(VIA) else { return Ok(()) };
    let primary = Some(&context.dc.config.primary_datacenter);
    for name in String::from_utf8_lossy(via.as_bytes()).split(',') {
        let trust = DatacenterName::new(name.trim()).map(|name| state.trust(&name, primary));
        if !matches!(trust, Ok(DatacenterTrust::Trusted)) {
            let text = format!("Permission denied: datacenter {name} is not trusted, and receives no tokens");
            return Err(ApiError::new(403, text));
        }
    }
    Ok(())
}

/// Returns the address of the person, also if other agents have forwarded the request.
fn client_of(call: &ForwardedCall) -> IpAddr {
    let address = match call.origin.writer {
        Some(WriterAddress::Observed(address)) => Some(address),
        Some(WriterAddress::Reported { peer, client }) => client.or(peer),
        None => None,
    };
    address.unwrap_or(Ipv4Addr::UNSPECIFIED.into())
}

/// Rewords an error from the primary for a person, who has not asked for another datacenter.
fn reword_for_person(context: &ServerContext, error: Error) -> Error {
    match error {
        Error::Forwarded(response) if !response.status().is_success() => {
            let text = forwarded_text(response.body());
            let text =
                if response.status().is_server_error() { describe_primary_failure(context, &text) } else { text };
            ApiError::new(response.status().as_u16(), text).into()
        }
        other => other,
    }
}

fn forwarded_text(body: &Bytes) -> String {
    String::from_utf8_lossy(body).trim_start_matches(CALL_FAILED).to_owned()
}

fn describe_primary_failure(context: &ServerContext, reason: &str) -> String {
    format!("cannot sign in through the primary datacenter {}: {reason}", context.primary_datacenter())
}

impl ServedMethod {
    fn new(method: &AuthMethod) -> Result<Self, ApiError> {
        let config = serde_json::from_str(&method.config).map_err(|error| error.to_string());
        let config = config.and_then(|config| OidcConfig::decode(&config)).map_err(ApiError::server_error)?;
        Ok(Self { method: method.clone(), config, key: SignInKey::of(method) })
    }

    async fn provider<'a>(&'a self, login_state: &'a LoginState) -> Result<OidcProvider<'a>, ApiError> {
        let provider = Box::pin(OidcProvider::discover(&self.config.client, &login_state.providers)).await;
        provider.map_err(|error| self.failure(error))
    }

    /// Returns the attempt in a state, unless it has been used.
    fn open_attempt(
        &self,
        context: &ServerContext,
        login_state: &LoginState,
        state: &str,
        client_nonce: &str,
    ) -> Result<SignInAttempt, ApiError> {
        let attempt = self.key.open(state, client_nonce, now()).map_err(|error| self.failure(error))?;
        // The token shows the use of an attempt that an earlier leader has finished.
        let has_token = context.dc.replica.state().acl().token(&attempt.id).is_some();
        if has_token || login_state.used_attempts.contains(&attempt) {
            return Err(self.reuse());
        }
        Ok(attempt)
    }

    /// Creates the token of the person for whom the provider has vouched, and returns its accessor.
    async fn admit(
        &self,
        context: &Authorized<ServerContext>,
        login_state: &LoginState,
        provider: &OidcProvider<'_>,
        attempt: SignInAttempt,
        tokens: &ProviderTokens,
    ) -> Result<AclId, Error> {
        if !login_state.used_attempts.insert(&attempt) {
            return Err(self.reuse().into());
        }
        let method = self.method.name.as_str();
        let user_info = self.fetch_missing_claims(provider, tokens).await.map_err(|error| self.failure(error))?;
        if self.config.logs_claims {
            info!(method, id_token = %tokens.claims, %user_info, "received the claims of a sign-in");
        }
        let read = self.config.read_person(method, &tokens.claims, &user_info, now());
        let (person, claims) = read.map_err(|refused| self.failure(oidc::Error::Refused(refused.to_string())))?;

        let name = person.name.clone();
        let ids = NewTokenIds { accessor: attempt.id, ..new_token_ids() };
        let login = VerifiedLogin { ids, claims, person: Some(person), meta: attempt.meta };
        let stored = store_token(context, &self.method, login).await;
        let outcome = match &stored {
            Ok(_) => "granted",
            Err(Error::Api(ApiError { status: 403, .. })) => "refused",
            Err(_) => "failed",
        };
        debug!(method, person = name.as_str(), outcome, "applied the binding rules to a sign-in");
        self.count(outcome);
        stored
    }

    /// Returns the userinfo response, or null if the ID token suffices.
    async fn fetch_missing_claims(
        &self,
        provider: &OidcProvider<'_>,
        tokens: &ProviderTokens,
    ) -> Result<Value, oidc::Error> {
        // A selector can test for the absence of a group, so no sign-in goes on with claims that are unknown.
        if self.config.lacks_mapped_claim(&tokens.claims) {
            return provider.user_info(tokens).await;
        }
        if !OidcConfig::lacks_name(&tokens.claims) {
            return Ok(Value::Null);
        }
        match provider.user_info(tokens).await {
            // Some providers accept their access tokens only for other APIs. The ID token then names the person.
            Err(oidc::Error::Refused(_)) => Ok(Value::Null),
            outcome => outcome,
        }
    }

    fn reuse(&self) -> ApiError {
        self.failure(oidc::Error::Refused("the state has already been used: sign in again".to_owned()))
    }

    /// Records a failed step, and returns the response to it.
    fn failure(&self, error: oidc::Error) -> ApiError {
        let method = self.method.name.as_str();
        debug!(method, %error, "ending a sign-in without a token");
        match error {
            oidc::Error::Refused(reason) => {
                self.count("refused");
                ApiError::new(403, reason)
            }
            oidc::Error::NoDeviceFlow(_) => ApiError::new(409, error.to_string()),
            // Only operators should learn which hosts a server can reach, so the cause goes to the log.
            oidc::Error::Unavailable(reason) => {
                self.count("failed");
                let text = format!(
                    "the provider of auth method {method} is unavailable: try again, or find the cause in the log of \
                     the servers"
                );
                ApiError::server_error(text).with_detail(reason)
            }
        }
    }

    fn count(&self, outcome: &'static str) {
        let method = self.method.name.to_string();
        metrics::counter!("tribune.acl.sign_ins", "method" => method, "outcome" => outcome).increment(1);
    }
}
