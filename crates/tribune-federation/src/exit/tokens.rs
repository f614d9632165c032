//! Decides which tokens may leave this datacenter, and estimates their permissions elsewhere from local ACL data.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::StatusCode;
use tokio::time::timeout;
use tracing::debug;
use tribune_api::error::NO_CLUSTER_LEADER;
use tribune_core::acl::{AclToken, DefaultPolicy, TokenSecret};
use tribune_core::state::AccessScope;
use tribune_core::{Authority, AuthorizeError, Catalog, DatacenterName, ReadConsistency, State, Timestamp, Topic};
use tribune_rpc::ForwardError;

/// Time that a follower takes to catch up when it does not know a token. It then decides with the state that it has,
/// because requests for other datacenters must work without a local leader.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);
/// The version of every token while this server has no ACL data.
const VERSION_WITHOUT_ACLS: u64 = 0;
/// The version of a token that does not exist here, or has expired.
const VERSION_OF_UNKNOWN_TOKEN: u64 = 1;

/// Returns whether a token is sent to trusted datacenters. A request with a local token is anonymous there. Fails if
/// that token has expired, or if this server has no state to decide with.
pub(crate) async fn may_leave(catalog: &dyn Catalog, secret: &TokenSecret) -> Result<bool, ForwardError> {
    if *secret == TokenSecret::ANONYMOUS {
        return Ok(false);
    }
    let mut state = acl_state(catalog)?;
    if state.acl().token_by_secret(secret).is_none() && has_acls(&state) {
        // It may be a local token that was created a moment ago, and that this server has not applied yet.
        let topic = Topic::Acl;
        let authority = Authority::Unrestricted;
        if let Ok(Ok(current)) = timeout(CATCH_UP_MAX, catalog.read(&topic, ReadConsistency::Default, &authority)).await
        {
            state = current;
        }
    }

    let Some(token) = state.acl().token_by_secret(secret) else {
        // It may be a local token of the destination, or a global one that has not been replicated yet.
        debug!("passing the token on because it is unknown in this datacenter");
        return Ok(true);
    };
    if !token.is_local {
        return Ok(true);
    }
    if has_expired(token) {
        // No other datacenter gets the chance to reject it.
        debug!("refusing the request because its local token has expired");
        return Err(ForwardError::UnknownToken(AuthorizeError::UnknownToken.to_string()));
    }
    debug!("dropping the token because it is local; the request is anonymous in the other datacenter");
    Ok(false)
}

/// Returns a number that changes with a token or its permissions in `datacenter`, which invalidates cached responses.
///
/// [`State::authorize_remote`] does not fit: it adds the DNS policy of a local token, which a forwarded request does
/// not get and which could hide a change of the anonymous token. It also accepts a local token that has expired.
pub(crate) fn token_version(catalog: &dyn Catalog, datacenter: &DatacenterName, secret: &TokenSecret) -> u64 {
    let state = match acl_state(catalog) {
        Ok(state) if has_acls(&state) => state,
        _ => return VERSION_WITHOUT_ACLS,
    };
    let anonymous = TokenSecret::ANONYMOUS;
    let shown = match state.acl().token_by_secret(secret) {
        Some(token) if token.is_local && !has_expired(token) => &anonymous,
        _ => secret,
    };
    // Any default policy will do, because only a change of the digest matters.
    let scope = AccessScope { datacenter: datacenter.clone(), default: DefaultPolicy::Deny };
    match state.authorize(shown, &scope, Timestamp::from(SystemTime::now())) {
        Some(token) => token.rights.digest(),
        None => VERSION_OF_UNKNOWN_TOKEN,
    }
}

pub(super) fn acl_state(catalog: &dyn Catalog) -> Result<Arc<State>, ForwardError> {
    let state = catalog.cached(&Topic::Acl, &Authority::Unrestricted);
    state.ok_or_else(|| ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, NO_CLUSTER_LEADER))
}

fn has_acls(state: &State) -> bool {
    state.acl().objects().next().is_some()
}

fn has_expired(token: &AclToken) -> bool {
    token.expires.is_some_and(|expires| expires <= Timestamp::from(SystemTime::now()))
}
