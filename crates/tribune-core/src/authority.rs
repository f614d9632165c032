//! On whose behalf something is read or written. Every query and every proposal is made under an authority.

use std::fmt::Debug;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::acl::{Access, AclId, DefaultPolicy, Permission, PermissionDenied, Resource, Rights, TokenSecret};
use crate::ids::{Index, NodeName, ServiceName};
use crate::kv::KvKey;
use crate::state::{AccessScope, State, Topic};
use crate::time::Timestamp;

/// Who asks, and what they may do.
///
/// Answers that several callers share are kept by authority: two are equal when they may do the same. So it is cheap to
/// clone, to compare and to hash.
#[derive(Debug, Clone)]
pub enum Authority {
    /// A node on its own behalf: the duties of a leader, the sync of a server's own services.
    Unrestricted,
    /// Whoever asks in a datacenter without access control. That is everything, whoever it is.
    Anonymous,
    /// The bearer of a token that this node knows.
    Token(Arc<TokenAuthority>),
    /// The bearer of a token on a node that does not have the catalog. Whoever has it decides what the bearer gets, so
    /// that all that is here may be shown to them.
    Bearer(TokenSecret),
}

/// What the bearer of a token may do.
#[derive(Debug)]
pub struct TokenAuthority {
    /// The token's public name; `None` when the request had none.
    pub accessor: Option<AclId>,
    /// The token itself, to ask other nodes with.
    pub secret: TokenSecret,
    /// What it allows.
    pub rights: Arc<Rights>,
    /// From when on nobody knows it any more.
    pub expires: Option<Timestamp>,
    /// Who counts what it lacks, if anybody does.
    pub observer: Option<Arc<dyn AccessObserver>>,
    /// Where the rights come from.
    pub source: TokenSource,
}

/// Where the rights of a token come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenSource {
    /// The replicated state of this server.
    State {
        /// The datacenter and the default policy that the token was resolved for.
        scope: AccessScope,
        /// The index of [`Topic::Acl`] in that state.
        acl_index: Index,
        /// When the token or one of its roles or policies last changed; zero if none has since the token was created.
        changed_at: Index,
    },
    /// The response of a server to this client agent.
    Server,
    /// The configuration of this agent: its recovery token, or `acl.down_policy`.
    Configuration,
}

/// Is told of decisions about the bearers of one token. It is asked on the way of every request, and so must be quick.
pub trait AccessObserver: Debug + Send + Sync {
    /// They were allowed something where the default policy allows what no rule is about.
    fn note_allowed(&self, resource: Resource, name: &str, access: Access);

    /// They were refused something.
    fn note_refused(&self, permission: &Permission);
}

impl Authority {
    /// The authority of a node that does its own duties; never that of somebody for whom it asks.
    pub fn unrestricted() -> Self {
        Self::Unrestricted
    }

    /// The authority of a client in a datacenter without access control.
    pub fn anonymous() -> Self {
        Self::Anonymous
    }

    /// The same caller for a node that has another catalog, or none.
    #[must_use]
    pub fn to_bearer(&self) -> Self {
        match self {
            Self::Token(token) => Self::Bearer(token.secret.clone()),
            other => other.clone(),
        }
    }

    /// The token to send along when another node is asked.
    pub fn secret(&self) -> Option<&TokenSecret> {
        let secret = match self {
            Self::Token(token) => &token.secret,
            Self::Bearer(secret) => secret,
            Self::Unrestricted | Self::Anonymous => return None,
        };
        (*secret != TokenSecret::ANONYMOUS).then_some(secret)
    }

    /// Returns the index at which the caller's rights last changed, as far as `state` reaches; zero if unknown.
    ///
    /// A response that was read from `state` must not report a higher index, or its client would skip the changes
    /// in between.
    pub fn rights_index(&self, state: &State) -> Index {
        match self.source() {
            Some(TokenSource::State { changed_at, .. }) => state.index().min(*changed_at),
            Some(TokenSource::Server | TokenSource::Configuration) | None => Index(0),
        }
    }

    /// Whether `state` has newer ACLs than those that the caller was authorized with.
    pub fn predates(&self, state: &State) -> bool {
        matches!(self.source(), Some(TokenSource::State { acl_index, .. }) if *acl_index < state.index_of(&Topic::Acl))
    }

    /// Returns where the caller's rights come from, if the caller has a resolved token.
    pub fn source(&self) -> Option<&TokenSource> {
        match self {
            Self::Token(token) => Some(&token.source),
            Self::Unrestricted | Self::Anonymous | Self::Bearer(_) => None,
        }
    }

    /// Whether the caller may do this.
    pub fn allows(&self, resource: Resource, name: &str, access: Access) -> bool {
        match self {
            Self::Unrestricted | Self::Anonymous | Self::Bearer(_) => true,
            Self::Token(token) => token.note(resource, name, access, token.rights.allows(resource, name, access)),
        }
    }

