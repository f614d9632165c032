//! Policy templates.

use std::collections::BTreeMap;

use http::Method;

use super::{PolicyEntry, PolicyTemplateBody, TemplatedPolicyVariables};
use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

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
