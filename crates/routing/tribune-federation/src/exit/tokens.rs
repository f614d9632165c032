//! Decides which tokens may leave this datacenter, and what is sent in place of the others.
//!
//! A token that is not sent is *withheld*. The *token version* is a number in cache keys that changes with its
//! permissions.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use foldhash::quality::FixedState;
use futures::future::BoxFuture;
use http::{HeaderValue, StatusCode};
use tokio::time::timeout;
use tracing::debug;
use tribune_api::error::NO_CLUSTER_LEADER;
use tribune_core::acl::{AclId, AclToken, DelegatedRules, TokenSecret};
use tribune_core::federation::{DatacenterTrust, IndexOffset};
use tribune_core::{
    Authority, AuthorizeError, Catalog, DatacenterName, Index, ReadConsistency, State, Timestamp, Topic,
};
use tribune_rpc::ForwardError;
use tribune_rpc::forward::request::{ForwardedRequest, TOKEN_HEADER, VIA_HEADER};

use super::WanExit;
use crate::recheck::RECHECK_INTERVAL_MAX;
use crate::withheld_token::{WITHHELD_HEADER, WithheldToken};

/// Time that a follower takes to catch up when it does not know a token. It then decides with the state that it has,
/// because requests for other datacenters must work without a local leader.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);

/// What decides how a request leaves for a datacenter. A read is sent again if this changes before its response.
#[derive(PartialEq, Eq)]
pub(crate) struct DepartureTerms {
    trust: DatacenterTrust,
    is_admitted: bool,
    /// `None` unless the token is valid here. The destination watches any other, if it receives it.
    token: Option<TokenRevision>,
}

/// Identifies a token and its rights in all datacenters, without resolving them.
#[derive(PartialEq, Eq, Hash)]
struct TokenRevision {
    accessor: AclId,
    changed_at: Option<Index>,
    restored_at: Index,
}

/// The state to judge a token by.
struct TokenEvidence {
    state: Arc<State>,
    /// Whether this server failed to catch up, so that a token which the state lacks may still exist.
    may_lag: bool,
}

impl WanExit {
    /// Returns the current terms for a request with this token.
    pub(crate) fn terms(&self, to: &DatacenterName, secret: &TokenSecret) -> DepartureTerms {
        let mut terms = DepartureTerms { trust: self.topology.trust(to), is_admitted: self.admits(to), token: None };
        if *secret != TokenSecret::ANONYMOUS
            && let Ok(state) = acl_state(&*self.catalog)
            && let Some(token) = valid_token(&state, secret)
        {
            terms.token = Some(TokenRevision::of(&state, token));
        }
        terms
    }

