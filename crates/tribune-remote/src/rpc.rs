//! Node-to-node calls outside the HTTP API: state slices, prepared query results, write proposals, change feeds,
//! token resolution, ACL replication and pings. Bodies are MessagePack.
//!
//! `messages` defines the requests and responses, `client` sends them, and `server` authorizes and dispatches them.

mod client;
mod messages;
mod server;

mod acl_replication;
mod acl_version;
mod admission;
mod call_kind;
mod client_report;
mod endpoints;
mod feed;
mod lookup;
mod provisional;
mod slice;

use std::time::Duration;

pub use acl_replication::{AclCopyRequest, AclUpdate};
pub use admission::AdmissionWriter;
pub(crate) use call_kind::{body_with_wait, call_kind};
pub(crate) use client::{call_server, responded_at, send_call, wait_ms};
pub use client_report::ServiceClientObserver;
pub(crate) use client_report::{ClientReport, REPORTED_CLIENTS_MAX, ReportedClient};
pub(crate) use endpoints::RemoteEndpoints;
pub(crate) use feed::{
    FEED_WAIT_MAX, FeedChanges, FeedCursor, FeedNodes, FeedRequest, FeedResponse, WANTED_SLICES_MAX, last_feed_change,
};
pub(crate) use lookup::{LookupRequest, LookupResponse, LookupSubject};
pub(crate) use messages::{
    AuthorizeResponse, CallErrorMessage, PreparedQueryRequest, PreparedQueryResponse, QueryResultVersion, SliceRequest,
    SliceResponse, decode_message, encode_message, leaderless_error,
};
pub use provisional::RemoteProvisionalCatalog;
pub use server::RpcService;

/// Maximum response size in bytes. A larger slice is rejected rather than truncated.
pub(crate) const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// Maximum wait of a blocking call.
const WAIT_MAX: Duration = Duration::from_secs(60);
