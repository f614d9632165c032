//! Policy rules, each covering one resource type and one name or prefix.

use std::fmt;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::permission::Access;

/// The resource type that a rule applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Resource {
    /// Tokens, policies and roles. Write access is equivalent to full access.
    Acl,
    /// The agent process, by node name.
    Agent,
    /// User events, by their name.
    Event,
    /// Service-to-service connection rules, by destination name.
    Intention,
    /// Keys and values.
    Key,
    /// The gossip encryption keys.
    Keyring,
    /// Settings of the whole service mesh.
    Mesh,
    /// Nodes of the catalog, their checks and coordinates.
    Node,
    /// Raft, autopilot and other cluster-wide operations.
    Operator,
    /// Peerings with other clusters.
    Peering,
    /// Definitions of prepared queries, by their name.
    Query,
    /// Services of the catalog and their checks.
    Service,
    /// Sessions, by the name of their node.
    Session,
}

impl Resource {
    /// All resources, in discriminant order.
    pub const ALL: [Self; 13] = [
        Self::Acl,
        Self::Agent,
        Self::Event,
        Self::Intention,
        Self::Key,
        Self::Keyring,
        Self::Mesh,
        Self::Node,
        Self::Operator,
        Self::Peering,
        Self::Query,
        Self::Service,
        Self::Session,
    ];

    /// Returns the name used in rules and error messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Acl => "acl",
            Self::Agent => "agent",
            Self::Event => "event",
            Self::Intention => "intention",
            Self::Key => "key",
            Self::Keyring => "keyring",
            Self::Mesh => "mesh",
            Self::Node => "node",
            Self::Operator => "operator",
            Self::Peering => "peering",
            Self::Query => "query",
            Self::Service => "service",
            Self::Session => "session",
        }
    }

    /// Parses a resource name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|resource| resource.as_str() == name)
    }

    /// Returns whether rules for this resource are scoped by name. Other resources are singletons with an empty name.
    pub fn has_names(self) -> bool {
        !matches!(self, Self::Acl | Self::Keyring | Self::Mesh | Self::Operator | Self::Peering)
    }

    /// Returns whether names of this resource are case-insensitive.
    pub fn ignores_case(self) -> bool {
        matches!(self, Self::Agent | Self::Intention | Self::Node | Self::Query | Self::Service | Self::Session)
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The access that a rule grants. Of two rules for the same name the greater wins, so deny takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum AccessLevel {
    /// Allows reading.
    Read,
    /// Allows reading and listing keys.
    List,
    /// Allows everything.
    Write,
    /// Allows nothing.
    Deny,
}

impl AccessLevel {
    /// Returns the name used in rules.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::List => "list",
            Self::Write => "write",
            Self::Deny => "deny",
        }
    }

    /// Returns whether this level allows `access`.
    pub fn includes(self, access: Access) -> bool {
        match self {
            Self::Deny => false,
            Self::Write => true,
            Self::List => access != Access::Write,
            Self::Read => access == Access::Read,
        }
    }
}

/// A single ACL rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Rule {
    /// The resource type.
    pub resource: Resource,
    /// The exact name or prefix. Empty for unnamed resources.
    pub name: SmolStr,
    /// Whether `name` is a prefix.
    pub is_prefix: bool,
    /// The granted access level.
    pub level: AccessLevel,
}

impl Rule {
    /// Creates a rule for one name.
    pub fn exact(resource: Resource, name: impl Into<SmolStr>, level: AccessLevel) -> Self {
        Self { resource, name: name.into(), is_prefix: false, level }
    }

    /// Creates a prefix rule. An empty prefix matches every name.
    pub fn prefix(resource: Resource, prefix: impl Into<SmolStr>, level: AccessLevel) -> Self {
        Self { resource, name: prefix.into(), is_prefix: true, level }
    }

    /// Creates a rule that covers the whole resource type.
    pub fn for_all(resource: Resource, level: AccessLevel) -> Self {
        Self { resource, name: SmolStr::default(), is_prefix: resource.has_names(), level }
    }
}

/// Formats the rule in policy syntax.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let resource = self.resource;
        let level = self.level.as_str();
        if !resource.has_names() {
            return write!(f, "{resource} = {level:?}");
        }
        let kind = if self.is_prefix { "_prefix" } else { "" };
        match resource {
            Resource::Intention => write!(f, "service{kind} {:?} {{ intentions = {level:?} }}", self.name),
            _ => write!(f, "{resource}{kind} {:?} {{ policy = {level:?} }}", self.name),
        }
    }
}
