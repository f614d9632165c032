//! Policies: named sets of rules.

use serde::{Deserialize, Serialize};

use super::AclEntry;

/// A policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyEntry {
    /// UUID assigned by the servers.
    #[serde(rename = "ID", skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// Policy name.
    pub name: String,
    /// Free-form description.
    pub description: String,
    /// The rules. Omitted from lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rules: Option<String>,
    /// Datacenters in which the policy applies. `None` means all.
    pub datacenters: Option<Vec<String>>,
    /// Hash of the content.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hash: String,
    /// Raft index of creation.
    pub create_index: u64,
    /// Raft index of the last change.
    pub modify_index: u64,
}

impl AclEntry for PolicyEntry {
    const PATH: &'static str = "policy";
    const LIST_PATH: &'static str = "policies";

    fn key(&self) -> &str {
        &self.id
    }
}
