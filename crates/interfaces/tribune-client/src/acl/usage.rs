//! The origins and the use of credentials. Consul does not have these endpoints.

pub use tribune_api::acl::{
    CredentialBody, CredentialsBody, LastUse, OriginBody, PersonBody, TokenDependent, TokenUsageBody,
};

use crate::api_query::ApiQuery;
use crate::request::ApiRequest;

/// Reads the origin and the last use of every token, or of one token together with what depends on it.
pub fn token_usage(accessor_id: Option<&str>) -> ApiQuery<TokenUsageBody> {
    ApiQuery::new(ApiRequest::get(&["tribune", "acl", "usage"]).with_optional("accessor", accessor_id))
}

/// Lists everything that gives access to a datacenter, without secrets.
pub fn credentials() -> ApiQuery<CredentialsBody> {
    ApiQuery::new(ApiRequest::get(&["tribune", "acl", "credentials"]))
}
