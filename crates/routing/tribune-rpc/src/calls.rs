//! Node-to-node calls outside the HTTP API: state slices, lookups, write proposals, change feeds,
//! token resolution, ACL replication and pings. Bodies are MessagePack.
//!
//! `table` lists the calls, `messages` defines the requests and responses, and `client` sends them.

mod client;
mod messages;
mod table;
mod token_usage;

mod changed_names;
mod client_report;
mod lookup;
mod provisional;

use std::time::Duration;

pub use changed_names::{ChangedNamesRequest, ChangedNamesResponse};
pub use client::{
    EndpointTimeouts, call_endpoint, call_server, finish_read, responded_at, send_call, start_read, wait_ms,
};
pub(crate) use client::{body_with_wait, fetch_reply};
pub use client_report::{ClientReport, REPORTED_CLIENTS_MAX, ReportedClient};
pub use lookup::{HeldLookupPart, LookupChanges, LookupRequest, LookupResponse, LookupVersion};
pub use messages::{
    AuthorizeResponse, CallErrorMessage, SliceRequest, SliceResponse, decode_message, encode_message, leaderless_error,
};
pub use provisional::{ProvisionalReply, ProvisionalRequest, RemoteProvisionalCatalog};
pub use table::{CallRequest, CallSpec, NodeCall, NodeCaller, RetryClass};
pub use token_usage::TokenUsageRequest;

/// Maximum response size in bytes. A larger slice is rejected rather than truncated.
pub const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// Maximum wait of a blocking call.
pub const WAIT_MAX: Duration = Duration::from_secs(60);
