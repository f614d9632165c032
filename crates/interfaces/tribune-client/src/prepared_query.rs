//! Prepared query definitions: `/v1/query`.

use http::Method;
pub use tribune_api::prepared_query::{
    FailoverTargetJson, PreparedQueryJson, QueryFailoverJson, QueryTemplateJson, ServiceQueryJson,
};

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Lists the prepared queries that the token may read. Those without a name require `acl:write`.
/// [`ApiQuery::raw`] yields all of their fields.
pub fn list() -> ApiQuery<Vec<PreparedQueryJson>> {
    ApiQuery::new(ApiRequest::get(&["query"]))
}

impl Client {
    /// Replaces the prepared query with the ID of `query`, or creates one if that is empty.
    pub async fn put_prepared_query(&self, query: &PreparedQueryJson, datacenter: Option<&str>) -> Result<(), Error> {
        let request = match query.id.as_str() {
            "" => ApiRequest::new(Method::POST, &["query"]),
            id => ApiRequest::put(&["query", id]),
        };
        self.send_change(&request.with_json(query)?.in_datacenter(datacenter)).await
    }

    /// Deletes a prepared query. Fails if it does not exist.
    pub async fn delete_prepared_query(&self, id: &str, datacenter: Option<&str>) -> Result<(), Error> {
        self.send_change(&ApiRequest::new(Method::DELETE, &["query", id]).in_datacenter(datacenter)).await
    }
}
