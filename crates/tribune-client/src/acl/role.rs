//! Roles: named bundles of grants.

use serde::{Deserialize, Serialize};

use super::{AclEntry, GrantsEntry};

/// A role.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RoleEntry {
    /// UUID assigned by the servers.
    #[serde(rename = "ID", skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// Role name.
    pub name: String,
    /// Free-form description.
    pub description: String,
    /// The role's grants.
    #[serde(flatten)]
    pub grants: GrantsEntry,
    /// Hash of the content.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hash: String,
    /// Raft index of creation.
    pub create_index: u64,
    /// Raft index of the last change.
    pub modify_index: u64,
}

impl AclEntry for RoleEntry {
    const PATH: &'static str = "role";
    const LIST_PATH: &'static str = "roles";

    fn key(&self) -> &str {
        &self.id
    }
}
