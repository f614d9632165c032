//! What a local caller may read of a copy: what its rules allow in the source's scope, after the ACL changes
//! that the source has and this datacenter lacks.

use std::sync::Arc;

use tribune_core::acl::{PermissionDenied, Resource, TokenSecret};
use tribune_core::state::{AccessScope, AclLag, AclLagEffect};
use tribune_core::{Authority, AuthorizeError, CallError, DatacenterName, State, Timestamp, TokenSource, Topic};
use tribune_rpc::calls::leaderless_error;
use tribune_rpc::forward::error::ForwardError;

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
        let has_same_origin = header.is_none_or(|header| header.acl_origin.as_ref() == state.federation().acl_origin());
        let lag = mirror.copy().lag().filter(|lag| has_same_origin && !self.has_caught_up(&state, lag));
        if let Some(TokenSource::Delegated(rules)) = caller.source()
            && let Some(authority) = rules.authority_in(&scope)
        {
            let Some(primary) = self.0.forwarder.topology().acl_primary() else {
                return Ok(CopyReader::unrevised(authority));
            };
            let stamp = state.acl_stamp(&self.0.config.datacenter, &primary);
            return match state.acl().revise(rules, &scope, None, &stamp, lag.map(Arc::as_ref)) {
                AclLagEffect::Unaffected => Ok(CopyReader::unrevised(authority)),
                AclLagEffect::Changed(revised) => {
                    Ok(CopyReader { authority: Authority::Token(revised), is_revised: true })
                }
                // A lag leaves out new tokens, so one that is missing here may still be valid.
                AclLagEffect::Revoked | AclLagEffect::Unknown => Err(MirrorReadError::UnknownLag),
            };
        }

        let anonymous = TokenSecret::ANONYMOUS;
        let secret = caller.secret().unwrap_or(&anonymous);
        let now = match tribune_clock::agreed_time() {
            Ok(now) => now,
            Err(error) if state.acl().token_by_secret(secret).is_some_and(|token| token.expires.is_some()) => {
                return Err(MirrorReadError::Token(CallError::NotSent(error.to_string())));
            }
            Err(_) => Timestamp::from(tribune_clock::now()),
        };
        let mut authority = authorizer.resolve_remote(&state, secret, &scope, now).ok_or_else(unknown_token)?;
        let mut is_revised = false;
        if let Some(lag) = lag
            && let Authority::Token(token) = &authority
        {
            match lag.effect_on(token, &state, now) {
                AclLagEffect::Unaffected => {}
                AclLagEffect::Changed(changed) => {
                    authority = Authority::Token(changed);
                    is_revised = true;
                }
                AclLagEffect::Revoked => return Err(unknown_token()),
                AclLagEffect::Unknown => return Err(MirrorReadError::UnknownLag),
            }
        }

        // The caller's rules for that datacenter are unknown, and the anonymous token's could make it look empty.
        if caller.is_delegated() && !authority.may_read_whole_catalog() {
            return Err(MirrorReadError::Token(ForwardError::Unreachable.into()));
        }
        // So could ACLs that are no longer the source's: a token loses its policies when they are replaced.
        if (mirror.is_denied() || !has_same_origin) && hides_everything(&authority, topic) {
            return Err(MirrorReadError::Denied);
        }
        Ok(CopyReader { authority, is_revised })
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

fn hides_everything(authority: &Authority, topic: &Topic) -> bool {
    require_read(authority, &Topic::Nodes).is_err() || require_read(authority, topic).is_err()
}

fn unknown_token() -> MirrorReadError {
    MirrorReadError::Token(AuthorizeError::UnknownToken.into())
}
