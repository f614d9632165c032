//! What one request may cost: constants with their reasons.

use std::time::Duration;

/// Longest request body in bytes. The largest legitimate one, a service with 64 metadata pairs, a hundred checks and
/// their scripts, stays far below.
pub const REQUEST_BYTES_MAX: usize = 1024 * 1024;

/// Highest body limit that can be configured, in bytes: a value is replicated in one call, together with the rest of
/// its command.
pub const CONFIGURED_BYTES_MAX: usize = tribune_raft::BODY_BYTES_MAX / 2;

/// Within this time a request body must have arrived, so that slow senders do not hold requests open.
pub const REQUEST_BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Memory for rendered answers, plain and compressed. At 100,000 instances the largest list takes about 60 MB.
pub const RENDERED_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Answers shorter than this are not compressed: a packet is sent either way.
pub(crate) const GZIP_BYTES_MIN: usize = 1400;

/// Answers longer than this are compressed by the pool for large answers: a list of tens of megabytes would keep a
/// thread of the runtime, and everybody it serves, waiting. Shorter ones are done before a thread could take over.
pub(crate) const GZIP_INLINE_BYTES_MAX: usize = 64 * 1024;

/// Answers that read more than this from the state, in bytes as rendered, are made by the pool for large answers. Up to
/// here, some three hundred instances, an answer is made in less than a millisecond, without waiting for a thread.
pub(crate) const RENDERED_INLINE_BYTES_MAX: usize = 384 * 1024;

/// Most prepared queries of one session, counted when one without a name is written. Those need no query rule, and each
/// may hold 64 kB. Concurrent requests can exceed this by one for each further server.
pub(crate) const SESSION_QUERIES_MAX: usize = 64;
