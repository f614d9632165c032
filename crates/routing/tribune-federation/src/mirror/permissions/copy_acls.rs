//! The ACLs that apply to one copy, and what they leave of a caller's permissions. Time is an argument.

use std::sync::Arc;

use tribune_core::acl::DelegatedRules;
use tribune_core::state::{AccessScope, AclLag, AclLagEffect, AclStamp};
use tribune_core::{Authority, State, Timestamp, Topic};
use tribune_rpc::forward::error::ForwardError;

use super::{CopyReader, require_read, unknown_token};
use crate::mirror::failure::MirrorReadError;

/// The local ACLs in the scope of a copy's source, and how they differ from those of the source.
pub(super) struct CopyAcls<'a> {
    pub(super) state: &'a State,
    pub(super) scope: AccessScope,
    /// The changes that the source has and `state` lacks.
    pub(super) lag: Option<&'a AclLag>,
    /// Whether the source has ACLs of the same origin, and does not deny its feed.
    pub(super) is_shared_with_source: bool,
}

/// What a caller's permissions are derived from.
#[derive(Debug, Clone, Copy)]
enum ReaderCredential {
    /// The rules that the caller's datacenter has sent in place of its token.
    DelegatedRules,
    /// A secret that the local state has resolved.
    Secret,
}

impl CopyAcls<'_> {
    /// Applies the changes that the sender of `rules` lacks to the `authority` that they grant. `stamp` is that of the
    /// local ACLs.
    pub(super) fn revise_rules(
        &self,
        rules: &Arc<DelegatedRules>,
        authority: Authority,
        stamp: &AclStamp,
    ) -> Result<CopyReader, MirrorReadError> {
        let effect = self.state.acl().revise(rules, &self.scope, None, stamp, self.lag);
        ReaderCredential::DelegatedRules.reader_after(effect, authority)
    }

    /// Applies the lag to an `authority` that the local state has resolved in this scope.
    pub(super) fn revise_token(&self, authority: Authority, now: Timestamp) -> Result<CopyReader, MirrorReadError> {
        let effect = match (self.lag, &authority) {
            (Some(lag), Authority::Token(token)) => lag.effect_on(token, self.state, now),
            _ => AclLagEffect::Unaffected,
        };
        ReaderCredential::Secret.reader_after(effect, authority)
    }

    /// Fails if `authority`, which was resolved locally for `caller`, could make the datacenter look empty by mistake.
    pub(super) fn reject_misleading_view(
        &self,
        caller: &Authority,
        authority: &Authority,
        topic: &Topic,
    ) -> Result<(), MirrorReadError> {
        // The caller's rules for that datacenter are unknown, and the anonymous token's could make it look empty.
        if caller.is_delegated() && !authority.may_read_whole_catalog() {
            return Err(MirrorReadError::Token(ForwardError::Unreachable.into()));
        }
        // So could ACLs that are no longer the source's: a token loses its policies when they are replaced.
        if !self.is_shared_with_source && hides_everything(authority, topic) {
            return Err(MirrorReadError::Denied);
        }
        Ok(())
    }
}

impl ReaderCredential {
    fn reader_after(self, effect: AclLagEffect, authority: Authority) -> Result<CopyReader, MirrorReadError> {
        match effect {
            AclLagEffect::Unaffected => Ok(CopyReader::unrevised(authority)),
            AclLagEffect::Changed(revised) => Ok(CopyReader { authority: Authority::Token(revised), is_revised: true }),
            AclLagEffect::Revoked => match self {
                // A lag leaves out new tokens, so one that is missing here may still be valid.
                Self::DelegatedRules => Err(MirrorReadError::UnknownLag),
                Self::Secret => Err(unknown_token()),
            },
            AclLagEffect::Unknown => Err(MirrorReadError::UnknownLag),
        }
    }
}

fn hides_everything(authority: &Authority, topic: &Topic) -> bool {
    require_read(authority, &Topic::Nodes).is_err() || require_read(authority, topic).is_err()
}

#[cfg(test)]
mod tests {
    use tribune_core::acl::{AccessLevel, DefaultPolicy, Resource, Rights, Rule, TokenSecret};
    use tribune_core::{DatacenterName, FoldedName, TokenAuthority, TokenSource};

    use super::*;

    fn token(rules: &[Rule]) -> TokenAuthority {
        TokenAuthority::configured(TokenSecret::ANONYMOUS, Arc::new(Rights::new(DefaultPolicy::Deny, rules)))
    }

    fn authority(rules: &[Rule]) -> Authority {
        Authority::Token(Arc::new(token(rules)))
    }

