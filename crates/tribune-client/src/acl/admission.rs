//! The datacenters that the primary has admitted to ACL replication.

use http::Method;
pub use tribune_api::acl::AdmissionBody;

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Lists the admitted datacenters.
pub fn admissions() -> ApiQuery<Vec<AdmissionBody>> {
    ApiQuery::new(ApiRequest::get(&["tribune", "acl", "datacenters"]))
}

impl Client {
    /// Admits the datacenter `name`. A secondary has no tokens until it is admitted, so a request to one of its agents
    /// must specify the primary as `datacenter`.
    pub async fn admit_datacenter(&self, name: &str, datacenter: Option<&str>) -> Result<(), Error> {
        self.send_change(&ApiRequest::put(&["tribune", "acl", "datacenters", name]).in_datacenter(datacenter)).await
    }

    /// Withdraws the admission of the datacenter `name`. It is not an error if there is none.
    pub async fn withdraw_admission(&self, name: &str, datacenter: Option<&str>) -> Result<(), Error> {
        let request = ApiRequest::new(Method::DELETE, &["tribune", "acl", "datacenters", name]);
        self.send_change(&request.in_datacenter(datacenter)).await
    }
}
