//! Roles: named bundles of grants.

use super::{AclEntry, RoleEntry};

impl AclEntry for RoleEntry {
    const PATH: &'static str = "role";
    const LIST_PATH: &'static str = "roles";

    fn key(&self) -> &str {
        &self.id
    }
}
