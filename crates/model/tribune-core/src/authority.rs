//! The identity and permissions under which every query and proposal runs.

use std::fmt::{self, Debug};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::acl::{
    Access, AclId, DefaultPolicy, DelegatedRules, Permission, PermissionDenied, Resource, Rights, TokenSecret,
    UnnamedCaller,
};
use crate::ids::{FoldedName, Index, NodeName, ServiceName};
use crate::kv::KvKey;
use crate::state::{AccessScope, State, Topic};
use crate::time::Timestamp;

/// A caller and its permissions.
///
/// Shared responses are cached by authority, and two authorities are equal if they have the same permissions. Cloning,
/// comparing and hashing are therefore cheap.
#[derive(Debug, Clone)]
pub enum Authority {
    /// A node acting on its own behalf, such as for leader duties or syncing a server's own services.
    Unrestricted,
    /// Any caller when ACLs are disabled. Allows everything.
    Anonymous,
    /// A token that this node has resolved.
    Token(Arc<TokenAuthority>),
    /// An unresolved token on a node without the catalog. The node that has the catalog filters the data, so the caller
    /// may see all of the local result.
    Bearer(TokenSecret),
}

/// A resolved token and its permissions.
#[derive(Debug)]
pub struct TokenAuthority {
    /// The token's accessor ID, or `None` if the request had no token.
    pub accessor: Option<AclId>,
    /// The secret, for forwarding requests to other nodes.
    pub secret: TokenSecret,
    /// The token's permissions.
    pub rights: Arc<Rights>,
    /// The expiration time, from which the token is treated as unknown.
    pub expires: Option<Timestamp>,
    /// An optional observer that counts denials.
    pub observer: Option<Arc<dyn AccessObserver>>,
    /// The source of the rights.
    pub source: TokenSource,
}

/// The source of a token's rights.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenSource {
    /// The replicated state of this server.
    State {
        /// The datacenter and the default policy that the token was resolved for.
        scope: AccessScope,
        /// The index of [`Topic::Acl`] in that state.
        acl_index: Index,
        /// Index of the last change to the token or one of its roles or policies; zero if none has changed since the
        /// token was created.
        changed_at: Index,
    },
    /// The response of a server to this client agent.
    Server,
    /// The configuration of this agent, such as its recovery token.
    Configuration,
    /// `acl.down_policy`, because no server could resolve the token.
    DownPolicy,
    /// The rules that another datacenter has sent in place of a token. Only that datacenter can tell when they change.
    Delegated(Arc<DelegatedRules>),
}

/// Observes the access decisions for one token. Called on every request path, so it must be fast.
pub trait AccessObserver: Debug + Send + Sync {
    /// Records access that was allowed under a default-allow policy.
    fn note_allowed(&self, resource: Resource, name: &str, access: Access);

    /// Records a denial.
    fn note_refused(&self, permission: &Permission);
}

impl Authority {
    /// Returns the authority for a node's own operations. Never use it on behalf of a client.
    pub fn unrestricted() -> Self {
        Self::Unrestricted
    }

    /// Returns the authority of a client when ACLs are disabled.
    pub fn anonymous() -> Self {
        Self::Anonymous
    }

    /// Returns the same caller as an unresolved token, for use on a node with a different catalog or none.
    #[must_use]
    pub fn to_bearer(&self) -> Self {
        match self {
            Self::Token(token) => Self::Bearer(token.secret.clone()),
            other => other.clone(),
        }
    }

    /// Returns the token to forward to other nodes.
    pub fn secret(&self) -> Option<&TokenSecret> {
        let secret = match self {
            Self::Token(token) => &token.secret,
            Self::Bearer(secret) => secret,
            Self::Unrestricted | Self::Anonymous => return None,
        };
        (*secret != TokenSecret::ANONYMOUS).then_some(secret)
    }

    /// Returns whether the caller's token stayed in another datacenter, which has sent its rules instead.
    pub fn is_delegated(&self) -> bool {
        matches!(self.source(), Some(TokenSource::Delegated(_)))
    }

    /// Returns whether this agent has recognized the caller as its own operator, without asking a server.
    pub fn is_agent_operator(&self) -> bool {
        self.source() == Some(&TokenSource::Configuration)
            && self.secret().and_then(TokenSecret::operated_host).is_some()
    }

    /// Returns whether any rule or the default policy lets the caller read. It reports nothing to the observer.
    pub fn may_read_anything(&self) -> bool {
        let Self::Token(token) = self else { return true };
        token.rights.default_policy() == DefaultPolicy::Allow
            || token.rights.rules().any(|rule| rule.level.includes(Access::Read))
    }

    /// Returns whether the caller may read every node and service. It reports nothing to the observer.
    pub fn may_read_whole_catalog(&self) -> bool {
        let Self::Token(token) = self else { return true };
        token.rights.reads_all_below(Resource::Node, "") && token.rights.reads_all_below(Resource::Service, "")
    }

