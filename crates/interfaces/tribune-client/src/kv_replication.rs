//! The replication of prefixes of keys between datacenters: `/v1/tribune/kv-replication`.
//!
//! Each change applies to `datacenter`, or to that of the agent.

use http::Method;
pub use tribune_api::kv_replication::{KvCopyBody, KvFreezeReason, KvGrantBody, KvReplicationBody};

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Lists the prefixes that the token may read, or all of them if it has `operator:read`. Works without a leader.
pub fn list() -> ApiQuery<KvReplicationBody> {
    ApiQuery::new(ApiRequest::get(&["tribune", "kv-replication"]))
}

/// A request to copy a prefix from another datacenter, or to change the limit of a copy.
#[derive(Debug, Clone, Copy)]
pub struct KvCopyOptions<'a> {
    /// The prefix.
    pub prefix: &'a str,
    /// The datacenter that writes it.
    pub from: &'a str,
    /// Whether existing keys may be discarded, also those of a copy whose source was restored.
    pub may_replace: bool,
    /// The size limit. `None` keeps that of an existing copy, and gives a new one the default.
    pub bytes_max: Option<u64>,
}

impl Client {
    /// Lets the datacenter `to` copy a prefix. Requires `key:read` on all of it.
    pub async fn allow_kv_copy(&self, prefix: &str, to: &str, datacenter: Option<&str>) -> Result<(), Error> {
        self.send_change(&change(Method::PUT, "allowed", prefix, datacenter).with_parameter("to", to)).await
    }

    /// Undoes [`Client::allow_kv_copy`], which freezes the copy. Requires `key:write` on the whole prefix.
    pub async fn revoke_kv_copy(&self, prefix: &str, to: &str, datacenter: Option<&str>) -> Result<(), Error> {
        self.send_change(&change(Method::DELETE, "allowed", prefix, datacenter).with_parameter("to", to)).await
    }

    /// Starts to copy a prefix, and does not wait for the first copy. Requires `key:write` on the whole prefix.
    pub async fn add_kv_copy(&self, options: KvCopyOptions<'_>, datacenter: Option<&str>) -> Result<(), Error> {
        let request = change(Method::PUT, "copies", options.prefix, datacenter)
            .with_parameter("from", options.from)
            .with_optional("replace", options.may_replace.then_some(""))
            .with_optional("max-bytes", options.bytes_max.map(|bytes| bytes.to_string()));
        self.send_change(&request).await
    }

    /// Stops copying a prefix. Its keys stay and become writable, except those that would have ended with a session of
    /// the source. Requires `key:write` on all of it.
    pub async fn remove_kv_copy(&self, prefix: &str, datacenter: Option<&str>) -> Result<(), Error> {
        self.send_change(&change(Method::DELETE, "copies", prefix, datacenter)).await
    }
}

fn change(method: Method, table: &str, prefix: &str, datacenter: Option<&str>) -> ApiRequest {
    let request = ApiRequest::new(method, &["tribune", "kv-replication", table]);
    request.with_parameter("prefix", prefix).in_datacenter(datacenter)
}
