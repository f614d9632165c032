//! Prepared query definitions: `/v1/query`.

pub use tribune_api::prepared_query::{
    FailoverTargetJson, PreparedQueryJson, QueryFailoverJson, QueryTemplateJson, ServiceQueryJson,
};

use crate::api_query::ApiQuery;
use crate::request::ApiRequest;

/// Lists the prepared queries that the token may read. Those without a name require `acl:write`.
/// [`ApiQuery::raw`] yields all of their fields.
pub fn list() -> ApiQuery<Vec<PreparedQueryJson>> {
    ApiQuery::new(ApiRequest::get(&["query"]))
}