    /// Returns a future that completes once the `terms` of a token may have changed since this call.
    pub(crate) fn next_terms_change(&self, terms: &DepartureTerms, secret: &TokenSecret) -> BoxFuture<'_, ()> {
        let trust_change = self.topology.next_trust_change();
        let (Some(_), Ok(state)) = (&terms.token, acl_state(&*self.catalog)) else { return trust_change };
        let seen = state.index_of(&Topic::Acl);
        let mut wait = RECHECK_INTERVAL_MAX;
        // A token expires without a write.
        if let Some(expires) = state.acl().token_by_secret(secret).and_then(|token| token.expires) {
            let now = Timestamp::from(tribune_clock::now());
            wait = wait.min(Duration::from_millis(expires.0.saturating_sub(now.0)));
        }
        Box::pin(async move {
            tokio::select! {
                biased;
                () = trust_change => {}
                _ = self.catalog.wait_for_change(&Topic::Acl, seen, wait, &Authority::Unrestricted) => {}
            }
        })
    }

    /// Fails if a token that was valid under `terms` has been deleted or has expired. It would otherwise be sent as
    /// one that only the destination may know.
    pub(crate) fn reject_revoked(&self, terms: &DepartureTerms, secret: &TokenSecret) -> Result<(), ForwardError> {
        if terms.token.is_some() && valid_token(&*acl_state(&*self.catalog)?, secret).is_none() {
            return Err(unknown_token());
        }
        Ok(())
    }

    /// Returns a number that changes with a token, its rights or the trust in `to`, which invalidates cached responses.
    pub(crate) fn token_version(&self, to: &DatacenterName, secret: &TokenSecret) -> u64 {
        let Ok(state) = acl_state(&*self.catalog) else { return 0 };
        let DepartureTerms { trust, is_admitted, token } = self.terms(to, secret);
        // Outside discovery, the destination applies the anonymous token in place of one that is withheld.
        let anonymous = valid_token(&state, &TokenSecret::ANONYMOUS).map(|token| TokenRevision::of(&state, token));
        FixedState::default().hash_one((trust, is_admitted, token, anonymous, lacks_time(&state, secret)))
    }

    /// Returns the offset of the indexes in the discovery reads of a token.
    pub(crate) fn index_offset(&self, secret: &TokenSecret) -> IndexOffset {
        let Ok(state) = acl_state(&*self.catalog) else { return IndexOffset::default() };
        let changed_at = valid_token(&state, secret).and_then(|token| state.acl().changed_at(token));
        IndexOffset(changed_at.unwrap_or_default())
    }

    /// Returns whether a datacenter may know the policies. A restricted one can be admitted or not.
    pub(super) fn admits(&self, to: &DatacenterName) -> bool {
        match self.topology.trust(to) {
            DatacenterTrust::Trusted => true,
            DatacenterTrust::NotAdded => false,
            DatacenterTrust::Restricted => {
                acl_state(&*self.catalog).is_ok_and(|state| state.is_admitted(to, self.topology.acl_primary().as_ref()))
            }
        }
    }

    /// Returns whether a request for the trusted datacenter `to` carries the secret of its token.
    fn sends_secret(&self, to: &DatacenterName, request: &ForwardedRequest, evidence: &TokenEvidence) -> bool {
        let secret = request.token();
        let token = evidence.state.acl().token_by_secret(&secret);
        if secret.is_of_host() || token.is_some_and(|token| token.is_local) || request.withholds_token() {
            return false;
        }
        // The origin of a relayed request has already decided.
        if !request.is_discovery_read() || request.headers.contains_key(VIA_HEADER) {
            return true;
        }
        // Without ACLs, this datacenter has no rules that the other would accept.
        let Some(configured) = self.topology.acl_primary() else { return true };
        // An unknown token may be local to the destination. It may also be a global one that has not arrived here yet,
        // unless this server has the primary's current state. Only the primary has the secret of that one anyway.
        let primary = evidence.state.federation().primary(&configured);
        token.is_none() && (primary == to || (*primary == self.own && !evidence.may_lag))
    }

    /// Replaces a token that does not leave for `to` with a [`WithheldToken`].
    pub(super) async fn withhold_token(
        &self,
        to: &DatacenterName,
        is_trusted: bool,
        request: &mut ForwardedRequest,
    ) -> Result<(), ForwardError> {
        let secret = request.token();
        if secret == TokenSecret::ANONYMOUS {
            request.headers.remove(TOKEN_HEADER);
            return Ok(());
        }
        let evidence = state_for(&*self.catalog, &secret).await?;
        if is_trusted && self.sends_secret(to, request, &evidence) {
            debug!(dc = %to, "passing the token on because the request needs it there");
            return Ok(());
        }

        request.headers.remove(TOKEN_HEADER);
        let TokenEvidence { state, may_lag } = evidence;
        let token = state.acl().token_by_secret(&secret);
        // A global token that remains from a time with ACLs is no longer replicated, so it may have been revoked.
        if self.topology.acl_primary().is_none() && token.is_none_or(|token| is_trusted && !token.is_local) {
            debug!(dc = %to, "dropping the token because ACLs are disabled");
            return Ok(());
        }
        if state.acl().ignores_token(&secret) && !request.headers.contains_key(VIA_HEADER) {
            debug!(dc = %to, "dropping the token because unknown ones count as anonymous");
            return Ok(());
        }
        // No other datacenter gets the chance to reject it. A relay's own tokens mean nothing at either end.
        let is_relayed = request.headers.contains_key(VIA_HEADER);
        if token.is_none() && may_lag && !is_relayed {
            debug!(dc = %to, "refusing the request because its token may be newer than this server's state");
            let own = &self.own;
            let text = format!(
                "cannot verify the token, because a server of {own} could not catch up with a leader; retry shortly, \
                 or run `tribune status` in {own}"
            );
            return Err(ForwardError::refused(StatusCode::SERVICE_UNAVAILABLE, text));
        }
        let Some(token) = token.filter(|token| !has_expired(token) && !is_relayed) else {
            debug!(dc = %to, "refusing the request because its token is invalid and may not leave");
            return Err(unknown_token());
        };

        let header = self.withheld_header(to, is_trusted, request, &state, token)?;
        request.headers.insert(WITHHELD_HEADER, header);
        Ok(())
    }

    /// Encodes what `to` may learn about a valid token that is withheld from it.
    fn withheld_header(
        &self,
        to: &DatacenterName,
        is_trusted: bool,
        request: &ForwardedRequest,
        state: &State,
        token: &AclToken,
    ) -> Result<HeaderValue, ForwardError> {
        let accessor_hash = is_trusted.then(|| FixedState::default().hash_one(&token.accessor));
        let mut withheld = WithheldToken { is_distrusted: !is_trusted, accessor_hash, ..WithheldToken::default() };
        let has_rules = request.is_discovery_read() && self.admits(to);
        debug!(dc = %to, is_trusted, has_rules, is_local = token.is_local, "withholding the token");
        if !has_rules {
            return withheld.to_header();
        }
        withheld.acl_origin = state.federation().acl_origin().cloned();
        let stamp = self.topology.acl_primary().map(|primary| state.acl_stamp(&self.own, &primary));
        with_rules(withheld, state.acl().delegate(token, request.target.only_service().as_ref(), stamp), to)
    }
}