    /// Refuses a caller who may not do this, with the words that clients look for.
    pub fn require(&self, resource: Resource, name: &str, access: Access) -> Result<(), PermissionDenied> {
        if self.allows(resource, name, access) { Ok(()) } else { Err(self.denial(resource, name, access)) }
    }

    /// The refusal of something that the caller may not do.
    pub fn denial(&self, resource: Resource, name: &str, access: Access) -> PermissionDenied {
        let permission = Permission::new(resource, name, access);
        let accessor = match self {
            Self::Token(token) => {
                if let Some(observer) = &token.observer {
                    observer.note_refused(&permission);
                }
                token.accessor.clone()
            }
            Self::Unrestricted | Self::Anonymous | Self::Bearer(_) => None,
        };
        PermissionDenied { accessor, permission }
    }

    /// Whether the caller may remove all keys that begin with `prefix`.
    pub fn may_write_below(&self, prefix: &str) -> bool {
        match self {
            Self::Unrestricted | Self::Anonymous | Self::Bearer(_) => true,
            Self::Token(token) => {
                token.note(Resource::Key, prefix, Access::Write, token.rights.allows_write_below(prefix))
            }
        }
    }

    /// Whether the caller may see this node.
    pub fn may_read_node(&self, node: &NodeName) -> bool {
        self.allows(Resource::Node, node.as_str(), Access::Read)
    }

    /// Whether the caller may see instances of this service.
    pub fn may_read_service(&self, service: &ServiceName) -> bool {
        self.allows(Resource::Service, service.as_str(), Access::Read)
    }

    /// Whether the caller may see this key.
    pub fn may_read_key(&self, key: &KvKey) -> bool {
        self.allows(Resource::Key, key.as_str(), Access::Read)
    }

    /// Whether the caller may see the sessions of this node.
    pub fn may_read_sessions_of(&self, node: &NodeName) -> bool {
        self.allows(Resource::Session, node.as_str(), Access::Read)
    }
}

impl TokenAuthority {
    /// Returns the authority of a token whose rights are configured instead of stored.
    pub fn configured(secret: TokenSecret, rights: Arc<Rights>) -> Self {
        Self { accessor: None, secret, rights, expires: None, observer: None, source: TokenSource::Configuration }
    }

    /// Tells the observer what was allowed, if the default policy may have done so.
    fn note(&self, resource: Resource, name: &str, access: Access, is_allowed: bool) -> bool {
        if is_allowed
            && self.rights.default_policy() == DefaultPolicy::Allow
            && let Some(observer) = &self.observer
        {
            observer.note_allowed(resource, name, access);
        }
        is_allowed
    }
}

impl PartialEq for Authority {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Unrestricted, Self::Unrestricted) | (Self::Anonymous, Self::Anonymous) => true,
            (Self::Token(one), Self::Token(other)) => {
                Arc::ptr_eq(&one.rights, &other.rights) || one.rights == other.rights
            }
            (Self::Bearer(one), Self::Bearer(other)) => one == other,
            _ => false,
        }
    }
}

impl Eq for Authority {}

impl Hash for Authority {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match self {
            Self::Unrestricted => 0_u8.hash(state),
            Self::Anonymous => 1_u8.hash(state),
            Self::Token(token) => token.rights.digest().hash(state),
            Self::Bearer(secret) => secret.hash(state),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{AccessLevel, Rule};

    fn bearer(secret: &str, level: AccessLevel) -> Authority {
        let rights = Rights::new(DefaultPolicy::Deny, [&Rule::prefix(Resource::Node, "", level)]);
        let accessor = Some(AclId::new("6ba7b810-9dad-11d1-80b4-00c04fd430c8").unwrap());
        let (secret, rights) = (TokenSecret::new(secret), Arc::new(rights));
        Authority::Token(Arc::new(TokenAuthority { accessor, ..TokenAuthority::configured(secret, rights) }))
    }

    #[test]
    fn callers_with_equal_rights_share_answers_here_and_nowhere_else() {
        assert_eq!(bearer("a", AccessLevel::Read), bearer("b", AccessLevel::Read));
        assert_ne!(bearer("a", AccessLevel::Read), bearer("a", AccessLevel::Write));
        assert_ne!(bearer("a", AccessLevel::Read).to_bearer(), bearer("b", AccessLevel::Read).to_bearer());
        assert_ne!(Authority::anonymous(), Authority::unrestricted());
    }

    #[test]
    fn a_refusal_names_the_token_and_what_it_lacks_but_no_secret() {
        let caller = bearer("s3cret", AccessLevel::Read);
        let refused = caller.require(Resource::Key, "a/1", Access::Read).unwrap_err().to_string();
        let accessor = "6ba7b810-9dad-11d1-80b4-00c04fd430c8";
        assert_eq!(
            refused,
            format!("Permission denied: token with AccessorID '{accessor}' lacks permission 'key:read' on \"a/1\"")
        );
        assert!(!format!("{caller:?}").contains("s3cret"));
        assert!(caller.require(Resource::Node, "n", Access::Read).is_ok());
    }
}
