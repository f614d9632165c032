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
}
