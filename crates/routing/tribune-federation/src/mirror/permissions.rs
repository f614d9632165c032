//! What a local caller may read of a copy: what its rules allow in the source's scope, after the ACL changes
//! that the source has and this datacenter lacks.

mod copy_acls;

use std::sync::Arc;

use tribune_core::acl::{DelegatedRules, PermissionDenied, Resource, TokenSecret};
use tribune_core::state::{AccessScope, AclLag};
use tribune_core::{Authority, AuthorizeError, CallError, DatacenterName, State, Timestamp, TokenSource, Topic};
use tribune_rpc::calls::leaderless_error;

use self::copy_acls::CopyAcls;
use super::CatalogMirror;
use super::datacenter::{DatacenterMirror, LocalAclTerms, MirrorEvent};
use super::failure::MirrorReadError;

/// A caller's permissions for one copy.
pub(super) struct CopyReader {
    pub(super) authority: Authority,
    /// Whether they include changes that only the source has.
    pub(super) is_revised: bool,
}

impl CopyReader {
    fn unrevised(authority: Authority) -> Self {
        Self { authority, is_revised: false }
    }
}

impl CatalogMirror {
    /// Returns the ACLs that this server enforces, or `None` while it has no state to tell.
    pub(super) fn local_acls(&self) -> Option<LocalAclTerms> {
        if self.0.config.authorizer.default_policy().is_none() {
            return Some(LocalAclTerms::default());
        }
        let state = self.local_state()?;
        let primary = self.0.forwarder.topology().acl_primary();
        let stamp = primary.map(|primary| state.acl_stamp(&self.0.config.datacenter, &primary));
        Some(LocalAclTerms { origin: state.federation().acl_origin().cloned(), stamp })
    }

    /// Updates a mirror's view of the local ACLs, for a step that cannot wait for the next tick.
    pub(super) fn send_local_acls(&self, datacenter: &DatacenterName) {
        if let Some(acls) = self.local_acls() {
            self.send(datacenter, MirrorEvent::LocalAcls(&acls));
        }
    }

    pub(super) fn has_caught_up(&self, state: &State, lag: &AclLag) -> bool {
        let primary = self.0.forwarder.topology().acl_primary();
        primary.is_some_and(|primary| state.has_caught_up(&self.0.config.datacenter, &primary, lag))
    }

    /// Returns the caller's permissions for a copy. Until there is one, assumes the local default policy.
    pub(super) fn reader_of(
        &self,
        datacenter: &DatacenterName,
        mirror: &DatacenterMirror,
        topic: &Topic,
        caller: &Authority,
    ) -> Result<CopyReader, MirrorReadError> {
        // This server itself reads a copy to tell in an alert which datacenter has taken over.
        if *caller == Authority::Unrestricted {
            return Ok(CopyReader::unrevised(Authority::Unrestricted));
        }
        let authorizer = &self.0.config.authorizer;
        let header = mirror.copy().header();
        let default = header.map_or_else(|| authorizer.default_policy(), |header| header.default_policy);
        let Some(default) = default else { return Ok(CopyReader::unrevised(Authority::Anonymous)) };
        let state = self.local_state().ok_or_else(|| MirrorReadError::Token(leaderless_error()))?;
        let scope = AccessScope { datacenter: datacenter.clone(), default };
        let acls = self.copy_acls(mirror, &state, scope);

        if let Some(TokenSource::Delegated(rules)) = caller.source()
            && let Some(authority) = rules.authority_in(&acls.scope)
        {
            return self.reader_with_rules(&acls, rules, authority);
        }
        let reader = self.reader_with_secret(&acls, caller)?;
        acls.reject_misleading_view(caller, &reader.authority, topic)?;
        Ok(reader)
    }

    fn copy_acls<'a>(&self, mirror: &'a DatacenterMirror, state: &'a State, scope: AccessScope) -> CopyAcls<'a> {
        let header = mirror.copy().header();
        let has_same_origin = header.is_none_or(|header| header.acl_origin.as_ref() == state.federation().acl_origin());
        // A lag can grant rights, and means nothing for ACLs of another origin.
        let lag = mirror.copy().lag().filter(|lag| has_same_origin && !self.has_caught_up(state, lag));
        let is_shared_with_source = has_same_origin && !mirror.is_denied();
        CopyAcls { state, scope, lag: lag.map(Arc::as_ref), is_shared_with_source }
    }

    /// Returns the permissions of a caller whose datacenter has sent `rules`, which grant it `authority`.
    fn reader_with_rules(
        &self,
        acls: &CopyAcls<'_>,
        rules: &Arc<DelegatedRules>,
        authority: Authority,
    ) -> Result<CopyReader, MirrorReadError> {
        // Without ACLs, this datacenter has no changes to apply to the rules.
        let Some(primary) = self.0.forwarder.topology().acl_primary() else {
            return Ok(CopyReader::unrevised(authority));
        };
        let stamp = acls.state.acl_stamp(&self.0.config.datacenter, &primary);
        acls.revise_rules(rules, authority, &stamp)
    }

    /// Returns the permissions of the caller's token, or those of the anonymous token if it has no secret.
    fn reader_with_secret(&self, acls: &CopyAcls<'_>, caller: &Authority) -> Result<CopyReader, MirrorReadError> {
        let anonymous = TokenSecret::ANONYMOUS;
        let secret = caller.secret().unwrap_or(&anonymous);
        let now = match tribune_clock::agreed_time() {
            Ok(now) => now,
            // The local clock alone could admit a token that has expired.
            Err(error) if acls.state.acl().token_by_secret(secret).is_some_and(|token| token.expires.is_some()) => {
                return Err(MirrorReadError::Token(CallError::NotSent(error.to_string())));
            }
            Err(_) => Timestamp::from(tribune_clock::now()),
        };
        let authorizer = &self.0.config.authorizer;
        let authority = authorizer.resolve_remote(acls.state, secret, &acls.scope, now).ok_or_else(unknown_token)?;
        acls.revise_token(authority, now)
    }
}

/// Fails unless a caller may be able to see some record of a topic.
pub(super) fn require_read(authority: &Authority, topic: &Topic) -> Result<(), PermissionDenied> {
    match topic {
        Topic::Service(name) => authority.require_service_read(name),
        Topic::Services => authority.require_any_read(Resource::Service),
        _ => authority.require_any_read(Resource::Node),
    }
}

fn unknown_token() -> MirrorReadError {
    MirrorReadError::Token(AuthorizeError::UnknownToken.into())
}