    fn read_all(resource: Resource) -> Rule {
        Rule::prefix(resource, "", AccessLevel::Read)
    }

    fn scope() -> AccessScope {
        AccessScope { datacenter: DatacenterName::new("dc2").unwrap(), default: DefaultPolicy::Deny }
    }

    /// Returns whether the permissions were revised, or the text of the error.
    fn outcome(result: Result<CopyReader, MirrorReadError>) -> Result<bool, String> {
        result.map(|reader| reader.is_revised).map_err(|error| error.to_string())
    }

    #[test]
    fn only_a_token_with_a_secret_is_reported_as_revoked() {
        let unknown_lag = || Err(MirrorReadError::UnknownLag.to_string());
        for (credential, effect, expected) in [
            (ReaderCredential::Secret, AclLagEffect::Unaffected, Ok(false)),
            (ReaderCredential::Secret, AclLagEffect::Revoked, Err(unknown_token().to_string())),
            (ReaderCredential::Secret, AclLagEffect::Unknown, unknown_lag()),
            (ReaderCredential::DelegatedRules, AclLagEffect::Unaffected, Ok(false)),
            (ReaderCredential::DelegatedRules, AclLagEffect::Revoked, unknown_lag()),
            (ReaderCredential::DelegatedRules, AclLagEffect::Unknown, unknown_lag()),
        ] {
            let case = format!("{credential:?} {effect:?}");
            assert_eq!(outcome(credential.reader_after(effect, authority(&[]))), expected, "{case}");
        }
    }

    #[test]
    fn changed_rights_replace_the_local_ones() {
        for credential in [ReaderCredential::Secret, ReaderCredential::DelegatedRules] {
            let local = authority(&[read_all(Resource::Node)]);
            let reader = credential.reader_after(AclLagEffect::Changed(Arc::new(token(&[]))), local).unwrap();
            assert!(reader.is_revised, "{credential:?}");
            assert!(require_read(&reader.authority, &Topic::Nodes).is_err(), "{credential:?}");
        }
    }

    #[test]
    fn a_lag_with_unknown_changes_fails_the_read_of_a_token() {
        let state = State::default();
        let encoded = serde_json::json!({ "stamp": state.acl_stamp_as_secondary(), "changes": null });
        let unknown: AclLag = serde_json::from_value(encoded).unwrap();
        let now = Timestamp(0);
        let resolved = Authority::Token(Arc::new(state.authorize(&TokenSecret::ANONYMOUS, &scope(), now).unwrap()));
        for (lag, authority, expected) in [
            (None, resolved.clone(), Ok(false)),
            (Some(&unknown), Authority::Anonymous, Ok(false)),
            (Some(&unknown), resolved, Err(MirrorReadError::UnknownLag.to_string())),
        ] {
            let acls = CopyAcls { state: &state, scope: scope(), lag, is_shared_with_source: true };
            assert_eq!(outcome(acls.revise_token(authority, now)), expected, "{lag:?}");
        }
    }

    #[test]
    fn a_view_that_may_be_empty_by_mistake_is_rejected() {
        let local = authority(&[]);
        let source = TokenSource::Delegated(Arc::new(DelegatedRules::default()));
        let delegated = Authority::Token(Arc::new(TokenAuthority { source, ..token(&[]) }));

        let everything = authority(&[read_all(Resource::Node), read_all(Resource::Service)]);
        let only_web = authority(&[read_all(Resource::Node), Rule::exact(Resource::Service, "web", AccessLevel::Read)]);
        let no_services = authority(&[read_all(Resource::Node)]);
        let no_nodes = authority(&[read_all(Resource::Service)]);

        let unreachable = || Some(MirrorReadError::Token(ForwardError::Unreachable.into()).to_string());
        let denied = || Some(MirrorReadError::Denied.to_string());
        let cases = [
            (&local, &no_services, true, None),
            (&local, &no_services, false, denied()),
            (&local, &no_nodes, false, denied()),
            (&local, &only_web, false, None),
            (&delegated, &everything, true, None),
            (&delegated, &everything, false, None),
            (&delegated, &only_web, true, unreachable()),
            (&delegated, &no_services, false, unreachable()),
        ];
        let state = State::default();
        let topic = Topic::Service(FoldedName::new("web"));
        for (number, (caller, authority, is_shared_with_source, expected)) in cases.into_iter().enumerate() {
            let acls = CopyAcls { state: &state, scope: scope(), lag: None, is_shared_with_source };
            let error = acls.reject_misleading_view(caller, authority, &topic).err();
            assert_eq!(error.map(|error| error.to_string()), expected, "case {number}");
        }
    }
}
