//! Binding rules, which grant permissions to callers that log in through an auth method.

use super::{AclEntry, BindingRuleEntry};
use crate::api_query::ApiQuery;
use crate::request::ApiRequest;

impl AclEntry for BindingRuleEntry {
    const PATH: &'static str = "binding-rule";
    const LIST_PATH: &'static str = "binding-rules";

    fn key(&self) -> &str {
        &self.id
    }
}

/// Lists the binding rules of an auth method.
pub fn binding_rules_of(auth_method: &str) -> ApiQuery<Vec<BindingRuleEntry>> {
    ApiQuery::new(ApiRequest::get(&["acl", BindingRuleEntry::LIST_PATH]).with_parameter("authmethod", auth_method))
}
