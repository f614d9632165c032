//! Sends packets in a separate task, so that the event loop never blocks on the network.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::transport::GossipTransport;

/// Maximum number of packets in flight. Further packets are queued, or dropped if the queue is full.
const IN_FLIGHT_MAX: usize = 256;

/// Send timeout. A packet that takes longer is stale.
const PACKET_TIMEOUT: Duration = Duration::from_secs(5);

/// Grace period for in-flight packets when the pool stops.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends packets until the event loop exits, then flushes those in flight.
pub(crate) async fn send_packets(
    transport: Arc<dyn GossipTransport>,
    mut packets: mpsc::Receiver<(SocketAddr, Bytes)>,
) {
    let mut in_flight = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Some(_) = in_flight.join_next(), if !in_flight.is_empty() => {}
            packet = packets.recv(), if in_flight.len() < IN_FLIGHT_MAX => {
                let Some((to, bytes)) = packet else { break };
                let transport = transport.clone();
                in_flight.spawn(async move {
                    let _ = timeout(PACKET_TIMEOUT, transport.send_packet(to, bytes)).await;
                });
            }
        }
    }
    let _ = timeout(FLUSH_TIMEOUT, async { while in_flight.join_next().await.is_some() {} }).await;
}
