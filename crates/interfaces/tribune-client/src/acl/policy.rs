//! Policies: named sets of rules.

use super::{AclEntry, PolicyEntry};

impl AclEntry for PolicyEntry {
    const PATH: &'static str = "policy";
    const LIST_PATH: &'static str = "policies";

    fn key(&self) -> &str {
        &self.id
    }
}
