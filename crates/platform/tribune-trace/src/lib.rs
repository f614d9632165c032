//! Request IDs, which connect the log lines of one HTTP request or DNS query on all nodes that it reaches.
//!
//! ```text
//!   client ── traceparent ──▶ agent ── x-tribune-request-id ──▶ server ── x-tribune-request-id ──▶ other datacenter
//!          ◀─ x-tribune-request-id ─╯
//! ```
//!
//! A listener runs each request [`in_request`]. The log and the connections to other nodes then read
//! [`RequestId::current`], so the code in between passes nothing along. Only code that moves a request's work to
//! another task must act, with [`in_current_request`].
//!
//! An ID ends at the work that requests share: the mirror's feed, cache refreshes, Raft replication and the background
//! sync. The caches therefore remember why such work failed, and log that reason for each request that it affects.
//!
//! The ID is not kept in the `tracing` span alone, because spans exist only while debug logging is on. A node must pass
//! the ID on whatever its own log level.

mod request_id;
mod scope;

mod hidden_instances;

pub use hidden_instances::log_hidden_instances;
pub use request_id::RequestId;
pub use scope::{InRequest, in_current_request, in_request};

#[cfg(test)]
#[path = "../../../model/tribune-core/src/fuzzer.rs"]
mod fuzzer;
