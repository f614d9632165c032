//! Explanations of why a token is allowed or denied an operation.

use http::Method;
use serde::{Deserialize, Serialize};

use super::{AclExplainRequest, AclExplanation, HoldersBody};
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// The result of one check of `/v1/internal/acl/authorize`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AuthorizationVerdict {
    allow: bool,
}

/// A permission to check with [`Client::authorize`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct AccessCheck {
    /// The resource, such as `key` or `operator`.
    pub resource: &'static str,
    /// The name, which is empty for a resource without names.
    pub segment: String,
    /// `read`, `write`, or for keys `list` or `write-prefix`.
    pub access: &'static str,
}

impl AccessCheck {
    /// Creates a check.
    pub fn new(resource: &'static str, segment: &str, access: &'static str) -> Self {
        Self { resource, segment: segment.to_owned(), access }
    }
}

impl Client {
    /// Returns for each of at most 64 permissions whether the client's own token has it. Fails with status 401 if ACLs
    /// are disabled.
    pub async fn authorize(&self, checks: &[AccessCheck], datacenter: Option<&str>) -> Result<Vec<bool>, Error> {
        let request = ApiRequest::new(Method::POST, &["internal", "acl", "authorize"]).with_json(&checks)?;
        let verdicts: Vec<AuthorizationVerdict> =
            self.send_change_and_decode(&request.in_datacenter(datacenter)).await?;
        Ok(verdicts.iter().map(|verdict| verdict.allow).collect())
    }

    /// Returns whether the client's own token may write every key that starts with `prefix`, whether or not it exists.
    pub async fn may_write_prefix(&self, prefix: &str) -> Result<bool, Error> {
        Ok(self.authorize(&[AccessCheck::new("key", prefix, "write-prefix")], None).await? == [true])
    }

    /// Returns for each of at most 64 keys whether the client's own token may write it.
    pub async fn may_write_keys(&self, keys: &[&str]) -> Result<Vec<bool>, Error> {
        let checks: Vec<_> = keys.iter().map(|key| AccessCheck::new("key", key, "write")).collect();
        self.authorize(&checks, None).await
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

    /// Lists everything that has a permission, with at most `tokens_max` tokens. `input` must name no token. Requires
    /// `acl:read`.
    pub async fn permission_holders(
        &self,
        input: &AclExplainRequest,
        tokens_max: Option<usize>,
        datacenter: Option<&str>,
    ) -> Result<HoldersBody, Error> {
        let request = ApiRequest::new(Method::POST, &["tribune", "acl", "holders"]).with_json(input)?;
        let request = request.with_optional("limit", tokens_max.map(|limit| limit.to_string()).as_deref());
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