impl TokenRevision {
    fn of(state: &State, token: &AclToken) -> Self {
        let changed_at = state.acl().changed_at(token);
        Self { accessor: token.accessor.clone(), changed_at, restored_at: state.restored().at }
    }
}

/// Encodes `withheld` with `rules`, or only those for `to` if all are too large, or else a reference to those.
fn with_rules(
    mut withheld: WithheldToken,
    rules: DelegatedRules,
    to: &DatacenterName,
) -> Result<HeaderValue, ForwardError> {
    withheld.rules = Some(Arc::new(rules));
    if let Ok(header) = withheld.to_header() {
        return Ok(header);
    }
    // Only a failover needs the rules for other datacenters. Without them, it reports those as unreachable.
    withheld.rules = withheld.rules.map(|rules| Arc::new(rules.only_for(to)));
    let too_large = match withheld.to_header() {
        Ok(header) => return Ok(header),
        Err(error) => error,
    };

    let Some(reference) = withheld.rules.as_ref().and_then(|rules| rules.by_reference(to)) else {
        return Err(too_large);
    };
    debug!(dc = %to, "sending a reference to the token's rules because they are too many");
    withheld.rules = Some(Arc::new(reference));
    withheld.to_header()
}

/// Returns whether a token is sent to a datacenter that runs Consul. A request with a local token is anonymous there.
/// Fails if that token has expired, or if this server has no state to decide with.
pub(super) async fn may_leave(catalog: &dyn Catalog, secret: &TokenSecret) -> Result<bool, ForwardError> {
    if *secret == TokenSecret::ANONYMOUS || secret.is_of_host() {
        return Ok(false);
    }
    let state = state_for(catalog, secret).await?.state;
    let Some(local) = state.acl().token_by_secret(secret).filter(|token| token.is_local) else { return Ok(true) };
    if has_expired(local) {
        debug!("refusing the request because its local token has expired");
        return Err(unknown_token());
    }
    debug!("dropping the token because it is local; the request is anonymous in the other datacenter");
    Ok(false)
}

/// Returns the state to judge a token by. Fails if the token has an expiry, and this server has no agreed time.
async fn state_for(catalog: &dyn Catalog, secret: &TokenSecret) -> Result<TokenEvidence, ForwardError> {
    let evidence = caught_up_state(catalog, secret).await?;
    if !lacks_time(&evidence.state, secret) {
        return Ok(evidence);
    }
    match Box::pin(tribune_clock::wait_for_agreed_time()).await {
        Ok(_) => Ok(TokenEvidence { state: acl_state(catalog)?, may_lag: false }),
        Err(error) => Err(ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())),
    }
}

async fn caught_up_state(catalog: &dyn Catalog, secret: &TokenSecret) -> Result<TokenEvidence, ForwardError> {
    let state = acl_state(catalog)?;
    if state.acl().token_by_secret(secret).is_some() || state.acl().objects().next().is_none() {
        return Ok(TokenEvidence { state, may_lag: false });
    }
    // It may be a local token that was created a moment ago, and that this server has not applied yet.
    let topic = Topic::Acl;
    let authority = Authority::Unrestricted;
    match timeout(CATCH_UP_MAX, catalog.read(&topic, ReadConsistency::Default, &authority)).await {
        Ok(Ok(state)) => Ok(TokenEvidence { state, may_lag: false }),
        // The token may have arrived during the wait.
        _ => Ok(TokenEvidence { state: acl_state(catalog)?, may_lag: true }),
    }
}

pub(super) fn acl_state(catalog: &dyn Catalog) -> Result<Arc<State>, ForwardError> {
    let state = catalog.cached(&Topic::Acl, &Authority::Unrestricted);
    state.ok_or_else(|| ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, NO_CLUSTER_LEADER))
}

fn valid_token<'a>(state: &'a State, secret: &TokenSecret) -> Option<&'a AclToken> {
    state.acl().token_by_secret(secret).filter(|token| !has_expired(token))
}

/// Returns whether a token has an expiry that this server cannot judge.
fn lacks_time(state: &State, secret: &TokenSecret) -> bool {
    tribune_clock::agreed_time().is_err()
        && state.acl().token_by_secret(secret).is_some_and(|token| token.expires.is_some())
}

fn has_expired(token: &AclToken) -> bool {
    token.expires.is_some_and(|expires| expires <= Timestamp::from(tribune_clock::now()))
}

fn unknown_token() -> ForwardError {
    ForwardError::UnknownToken(AuthorizeError::UnknownToken.to_string())
}
