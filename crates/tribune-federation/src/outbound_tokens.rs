//! Decides which tokens are sent to other datacenters, and estimates their permissions there from local ACL data.

use std::sync::Arc;
use std::time::SystemTime;

use http::StatusCode;
use tribune_api::error::NO_CLUSTER_LEADER;
use tribune_core::acl::{DefaultPolicy, TokenSecret};
use tribune_core::state::AccessScope;
use tribune_core::{Authority, Catalog, DatacenterName, State, Timestamp, TokenAuthority, Topic};
use tribune_rpc::forward::error::ForwardError;

/// A view of this datacenter's tokens for outbound requests.
pub(crate) struct OutboundTokens {
    catalog: Arc<dyn Catalog>,
    /// The configured primary datacenter, or `None` if ACLs are disabled.
    acl_primary: Option<DatacenterName>,
}

impl OutboundTokens {
    /// Creates a view of the tokens in this catalog.
    pub(crate) fn new(catalog: Arc<dyn Catalog>, acl_primary: Option<DatacenterName>) -> Self {
        Self { catalog, acl_primary }
    }

    fn state(&self) -> Option<Arc<State>> {
        self.catalog.cached(&Topic::Acl, &Authority::Unrestricted)
    }

    /// Returns the token to present in `datacenter`: the anonymous one in place of a local token, and in place of any
    /// token if the datacenter is not trusted. A token that is unknown here is no exception: it may not be replicated
    /// yet, or be missing from a restored snapshot.
    ///
    /// Fails while this server has no state to decide with.
    pub(crate) fn shown_in(
        &self,
        datacenter: &DatacenterName,
        secret: TokenSecret,
    ) -> Result<TokenSecret, ForwardError> {
        if secret == TokenSecret::ANONYMOUS {
            return Ok(secret);
        }
        let no_state = || ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, NO_CLUSTER_LEADER);
        let state = self.state().ok_or_else(no_state)?;
        Ok(if self.is_withheld(&state, datacenter, &secret) { TokenSecret::ANONYMOUS } else { secret })
    }

    /// Returns whether a datacenter may relay requests. A relay sees their tokens and can forge the responses.
    pub(crate) fn may_relay(&self, datacenter: &DatacenterName) -> bool {
        self.state().is_some_and(|state| state.trusts(datacenter, self.acl_primary.as_ref()))
    }

    /// Returns a token version that changes with the token or its permissions in `datacenter`, which invalidates cached
    /// responses.
    pub(crate) fn token_version(&self, datacenter: &DatacenterName, secret: &TokenSecret) -> u64 {
        let Some(state) = self.state().filter(|state| state.acl().objects().next().is_some()) else { return 0 };
        let secret = if self.is_withheld(&state, datacenter, secret) { TokenSecret::ANONYMOUS } else { secret.clone() };
        let caller = authorize_in(&state, &secret, datacenter, DefaultPolicy::Deny);
        caller.map_or(1, |caller| caller.rights.digest())
    }

    /// Returns whether the token must not be sent to `datacenter`.
    fn is_withheld(&self, state: &State, datacenter: &DatacenterName, secret: &TokenSecret) -> bool {
        if !state.trusts(datacenter, self.acl_primary.as_ref()) {
            return true;
        }

        let Some(token) = state.acl().token_by_secret(secret) else { return false };
        token.is_local && token.expires.is_none_or(|expires| Timestamp::from(SystemTime::now()) < expires)
    }
}

/// Resolves a token's permissions in a datacenter from local ACL data, with `default` as that datacenter's default
/// policy. Returns `None` if the token does not exist.
pub(crate) fn authorize_in(
    state: &State,
    secret: &TokenSecret,
    datacenter: &DatacenterName,
    default: DefaultPolicy,
) -> Option<TokenAuthority> {
    state.authorize(
        secret,
        &AccessScope { datacenter: datacenter.clone(), default },
        Timestamp::from(SystemTime::now()),
    )
}
