//! The part of a read request that remains once its URL has been parsed. The router and a cached plan both produce it,
//! so the code that takes it cannot tell a repeated request from the first.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tribune_api::ApiError;
use tribune_api::error::NO_PATH_TO_DATACENTER;
use tribune_api::headers::CacheControl;
use tribune_core::federation::{RemoteCatalogs, RemoteWatch};
use tribune_core::{Authority, DatacenterName, Index, Topic};

use crate::read::options::EffectiveReadOptions;
use crate::read::reading_client::ReadingClient;
use crate::read::response_cache::{ResponseCacheEntry, ResponseKey};
use crate::server_context::ServerContext;

/// Who reads, and on which terms.
pub(crate) struct ParsedRead {
    pub(super) server_context: Arc<ServerContext>,
    /// The options in effect.
    pub(crate) options: EffectiveReadOptions,
    /// Whether the URL has `?cached`, even if `http_config.use_cache` is off.
    pub(crate) wants_cached: bool,
    /// Whether the read is about to be forwarded, and only asks for a [base](crate::read::mirror_base).
    pub(crate) wants_base: bool,
    pub(crate) takes_gzip: bool,
    /// The directives of a `?cached` request. Boxed because few requests have any, and blocking queries hold this.
    pub(super) cache_control: Option<Box<CacheControl>>,
    pub(super) client: ReadingClient,
    /// The response's entry in the plan that this read repeats or will leave.
    pub(super) planned_entry: OnceLock<Arc<ResponseCacheEntry>>,
}

impl Deref for ParsedRead {
    type Target = ServerContext;

    fn deref(&self) -> &ServerContext {
        &self.server_context
    }
}

impl ParsedRead {
    /// Returns whether the request's `Cache-Control` allows data of this age, which cannot be confirmed.
    pub(crate) fn accepts_stale(&self, age: Duration) -> bool {
        let Some(control) = &self.cache_control else { return true };
        let is_fresh = !control.must_revalidate && control.max_age.is_some_and(|max| age <= max);
        let is_strict = control.must_revalidate || control.max_age.is_some();
        is_fresh || control.stale_if_error.map_or(!is_strict, |max| age <= max)
    }

    /// Returns the source of remote instances. Their datacenter counts the read as a use, unless it is the web UI's.
    pub(crate) fn remote_instances(&self) -> Option<Arc<dyn RemoteCatalogs>> {
        let server = &self.server;
        if self.wants_base {
            return server.remote_catalogs_for_delta_bases();
        }
        if self.client.is_web_ui() { server.remote_catalogs_for_inspection() } else { server.remote_catalogs() }
    }

    /// Returns the source of remote nodes and lists of services, or the error for an unknown datacenter.
    pub(crate) fn remote_lists(&self) -> Result<Arc<dyn RemoteCatalogs>, ApiError> {
        if self.wants_base {
            return self.remote_instances().ok_or_else(|| ApiError::server_error(NO_PATH_TO_DATACENTER));
        }
        self.require_remote_catalogs()
    }

    /// Returns the watch for a read of one other datacenter. A `?stale` one does not end with a partition, so only a
    /// `?cached` one has to notice that promptly.
    pub(crate) fn remote_watch(&self, datacenter: &DatacenterName, topic: Topic) -> RemoteWatch {
        let caller = self.options.authority.clone();
        RemoteWatch { datacenters: vec![datacenter.clone()], topic, caller, is_prompt: self.wants_cached }
    }

    pub(crate) fn is_for_web_ui(&self) -> bool {
        self.client.is_web_ui()
    }

    /// Returns the cache entry for a query that involves other datacenters.
    pub(crate) async fn cache_entry(
        &self,
        authority: &Authority,
        query: &str,
        is_provisional: bool,
    ) -> Arc<ResponseCacheEntry> {
        // The callers of one plan have the same permissions here, but not necessarily in the other datacenter.
        if let Some(entry) = self.planned_entry.get() {
            let key = entry.key();
            if key.authority == *authority && key.query == query && key.is_provisional == is_provisional {
                return Arc::clone(entry);
            }
        }

        let key = ResponseKey { authority: authority.clone(), query: query.to_owned(), is_provisional };
        // Box the lookup so that waiting blocking queries hold no memory for it.
        let entry = Box::pin(self.dc.response_cache.entry(key)).await;
        // A blocking query leaves no plan, and must not keep the entry of its former permissions alive.
        if self.options.index == Index(0) {
            self.planned_entry.get_or_init(|| Arc::clone(&entry));
        }
        entry
    }
}
