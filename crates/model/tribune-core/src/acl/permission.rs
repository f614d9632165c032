//! A single permission and the error returned when it is denied.

use std::fmt;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::object::AclId;
use super::rule::Resource;

/// The kind of access requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Access {
    /// Read access.
    Read,
    /// List access to a prefix. Applies only to keys.
    List,
    /// Write access.
    Write,
}

impl Access {
    /// Returns the name used in error messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::List => "list",
            Self::Write => "write",
        }
    }
}

/// A permission that a request requires.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Permission {
    /// The resource type.
    pub resource: Resource,
    /// The resource name. Empty for unnamed resources.
    pub name: SmolStr,
    /// The requested access.
    pub access: Access,
}

impl Permission {
    /// Creates a permission for `access` to the named resource.
    pub fn new(resource: Resource, name: impl Into<SmolStr>, access: Access) -> Self {
        Self { resource, name: name.into(), access }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}:{}'", self.resource, self.access.as_str())?;
        if self.resource.has_names() { write!(f, " on {:?}", self.name) } else { Ok(()) }
    }
}

/// The caller lacks a permission. Clients match on the message, which never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermissionDenied {
    /// The token's accessor ID, or `None` if the request had no token or it is unresolved.
    pub accessor: Option<AclId>,
    /// Why there is no accessor ID. Nodes exchange this type only for writes, whose tokens a server has resolved.
    #[serde(skip)]
    pub(crate) unnamed: UnnamedCaller,
    /// The missing permission.
    pub permission: Permission,
}

/// A caller without an accessor ID.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum UnnamedCaller {
    /// The request had no token.
    #[default]
    Anonymous,
    /// It had one, but `acl.down_policy` decided because no server could resolve it.
    Unresolved,
    /// Another datacenter has sent the rules of one of its local tokens.
    Delegated,
}

impl PermissionDenied {
    /// The start of the message for a request without a token.
    pub const OF_ANONYMOUS: &'static str = "Permission denied: anonymous token lacks permission";
}

impl fmt::Display for PermissionDenied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let permission = &self.permission;
        match (&self.accessor, self.unnamed) {
            (Some(accessor), _) => {
                write!(f, "Permission denied: token with AccessorID '{accessor}' lacks permission {permission}")
            }
            (None, UnnamedCaller::Delegated) => {
                write!(f, "Permission denied: the token lacks permission {permission} in the requested datacenter")
            }
            (None, UnnamedCaller::Unresolved) => write!(
                f,
                "Permission denied: no server could verify the token, and acl.down_policy does not grant \
                 {permission}. Retry when this agent reaches a server."
            ),
            (None, UnnamedCaller::Anonymous) => write!(
                f,
                "{} {permission}. The anonymous token is used implicitly when a request does not specify a token.",
                Self::OF_ANONYMOUS
            ),
        }
    }
}

impl std::error::Error for PermissionDenied {}
