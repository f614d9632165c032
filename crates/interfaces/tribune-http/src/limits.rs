//! Resource limits for requests, with their rationale.

use std::time::Duration;

/// Maximum size of a request body, in bytes. The largest legitimate one, a service with 64 metadata pairs and a hundred
/// script checks, is far smaller.
pub const REQUEST_BYTES_MAX: usize = 1024 * 1024;

/// Maximum configurable body limit, in bytes. A value is replicated in a single RPC, together with the rest of its
/// command.
pub const CONFIGURED_BYTES_MAX: usize = tribune_raft::BODY_BYTES_MAX / 2;

/// Time within which a request body must end or make progress, so that slow senders cannot hold requests open.
pub const REQUEST_BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of snapshots that are sent at once. Each takes a thread, and keeps its state, until it has been read.
pub(crate) const ARCHIVE_WRITERS_MAX: usize = 4;

/// Memory limit for rendered responses, plain and compressed. At 100,000 instances the largest list takes about 60 MB.
pub const RENDERED_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Responses shorter than this are not compressed, because they fit in one packet anyway.
pub(crate) const GZIP_BYTES_MIN: usize = 1400;

/// Shorter responses are not compressed for a server that has to inflate them again. They fit in TCP's initial window
/// of ten segments, so compression would cost both servers time and save no round trip.
pub(crate) const WAN_GZIP_BYTES_MIN: u64 = 12 * 1024;

/// Responses longer than this are compressed in the rendering pool, because a list of tens of megabytes would block a
/// runtime thread and all requests on it. Shorter ones finish faster than a handoff to another thread.
pub(crate) const GZIP_INLINE_BYTES_MAX: usize = 64 * 1024;

/// Responses with a larger estimated size, in bytes, are rendered in the rendering pool. Up to this size (about 300
/// instances), rendering inline takes less than a millisecond and avoids waiting for a thread.
pub(crate) const RENDERED_INLINE_BYTES_MAX: usize = 384 * 1024;

/// Maximum number of prepared queries per session, enforced when an unnamed query is written. Unnamed queries need no
/// query rule, and each may hold 64 kB. Concurrent requests can exceed the limit by one per additional server.
pub(crate) const SESSION_QUERIES_MAX: usize = 64;
