//! Failure detection between nodes. A link is down when it delivers no bytes although a response is due. A late
//! response proves nothing, because it may be queued behind other data or retransmissions.

use std::time::Duration;

use tokio::time::Instant;

use super::discovery::NodeEndpoint;
use super::timeout_grace::sleep_with_grace;
use super::transport::NodeTransport;

/// Time without a byte after which a link to another datacenter is unreachable, at typical latency. It outlasts a stall
/// of two seconds.
pub const WAN_SILENCE_MAX: Duration = Duration::from_secs(3);

/// Returns once nothing has arrived from `to` for `silence`, counted from the later of `since` and the last byte.
/// `since` is when a response became due, and may be in the future.
pub async fn wait_for_silence(transport: &dyn NodeTransport, to: &NodeEndpoint, mut since: Instant, silence: Duration) {
    loop {
        sleep_with_grace(since + silence).await;
        match transport.last_received(to) {
            Some(last_contact) if last_contact > since => since = last_contact,
            _ => return,
        }
    }
}
