//! The key-value store: `/v1/kv/…`. Intended for coordination: dynamic configuration, locks and leader election.

use http::Method;
use serde::Deserialize;
pub use tribune_api::kv::KvPair;

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;
use crate::watch::{Watch, start_tree_watch};

/// The entry of one key, if there is one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Vec<KvPair>")]
pub struct KvLookup(pub Option<KvPair>);

impl From<Vec<KvPair>> for KvLookup {
    fn from(list: Vec<KvPair>) -> Self {
        Self(list.into_iter().next())
    }
}

/// How the keys under a prefix differ from those that a watch has reported so far. Both lists are in byte order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KvTreeChanges {
    /// The entries that are new or have changed.
    pub written: Vec<KvPair>,
    /// The keys that were deleted, or that the token may no longer read.
    pub deleted: Vec<String>,
}

/// Reads a key. A watch on a missing key blocks until the key is created.
pub fn get(key: &str) -> ApiQuery<KvLookup> {
    ApiQuery::new(ApiRequest::for_key(Method::GET, key).allow_not_found())
}

/// Reads all keys that start with `prefix`, in byte order. The empty prefix matches all keys.
///
/// A watch of this query receives only the keys that change, unless the agent is Consul.
pub fn get_tree(prefix: &str) -> ApiQuery<Vec<KvPair>> {
    let mut request = ApiRequest::for_key(Method::GET, prefix).with_parameter("recurse", "").allow_not_found();
    request.is_tree = true;
    ApiQuery::new(request)
}

/// Lists the names of all keys that start with `prefix`. With a `separator`, names are truncated after its first
/// occurrence following the prefix, as in a directory listing.
pub fn list_names(prefix: &str, separator: &str) -> ApiQuery<Vec<String>> {
    let request = ApiRequest::for_key(Method::GET, prefix).with_parameter("keys", "").allow_not_found();
    ApiQuery::new(request.with_optional("separator", Some(separator).filter(|text| !text.is_empty())))
}

/// A write of one key, with an optional condition.
///
/// ```
/// use tribune_client::kv::KvPutRequest;
///
/// let only_if_absent = KvPutRequest::new("app/leader", "host-1").cas(0);
/// ```
#[must_use]
#[derive(Debug, Clone)]
pub struct KvPutRequest {
    request: ApiRequest,
}

impl KvPutRequest {
    /// Writes `value` to `key` unconditionally.
    pub fn new(key: &str, value: impl Into<Vec<u8>>) -> Self {
        Self { request: ApiRequest::for_key(Method::PUT, key).with_body(value.into()) }
    }

    /// Sets the key's application-defined flags.
    pub fn flags(self, flags: u64) -> Self {
        self.with_parameter("flags", flags.to_string())
    }

    /// Writes only if the key's modify index is `index`. With 0, writes only if the key does not exist.
    pub fn cas(self, index: u64) -> Self {
        self.with_parameter("cas", index.to_string())
    }

    /// Writes only if `session` holds the key's lock or can acquire it now.
    pub fn acquire(self, session: &str) -> Self {
        self.with_parameter("acquire", session)
    }

    /// Writes only if `session` holds the key's lock, and releases the lock.
    pub fn release(self, session: &str) -> Self {
        self.with_parameter("release", session)
    }

    /// Targets another datacenter.
    pub fn datacenter(self, name: &str) -> Self {
        self.with_parameter("dc", name)
    }

    fn with_parameter(self, name: &'static str, value: impl Into<String>) -> Self {
        Self { request: self.request.with_parameter(name, value) }
    }
}

/// A deletion of one key or of all keys under a prefix.
#[must_use]
#[derive(Debug, Clone)]
pub struct KvDeleteRequest {
    request: ApiRequest,
}

impl KvDeleteRequest {
    /// Deletes one key. Succeeds if the key does not exist.
    pub fn key(key: &str) -> Self {
        Self { request: ApiRequest::for_key(Method::DELETE, key) }
    }

    /// Deletes all keys that start with `prefix`. The empty prefix deletes everything.
    pub fn tree(prefix: &str) -> Self {
        Self { request: ApiRequest::for_key(Method::DELETE, prefix).with_parameter("recurse", "") }
    }

    /// Deletes only if the key's modify index is `index`.
    pub fn cas(self, index: u64) -> Self {
        Self { request: self.request.with_parameter("cas", index.to_string()) }
    }

    /// Targets another datacenter.
    pub fn datacenter(self, name: &str) -> Self {
        Self { request: self.request.with_parameter("dc", name) }
    }
}

impl Client {
    /// Watches a query from [`get_tree`]. The stream yields all keys first, and then only what has changed, so that an
    /// update takes no longer for a large prefix than for a small one.
    ///
    /// ```no_run
    /// # async fn run(client: tribune_client::Client) {
    /// use futures::StreamExt;
    ///
    /// let mut changes = client.watch_changes(tribune_client::kv::get_tree("app/"));
    /// while let Some(change) = changes.next().await {
    ///     match change {
    ///         Ok(change) => println!("{:?} written, {:?} deleted", change.value.written, change.value.deleted),
    ///         Err(error) => eprintln!("the keys may be stale: {error}"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn watch_changes(&self, tree: ApiQuery<Vec<KvPair>>) -> Watch<KvTreeChanges> {
        start_tree_watch(self.clone(), tree.request)
    }

    /// Writes a value and returns whether its condition held. An unconditional write returns `true`.
    ///
    /// ```no_run
    /// # async fn run(client: tribune_client::Client) -> Result<(), tribune_client::Error> {
    /// use tribune_client::kv::KvPutRequest;
    ///
    /// if !client.put(&KvPutRequest::new("app/once", "1").cas(0)).await? {
    ///     println!("the key already exists");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put(&self, put: &KvPutRequest) -> Result<bool, Error> {
        self.send_change_and_decode(&put.request).await
    }

    /// Deletes keys and returns whether the condition held. An unconditional delete returns `true`.
    pub async fn delete(&self, delete: &KvDeleteRequest) -> Result<bool, Error> {
        self.send_change_and_decode(&delete.request).await
    }
}
