//! Serves a request as far as its caller is trusted, and a read again if that changes before it is answered.

use std::sync::Arc;

use axum::response::Response;
use http::StatusCode;
use tracing::debug;
use tribune_core::acl::{DelegatedRules, TokenSecret};
use tribune_core::federation::DatacenterTrust;
use tribune_core::state::{AccessScope, AclLagEffect};
use tribune_core::{Authority, AuthorizeError, DatacenterName, Topic};
use tribune_net::ClientAddress;
use tribune_rpc::ForwardError;
use tribune_rpc::forward::request::{ForwardedRequest, RequestKind};

use super::anonymous_fallback::AnonymousFallback;
use super::restriction::RestrictedAccess;
use super::{Gateway, PeerClaims};
use crate::recheck::wait_while;
use crate::remote_caller::{CatalogAccess, RemoteCaller};
use crate::withheld_token::{WITHHELD_HEADER, WithheldToken};

/// Who has sent a request.
#[derive(Clone, Copy)]
pub(super) struct RequestSender<'a> {
    /// The peer: the origin or its relay.
    pub(super) from: &'a DatacenterName,
    pub(super) caller: &'a RemoteCaller,
    pub(super) claims: &'a PeerClaims,
    pub(super) client: Option<ClientAddress>,
}

/// What decides how a request is served, besides a token that this datacenter can watch.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CallerStanding {
    trust: DatacenterTrust,
    /// The trust in the destination of a request that is relayed.
    onward_trust: Option<DatacenterTrust>,
    /// For a discovery read whose token was withheld, whether the caller may receive the catalog.
    access: Option<CatalogAccess>,
}

impl Gateway {
    /// Relays a request for a third datacenter, and serves any other.
    pub(super) async fn relay_or_serve(
        &self,
        sender: RequestSender<'_>,
        mut forwarded: ForwardedRequest,
    ) -> Result<Response, ForwardError> {
        let RequestSender { from, caller, claims, client } = sender;
        let onward = self.choose_route(caller, &forwarded)?;
        let mut withheld = None;
        if onward.is_none() {
            self.require_own_cluster(from, claims)?;
            if let Some(header) = forwarded.headers.remove(WITHHELD_HEADER) {
                withheld = Some(WithheldToken::from_header(&header)?);
            }
        }
        let onward = onward.as_ref();
        let withheld = withheld.as_ref();
        let reader = if forwarded.is_discovery_read() { withheld } else { None };
        let current_standing = || CallerStanding {
            trust: caller.trust(),
            onward_trust: onward.map(|datacenter| self.forwarder.topology().trust(datacenter)),
            access: reader.and_then(|withheld| self.catalog_access(caller, withheld)),
        };
        let attempt = move |forwarded: ForwardedRequest, standing: CallerStanding| async move {
            match onward {
                Some(datacenter) => Box::pin(self.relay(datacenter, forwarded, caller, claims, client)).await,
                None => Box::pin(self.serve_with(standing, sender, withheld, forwarded)).await,
            }
        };

        // A write must not be repeated, and the handler of an internal call follows the trust itself.
        let is_internal = forwarded.target.node_call().is_some_and(|call| call.spec().is_internal);
        if forwarded.kind == RequestKind::Write || (is_internal && onward.is_none()) {
            let origin = caller.origin();
            if !is_internal && caller.is_restricted() {
                return Err(RestrictedAccess::denial(origin));
            }
            let result = attempt(forwarded, current_standing()).await;
            // The caller may no longer see the response, but a denial would claim that nothing was written.
            if !is_internal && caller.is_restricted() {
                debug!(from = %origin, "withholding the response to a write because its sender is now restricted");
                return Err(ForwardError::OutcomeUnknown(format!("datacenter {origin} was restricted meanwhile")));
            }
            return result;
        }
        loop {
            let standing = current_standing();
            let is_unchanged = || current_standing() == standing;
            tokio::select! {
                biased;
                result = attempt(forwarded.clone(), standing) => {
                    if is_unchanged() {
                        return result;
                    }
                }
                () = wait_while(is_unchanged, || self.forwarder.topology().next_trust_change()) => {}
            }
            debug!(from = %caller.origin(), "serving a read again because the trust has changed");
            if let Some(response) = self.divert(from, caller, claims, forwarded.target.node_call())? {
                return Ok(response);
            }
            forwarded.stop_blocking();
        }
    }

    fn require_own_cluster(&self, from: &DatacenterName, claims: &PeerClaims) -> Result<(), ForwardError> {
        if let Some(to) = &claims.to_cluster
            && self.forwarder.topology().identity().is_none_or(|own| !own.stands_for(to))
        {
            debug!(%from, "refusing a request that is meant for another cluster with the name of this datacenter");
            return Err(self.not_federated(from));
        }
        Ok(())
    }

    /// Returns `None` while this server has no state.
    fn catalog_access(&self, caller: &RemoteCaller, withheld: &WithheldToken) -> Option<CatalogAccess> {
        let log = self.rpc.catalog().cached(&Topic::Acl, &Authority::Unrestricted)?;
        let primary = &self.acls.configured_primary;
        Some(caller.catalog_access(withheld.acl_origin.as_ref(), &log, &**self.rpc.authorizer(), primary))
    }

