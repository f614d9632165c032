//! The read path: consistency modes, blocking queries, rendering and caching.

pub(crate) mod blocking;
pub(crate) mod body_history;
pub(crate) mod cacheable_query;
pub(crate) mod content_index;
pub(crate) mod copy_wait;
pub(crate) mod datacenter_read;
pub(crate) mod fair_queue;
pub(crate) mod federated;
pub(crate) mod federated_wait;
pub(crate) mod list_filter;
pub(crate) mod live_entries;
pub(crate) mod lookup_counters;
pub(crate) mod mirror_base;
pub(crate) mod options;
pub(crate) mod parsed_read;
pub(crate) mod plan;
pub(crate) mod plan_cache;
pub(crate) mod reading_client;
pub(crate) mod remote_copy;
pub(crate) mod rendering_pool;
pub(crate) mod response_cache;
pub(crate) mod response_sources;
pub(crate) mod selection;
pub(crate) mod service_summary;
pub(crate) mod shared_rendering;
