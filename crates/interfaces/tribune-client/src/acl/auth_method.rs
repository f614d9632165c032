//! Auth methods, which define how a third-party credential such as a JWT is validated and exchanged for a token.

use super::{AclEntry, AuthMethodEntry};

impl AclEntry for AuthMethodEntry {
    const PATH: &'static str = "auth-method";
    const LIST_PATH: &'static str = "auth-methods";

    fn key(&self) -> &str {
        &self.name
    }
}
