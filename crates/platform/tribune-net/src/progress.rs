//! The rule for timeouts between nodes: a peer is dead when it is silent, not when it is slow.
//!
//! | What ends a wait | Where |
//! |---|---|
//! | No byte arrives although a response or a ping is due | [`wait_for_silence`](crate::wait_for_silence) |
//! | The same for a whole connection, whose receiver acknowledges bulk data | `monitored_stream` |
//! | A body stops growing | [`collect_body`](crate::collect_body) |
//! | The request's one deadline, which says nothing about the peer | [`REQUEST_TIME_MAX`] |
//!
//! Any other timeout is only for a small message that is retried, or for a caller that cannot wait, such as a DNS
//! resolver. It must not eject a node or report it as unreachable.

use std::time::Duration;

/// Maximum time for a request to a peer that is alive, including all retries, and excluding a blocking query's wait.
///
/// Every hop allows the same time and starts later, so the deadline of the node at which the request entered is the one
/// that expires. That cancels the request along its whole path, as does a client that disconnects.
pub const REQUEST_TIME_MAX: Duration = Duration::from_secs(600);

/// Maximum time for which a body from another node may make no progress.
pub const BODY_STALL_MAX: Duration = Duration::from_secs(30);

/// The slowest lasting transfer that a deadline allows for: half of a link with 1 Mbit/s.
const BYTES_PER_SECOND_MIN: u64 = 62_500;

/// Returns [`REQUEST_TIME_MAX`] plus the time for a body of this size.
pub(crate) fn transfer_time_max(bytes: usize) -> Duration {
    REQUEST_TIME_MAX + Duration::from_secs(bytes as u64 / BYTES_PER_SECOND_MIN)
}
