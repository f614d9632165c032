//! Recent ACL denials.

pub use tribune_api::acl::{RefusalBody, RefusalsBody};

use crate::api_query::ApiQuery;
use crate::request::ApiRequest;

/// Lists the ACL denials of the last hour, including those that `default_policy = "deny"` would have caused.
pub fn refusals() -> ApiQuery<RefusalsBody> {
    ApiQuery::new(ApiRequest::get(&["tribune", "acl", "refusals"]))
}
