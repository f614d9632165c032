//! Explanations of why a token is allowed or denied an operation.

use http::Method;
use serde::Deserialize;
use serde_json::json;

use super::{AclExplainRequest, AclExplanation};
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// The result of one check of `/v1/internal/acl/authorize`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AuthorizationVerdict {
    allow: bool,
}

impl Client {
    /// Returns whether the client's own token may write every key that starts with `prefix`, whether or not it exists.
    pub async fn may_write_prefix(&self, prefix: &str) -> Result<bool, Error> {
        let checks = json!([{"Resource": "key", "Segment": prefix, "Access": "write-prefix"}]);
        let request = ApiRequest::new(Method::POST, &["internal", "acl", "authorize"]).with_json(&checks)?;
        let [verdict]: [AuthorizationVerdict; 1] = self.send_change_and_decode(&request).await?;
        Ok(verdict.allow)
    }

    /// Returns for each of at most 64 keys whether the client's own token may write it.
    pub async fn may_write_keys(&self, keys: &[&str]) -> Result<Vec<bool>, Error> {
        let checks: Vec<_> =
            keys.iter().map(|key| json!({"Resource": "key", "Segment": key, "Access": "write"})).collect();
        let request = ApiRequest::new(Method::POST, &["internal", "acl", "authorize"]).with_json(&checks)?;
        let verdicts: Vec<AuthorizationVerdict> = self.send_change_and_decode(&request).await?;
        Ok(verdicts.iter().map(|verdict| verdict.allow).collect())
    }

    /// Explains why a token is allowed or denied an operation. Requires `acl:read` for tokens other than the client's
    /// own.
    pub async fn explain_acl(
        &self,
        input: &AclExplainRequest,
        datacenter: Option<&str>,
    ) -> Result<AclExplanation, Error> {
        let request = ApiRequest::new(Method::POST, &["tribune", "acl", "explain"]).with_json(input)?;
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }

    /// Returns whether the client's own token has a permission in the agent's datacenter. Unlike a request that is
    /// denied, this is not counted among the ACL denials.
    pub async fn is_allowed(&self, resource: &str, segment: &str, access: &str) -> Result<bool, Error> {
        let input = AclExplainRequest {
            accessor_id: String::new(),
            resource: resource.to_owned(),
            segment: segment.to_owned(),
            access: access.to_owned(),
        };
        Ok(self.explain_acl(&input, None).await?.allowed)
    }
}
