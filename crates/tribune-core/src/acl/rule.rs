//! The rules of a policy, one resource and one name or prefix each.

use std::fmt;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::permission::Access;

/// What a rule is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Resource {
    /// Tokens, policies, roles: whoever may write them may do everything.
    Acl,
    /// The process of an agent, by the name of its node.
    Agent,
    /// User events, by their name.
    Event,
    /// Which service may connect to which, by the name of the one that is connected to.
    Intention,
    /// Keys and values.
    Key,
    /// The keys that gossip is encrypted with.
    Keyring,
    /// Settings of the whole service mesh.
    Mesh,
    /// Nodes of the catalog, their checks and coordinates.
    Node,
    /// Raft, autopilot, and what else concerns all servers.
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
    /// All of them, in the order of their numbers.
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

    /// Its name in rules and error texts.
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

    /// The resource of this name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|resource| resource.as_str() == name)
    }

    /// Whether its rules tell names apart. The others are one thing each, whose name is empty.
    pub fn has_names(self) -> bool {
        !matches!(self, Self::Acl | Self::Keyring | Self::Mesh | Self::Operator | Self::Peering)
    }

    /// Whether its names are looked up without their letter case.
    pub fn ignores_case(self) -> bool {
        matches!(self, Self::Agent | Self::Intention | Self::Node | Self::Query | Self::Service | Self::Session)
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// What a rule allows. Of two rules for the same name the greater one counts: to deny is the strongest statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum AccessLevel {
    /// To read.
    Read,
    /// To list keys, and to read.
    List,
    /// Everything.
    Write,
    /// Nothing.
    Deny,
}

impl AccessLevel {
    /// Its name in rules.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::List => "list",
            Self::Write => "write",
            Self::Deny => "deny",
        }
    }

    /// Whether it allows this.
    pub fn includes(self, access: Access) -> bool {
        match self {
            Self::Deny => false,
            Self::Write => true,
            Self::List => access != Access::Write,
            Self::Read => access == Access::Read,
        }
    }
}

/// One rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Rule {
    /// What it is about.
    pub resource: Resource,
    /// The name, exactly, or what names begin with. Empty for a resource without names.
    pub name: SmolStr,
    /// Whether it holds for all names that begin so.
    pub is_prefix: bool,
    /// What it allows.
    pub level: AccessLevel,
}

impl Rule {
    /// A rule for one name.
    pub fn exact(resource: Resource, name: impl Into<SmolStr>, level: AccessLevel) -> Self {
        Self { resource, name: name.into(), is_prefix: false, level }
    }

    /// A rule for all names that begin so; with an empty prefix for the whole resource.
    pub fn prefix(resource: Resource, prefix: impl Into<SmolStr>, level: AccessLevel) -> Self {
        Self { resource, name: prefix.into(), is_prefix: true, level }
    }

    /// A rule for everything that a resource has.
    pub fn for_all(resource: Resource, level: AccessLevel) -> Self {
        Self { resource, name: SmolStr::default(), is_prefix: resource.has_names(), level }
    }
}

/// The rule as it is written in a policy.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (resource, level) = (self.resource, self.level.as_str());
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