    /// Serves a request for this datacenter once.
    async fn serve_with(
        &self,
        standing: CallerStanding,
        sender: RequestSender<'_>,
        withheld: Option<&WithheldToken>,
        forwarded: ForwardedRequest,
    ) -> Result<Response, ForwardError> {
        let origin = sender.caller.origin();
        debug!(from = %origin, trust = ?standing.trust, "serving a request from another datacenter");
        if forwarded.is_discovery_read() {
            return match withheld {
                Some(withheld) => Box::pin(self.serve_delegated(standing, sender, withheld, forwarded)).await,
                None => self.serve_discovery(standing.trust, sender, None, forwarded).await,
            };
        }

        let serve = |forwarded| self.serve(forwarded, sender.caller, sender.client, None);
        if standing.trust == DatacenterTrust::Restricted {
            return Box::pin(self.exports.handle(origin, &self.own, forwarded, serve)).await;
        }
        if let Some(withheld) = withheld
            && let Some(Authority::Token(anonymous)) = self.rpc.authorizer().cached(&TokenSecret::ANONYMOUS)
        {
            let is_requested = forwarded.withholds_token();
            let fallback =
                AnonymousFallback { rights: &anonymous.rights, withheld, is_requested, origin, own: &self.own };
            return Box::pin(fallback.handle(forwarded, serve)).await;
        }
        serve(forwarded).await
    }

    /// Serves a discovery read whose token was withheld, and again if the ACLs of this datacenter have changed its
    /// rules in the meantime. Such a change need not end a wait: the caller does that once it has replicated it.
    async fn serve_delegated(
        &self,
        standing: CallerStanding,
        sender: RequestSender<'_>,
        withheld: &WithheldToken,
        mut forwarded: ForwardedRequest,
    ) -> Result<Response, ForwardError> {
        let origin = sender.caller.origin();
        let acl_index = || {
            let log = self.rpc.catalog().cached(&Topic::Acl, &Authority::Unrestricted);
            log.map(|log| log.index_of(&Topic::GlobalAcl))
        };
        loop {
            let authorized_at = acl_index();
            let delegated = self.delegated_authority(origin, withheld, standing.access, &forwarded)?;
            let response = self.serve_discovery(standing.trust, sender, delegated.as_ref(), forwarded.clone()).await?;
            if acl_index() == authorized_at
                || self.delegated_authority(origin, withheld, standing.access, &forwarded)? == delegated
            {
                return Ok(response);
            }
            debug!(from = %origin, "serving a read again because the rules of its token have changed");
            forwarded.stop_blocking();
        }
    }

    async fn serve_discovery(
        &self,
        trust: DatacenterTrust,
        sender: RequestSender<'_>,
        delegated: Option<&Authority>,
        forwarded: ForwardedRequest,
    ) -> Result<Response, ForwardError> {
        let origin = sender.caller.origin();
        let serve = |forwarded| self.serve(forwarded, sender.caller, sender.client, delegated.cloned());
        if trust == DatacenterTrust::Restricted {
            return Box::pin(self.exports.handle(origin, &self.own, forwarded, serve)).await;
        }
        self.exports.handle_unrestricted(origin, forwarded, serve).await
    }

    /// Returns the authority of a discovery read whose token was withheld, or `None` if ACLs are disabled.
    fn delegated_authority(
        &self,
        origin: &DatacenterName,
        withheld: &WithheldToken,
        access: Option<CatalogAccess>,
        forwarded: &ForwardedRequest,
    ) -> Result<Option<Authority>, ForwardError> {
        let Some(default) = self.rpc.authorizer().default_policy() else { return Ok(None) };
        let own = &self.own;
        let denial = |reason: &str| {
            ForwardError::Denied(format!(
                "Permission denied: datacenter {origin} may not read the catalog of {own}, because {reason}"
            ))
        };
        let rules = match (access.ok_or(ForwardError::Unreachable)?, &withheld.rules) {
            (CatalogAccess::Public, _) => Arc::new(DelegatedRules::everything_in(own)),
            (CatalogAccess::SharedAcls, Some(rules)) => Arc::clone(rules),
            (CatalogAccess::Denied(reason), Some(_)) => return Err(denial(reason)),
            (_, None) => {
                return Err(denial(&format!(
                    "{own} has not been added to its federation, and so receives neither tokens nor their rules; run \
                     `tribune federation add {own}` in its primary datacenter"
                )));
            }
        };

        let scope = AccessScope { datacenter: own.clone(), default };
        let log = self.rpc.catalog().cached(&Topic::Acl, &Authority::Unrestricted).ok_or(ForwardError::Unreachable)?;
        let stamp = log.acl_stamp(own, &self.acls.configured_primary);
        match log.acl().revise(&rules, &scope, forwarded.target.only_service().as_ref(), &stamp, None) {
            AclLagEffect::Unaffected => {
                rules.authority_in(&scope).map(Some).ok_or_else(|| denial("it has sent no rules for this datacenter"))
            }
            AclLagEffect::Changed(revised) => {
                debug!(from = %origin, "deriving a token's rules because the caller's are outdated or were not sent");
                Ok(Some(Authority::Token(revised)))
            }
            AclLagEffect::Revoked => Err(ForwardError::UnknownToken(AuthorizeError::UnknownToken.to_string())),
            AclLagEffect::Unknown => {
                let text = format!(
                    "{origin} and {own} disagree about the token's rules until ACL replication has caught up; retry \
                     shortly, or run `tribune status` in both"
                );
                Err(ForwardError::refused(StatusCode::SERVICE_UNAVAILABLE, text))
            }
        }
    }
}
