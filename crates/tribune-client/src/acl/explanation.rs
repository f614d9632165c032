//! Explanations of why a token is allowed or denied an operation.

use http::Method;

use super::{AclExplainRequest, AclExplanation};
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

impl Client {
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
