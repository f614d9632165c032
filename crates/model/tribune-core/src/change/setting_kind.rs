//! The settings that the history records besides configuration entries, restrictions and drains, and who may see them.

use crate::acl::{Access, Resource};
use crate::authority::Authority;

/// A kind of setting. Its name is the `object` of a [`Change::Config`](super::Change::Config).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettingKind {
    /// The autopilot configuration.
    Autopilot,
    /// The entry of a datacenter in the directory, by its name.
    Datacenter,
    /// The DNS names of the datacenter that has invited this one.
    Inviter,
    /// A prefix that this datacenter copies.
    KvCopy,
    /// A prefix that another datacenter may copy.
    KvGrant,
    /// The promotion of a datacenter to primary.
    Promotion,
    /// A prepared query or a template, by its name.
    Query,
    /// The state of a migration from Consul.
    Takeover,
    /// A prepared query whose ID is its secret, by a digest of that.
    UnnamedQuery,
}

impl SettingKind {
    const ALL: [Self; 9] = [
        Self::Autopilot,
        Self::Datacenter,
        Self::Inviter,
        Self::KvCopy,
        Self::KvGrant,
        Self::Promotion,
        Self::Query,
        Self::Takeover,
        Self::UnnamedQuery,
    ];

    /// Returns the name used in the API and in the files of the history.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Autopilot => "autopilot",
            Self::Datacenter => "datacenter",
            Self::Inviter => "inviter",
            Self::KvCopy => "kv-copy",
            Self::KvGrant => "kv-grant",
            Self::Promotion => "promotion",
            Self::Query => "query",
            Self::Takeover => "takeover",
            Self::UnnamedQuery => "unnamed-query",
        }
    }

    /// Parses the name of a kind.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name)
    }

    /// Returns whether the caller may read the setting with this name, by the rule of the route that lists it.
    pub(super) fn is_visible_to(self, name: &str, authority: &Authority) -> bool {
        let is_operator = || authority.allows(Resource::Operator, "", Access::Read);
        match self {
            Self::Autopilot | Self::Datacenter | Self::Inviter | Self::Promotion | Self::Takeover => is_operator(),
            Self::KvCopy | Self::KvGrant => {
                is_operator() || authority.allows(Resource::Key, name, Access::Read) || authority.audits_keys()
            }
            Self::Query => authority.allows(Resource::Query, name, Access::Read),
            Self::UnnamedQuery => authority.allows(Resource::Acl, "", Access::Write),
        }
    }
}
