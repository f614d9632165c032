//! Configuration entries and exported services: `/v1/config` and `/v1/exported-services`.

use http::Method;
use serde::Serialize;
use serde_json::Value;
pub use tribune_api::config_entry::{ConfigEntryHeader, EffectiveExport, ExportConsumers};

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Reads one entry in Consul's JSON format. Fails with status 404 if it does not exist.
pub fn get(kind: &str, name: &str) -> ApiQuery<Value> {
    ApiQuery::new(ApiRequest::get(&["config", kind, name]))
}

/// Lists the entries of one kind.
pub fn list(kind: &str) -> ApiQuery<Vec<ConfigEntryHeader>> {
    ApiQuery::new(ApiRequest::get(&["config", kind]))
}

/// Lists the services that restricted datacenters may read.
pub fn exported_services() -> ApiQuery<Vec<EffectiveExport>> {
    ApiQuery::new(ApiRequest::get(&["exported-services"]))
}

impl Client {
    /// Stores an entry, which must serialize to Consul's JSON format. With `cas`, returns `false` and changes nothing
    /// unless that is the entry's modify index; zero requires that the entry does not exist.
    pub async fn put_config_entry(
        &self,
        entry: &impl Serialize,
        cas: Option<u64>,
        datacenter: Option<&str>,
    ) -> Result<bool, Error> {
        let request = with_cas(ApiRequest::put(&["config"]), cas).with_json(entry)?;
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }

    /// Deletes an entry, if it exists. With `cas`, returns `false` and changes nothing unless that is the entry's
    /// modify index.
    pub async fn delete_config_entry(
        &self,
        kind: &str,
        name: &str,
        cas: Option<u64>,
        datacenter: Option<&str>,
    ) -> Result<bool, Error> {
        let request = with_cas(ApiRequest::new(Method::DELETE, &["config", kind, name]), cas).in_datacenter(datacenter);
        match cas {
            Some(_) => self.send_change_and_decode(&request).await,
            None => self.send_change(&request).await.map(|()| true),
        }
    }
}

fn with_cas(request: ApiRequest, cas: Option<u64>) -> ApiRequest {
    request.with_optional("cas", cas.map(|index| index.to_string()))
}
