//! Decides which tokens may leave this datacenter, and estimates their permissions elsewhere from local ACL data.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::StatusCode;
use tokio::time::timeout;
use tribune_api::error::NO_CLUSTER_LEADER;
use tribune_core::acl::{AclToken, DefaultPolicy, TokenSecret};
use tribune_core::state::AccessScope;
use tribune_core::{
    Authority, AuthorizeError, Catalog, DatacenterName, ReadConsistency, State, Timestamp, TokenAuthority, Topic,
};
use tribune_rpc::ForwardError;

/// Time that a follower takes to catch up when it does not know a token. It then decides with the state that it has,
/// because requests for other datacenters must work without a local leader.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);

/// Returns whether a token is sent to trusted datacenters. A request with a local token is anonymous there. Fails if
/// that token has expired, or if this server has no state to decide with.
pub(crate) async fn may_leave(catalog: &dyn Catalog, secret: &TokenSecret) -> Result<bool, ForwardError> {
    if *secret == TokenSecret::ANONYMOUS {
        return Ok(false);
    }
    let state = acl_state(catalog)?;
    if let Some(token) = state.acl().token_by_secret(secret) {
        return is_global(token);
    }
    if !has_acls(&state) {
        return Ok(true);
    }

    let topic = Topic::Acl;
    let authority = Authority::Unrestricted;
    let caught_up = timeout(CATCH_UP_MAX, catalog.read(&topic, ReadConsistency::Default, &authority)).await;
    let state = caught_up.ok().and_then(Result::ok).unwrap_or(state);
    state.acl().token_by_secret(secret).map_or(Ok(true), is_global)
}

/// Returns a number that changes with a token or its permissions in `datacenter`, which invalidates cached responses.
pub(crate) fn token_version(catalog: &dyn Catalog, datacenter: &DatacenterName, secret: &TokenSecret) -> u64 {
    let Some(state) = acl_state(catalog).ok().filter(|state| has_acls(state)) else { return 0 };
    let is_withheld = state.acl().token_by_secret(secret).is_some_and(|token| is_global(token) == Ok(false));
    let secret = if is_withheld { TokenSecret::ANONYMOUS } else { secret.clone() };
    authorize_in(&state, &secret, datacenter, DefaultPolicy::Deny).map_or(1, |caller| caller.rights.digest())
}

/// Resolves a token's permissions in a datacenter from local ACL data, with `default` as that datacenter's default
/// policy. Returns `None` if the token does not exist.
pub(crate) fn authorize_in(
    state: &State,
    secret: &TokenSecret,
    datacenter: &DatacenterName,
    default: DefaultPolicy,
) -> Option<TokenAuthority> {
    let scope = AccessScope { datacenter: datacenter.clone(), default };
    state.authorize(secret, &scope, Timestamp::from(SystemTime::now()))
}

pub(super) fn acl_state(catalog: &dyn Catalog) -> Result<Arc<State>, ForwardError> {
    let state = catalog.cached(&Topic::Acl, &Authority::Unrestricted);
    state.ok_or_else(|| ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, NO_CLUSTER_LEADER))
}

fn has_acls(state: &State) -> bool {
    state.acl().objects().next().is_some()
}

/// Fails for an expired local token, which no other datacenter gets the chance to reject.
fn is_global(token: &AclToken) -> Result<bool, ForwardError> {
    if token.is_local && token.expires.is_some_and(|expires| expires <= Timestamp::from(SystemTime::now())) {
        return Err(ForwardError::UnknownToken(AuthorizeError::UnknownToken.to_string()));
    }
    Ok(!token.is_local)
}