    /// Returns whether the caller may read some name of this resource. It reports nothing to the observer.
    pub fn may_read_some(&self, resource: Resource) -> bool {
        let Self::Token(token) = self else { return true };
        token.rights.reads_any_below(resource, "")
    }

    /// Returns whether the rules hide all nodes or, for any other `topic` of the catalog, all instances.
    pub fn sees_none_like(&self, topic: &Topic) -> bool {
        let is_about_nodes = matches!(topic, Topic::Node(_) | Topic::Nodes);
        !(self.may_read_some(Resource::Node) && (is_about_nodes || self.may_read_some(Resource::Service)))
    }

    /// Returns whether the caller may see the [secrets](crate::Check::without_secrets) in the checks of a node. It
    /// reports nothing to the observer, because a reader does not rely on this permission.
    pub fn may_read_secrets_of(&self, node: &NodeName) -> bool {
        let Self::Token(token) = self else { return true };
        token.rights.allows(Resource::Node, node.as_str(), Access::Write)
    }

    /// Returns the index at which the caller's rights last changed, as far as `state` reaches; zero if unknown.
    ///
    /// A response that was read from `state` must not report a higher index, or its client would skip the changes
    /// in between.
    pub fn rights_index(&self, state: &State) -> Index {
        match self.source() {
            Some(TokenSource::State { changed_at, .. }) => state.index().min(*changed_at),
            Some(TokenSource::Delegated(rules)) => {
                let token = rules.global_accessor().and_then(|accessor| state.acl().token(accessor));
                token.and_then(|token| state.acl().changed_at(token)).unwrap_or_default()
            }
            Some(TokenSource::Server | TokenSource::Configuration | TokenSource::DownPolicy) | None => Index(0),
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

    /// Returns whether the caller has `access` to the named resource.
    pub fn allows(&self, resource: Resource, name: &str, access: Access) -> bool {
        match self {
            Self::Unrestricted | Self::Anonymous | Self::Bearer(_) => true,
            Self::Token(token) => token.note(resource, name, access, token.rights.allows(resource, name, access)),
        }
    }

    /// Returns whether a rule of the caller's token, not the default policy, allows `access`. It reports nothing to
    /// the observer.
    pub(crate) fn has_rule_allowing(&self, resource: Resource, name: &str, access: Access) -> bool {
        let Self::Token(token) = self else { return false };
        token.rights.allows(resource, name, access) && token.rights.deciding_rule(resource, name).is_some()
    }

    /// Checks a permission, returning the error that clients match on if it is missing.
    pub fn require(&self, resource: Resource, name: &str, access: Access) -> Result<(), PermissionDenied> {
        if self.allows(resource, name, access) { Ok(()) } else { Err(self.denial(resource, name, access)) }
    }

    /// Fails if the caller may read no resource of this type, whatever its name.
    pub fn require_any_read(&self, resource: Resource) -> Result<(), PermissionDenied> {
        if let Self::Token(token) = self
            && token.rights.rules().any(|rule| rule.resource == resource && rule.level.includes(Access::Read))
        {
            return Ok(());
        }
        self.require(resource, "", Access::Read)
    }

    /// Fails unless the caller may read the service in some spelling.
    pub fn require_service_read(&self, service: &FoldedName) -> Result<(), PermissionDenied> {
        if let Self::Token(token) = self
            && token.rights.may_allow_any_spelling(Resource::Service, service, Access::Read)
        {
            return Ok(());
        }
        self.require(Resource::Service, service.as_str(), Access::Read)
    }

    /// Fails if the rules alone hide every instance of a service. The error thus says nothing about what exists.
    pub fn require_instance_read(&self, service: &FoldedName) -> Result<(), PermissionDenied> {
        self.require_service_read(service)?;
        self.require_some_node_read()
    }

    /// Returns whether [`Self::require_instance_read`] would succeed. It reports nothing to the observer.
    pub(crate) fn may_read_instances_of(&self, service: &FoldedName) -> bool {
        let Self::Token(token) = self else { return true };
        token.rights.may_allow_any_spelling(Resource::Service, service, Access::Read)
            && self.may_read_some(Resource::Node)
    }

    /// Fails if the rules hide every node.
    pub fn require_some_node_read(&self) -> Result<(), PermissionDenied> {
        if self.may_read_some(Resource::Node) { Ok(()) } else { Err(self.denial(Resource::Node, "", Access::Read)) }
    }

    /// Fails unless the caller may read the node in some spelling.
    pub fn require_node_read(&self, node: &FoldedName) -> Result<(), PermissionDenied> {
        match self {
            Self::Token(token) if !token.rights.may_allow_any_spelling(Resource::Node, node, Access::Read) => {
                Err(self.denial(Resource::Node, node.as_str(), Access::Read))
            }
            _ => Ok(()),
        }
    }

    /// For a caller that sees no instance of `service`, returns the error text if its permissions may be the cause. A
    /// subscriber gets that error, because it would take an empty list as true and stop calling the service.
    /// `is_filtered` tells whether ACLs omitted anything from the result.
    pub fn empty_list_denial(&self, service: &FoldedName, is_filtered: bool) -> Option<String> {
        if let Err(denied) = self.require_instance_read(service) {
            return Some(denied.to_string());
        }
        // If the token may read only a spelling with uppercase letters, even a missing service is reported as filtered.
        let has_hidden_nodes = is_filtered && self.allows(Resource::Service, service.as_str(), Access::Read);
        let reason = "Permission denied: listing instances needs read access to the service and to their nodes";
        has_hidden_nodes.then(|| reason.to_owned())
    }

    /// Builds the error for a missing permission and reports it to the observer.
    pub fn denial(&self, resource: Resource, name: &str, access: Access) -> PermissionDenied {
        let permission = Permission::new(resource, name, access);
        let accessor = match self {
            Self::Token(token) => {
                if let Some(observer) = &token.observer {
                    observer.note_refused(&permission);
                }
                match &token.source {
                    TokenSource::Delegated(rules) => rules.global_accessor().cloned(),
                    _ => token.accessor.clone(),
                }
            }
            Self::Unrestricted | Self::Anonymous | Self::Bearer(_) => None,
        };
        let unnamed = match self.source() {
            Some(TokenSource::DownPolicy) if self.secret().is_some() => UnnamedCaller::Unresolved,
            Some(TokenSource::Delegated(_)) => UnnamedCaller::Delegated,
            _ => UnnamedCaller::Anonymous,
        };
        PermissionDenied { accessor, unnamed, permission }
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

    /// Fails unless the caller may write all keys that begin with `prefix`.
    pub fn require_write_below(&self, prefix: &str) -> Result<(), PermissionDenied> {
        if self.may_write_below(prefix) { Ok(()) } else { Err(self.denial(Resource::Key, prefix, Access::Write)) }
    }

    /// Fails unless the caller may read all keys that begin with `prefix`.
    pub fn require_read_below(&self, prefix: &str) -> Result<(), PermissionDenied> {
        let Self::Token(token) = self else { return Ok(()) };
        if token.note(Resource::Key, prefix, Access::Read, token.rights.reads_all_below(Resource::Key, prefix)) {
            return Ok(());
        }
        Err(self.denial(Resource::Key, prefix, Access::Read))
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

    /// Reports allowed access to the observer if the default policy may have granted it.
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

/// Names the caller for the log, by its accessor ID and never by its secret.
impl fmt::Display for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(TokenSource::Delegated(rules)) = self.source()
            && let Some(accessor) = rules.global_accessor()
        {
            return write!(f, "token {accessor}, as reported by another datacenter");
        }
        match self {
            Self::Unrestricted => f.write_str("this node"),
            Self::Token(_) if self.is_delegated() => f.write_str("a token of another datacenter"),
            Self::Token(token) if token.secret != TokenSecret::ANONYMOUS => match &token.accessor {
                Some(accessor) => f.write_str(accessor.as_str()),
                None => f.write_str("a token without an accessor ID"),
            },
            Self::Bearer(secret) if *secret != TokenSecret::ANONYMOUS => f.write_str("an unresolved token"),
            Self::Anonymous | Self::Token(_) | Self::Bearer(_) => f.write_str("anonymous"),
        }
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
        let secret = TokenSecret::new(secret);
        let rights = Arc::new(rights);
        Authority::Token(Arc::new(TokenAuthority { accessor, ..TokenAuthority::configured(secret, rights) }))
    }

    #[test]
    fn authorities_with_equal_rights_are_equal_only_locally() {
        assert_eq!(bearer("a", AccessLevel::Read), bearer("b", AccessLevel::Read));
        assert_ne!(bearer("a", AccessLevel::Read), bearer("a", AccessLevel::Write));
        assert_ne!(bearer("a", AccessLevel::Read).to_bearer(), bearer("b", AccessLevel::Read).to_bearer());
        assert_ne!(Authority::anonymous(), Authority::unrestricted());
    }

    #[test]
    fn denial_by_the_down_policy_does_not_call_a_token_anonymous() {
        let message_for = |secret| {
            let token = TokenAuthority::configured(secret, Arc::new(Rights::new(DefaultPolicy::Deny, [])));
            let caller = Authority::Token(Arc::new(TokenAuthority { source: TokenSource::DownPolicy, ..token }));
            caller.denial(Resource::Key, "a", Access::Read).to_string()
        };
        let message = message_for(TokenSecret::new("s3cret"));
        assert!(message.starts_with("Permission denied: no server could verify the token"), "{message}");
        assert!(message_for(TokenSecret::ANONYMOUS).starts_with(PermissionDenied::OF_ANONYMOUS));
    }

    #[test]
    fn denial_names_accessor_and_permission_but_not_secret() {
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
