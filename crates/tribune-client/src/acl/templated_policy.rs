//! Policy templates.

use std::collections::BTreeMap;

use http::Method;
use serde::{Deserialize, Serialize};

use super::{PolicyEntry, TemplatedPolicyVariables};
use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// A template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyTemplateBody {
    /// Template name, such as `builtin/service`.
    pub template_name: String,
    /// JSON schema of the template's variables; empty if it has none.
    pub schema: String,
    /// The rules, with placeholders for the variables.
    pub template: String,
    /// Free-form description.
    pub description: String,
}

/// Lists all templates, keyed by name.
pub fn templated_policies() -> ApiQuery<BTreeMap<String, PolicyTemplateBody>> {
    ApiQuery::new(ApiRequest::get(&["acl", "templated-policies"]))
}

/// Reads a template by name.
pub fn templated_policy(name: &str) -> ApiQuery<PolicyTemplateBody> {
    ApiQuery::new(ApiRequest::get(&["acl", "templated-policy", "name", name]))
}

impl Client {
    /// Renders a template into a policy without storing it.
    pub async fn preview_templated_policy(
        &self,
        name: &str,
        variables: &TemplatedPolicyVariables,
        datacenter: Option<&str>,
    ) -> Result<PolicyEntry, Error> {
        let request = ApiRequest::new(Method::POST, &["acl", "templated-policy", "preview", name]);
        self.send_change_and_decode(&request.with_json(variables)?.in_datacenter(datacenter)).await
    }
}
