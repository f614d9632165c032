//! Datagram forwarding for a link.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{Direction, LinkCounters, LinkState};

/// Maximum number of distinct senders. Datagrams from further senders are dropped.
const SENDERS_MAX: usize = 256;
/// Maximum number of datagrams in flight per direction. The excess is dropped, as in any network.
const IN_FLIGHT_MAX: usize = 4096;
const DATAGRAM_BYTES_MAX: usize = 65_535;

/// A datagram with its delivery time and route.
struct Packet {
    due: Instant,
    bytes: Vec<u8>,
    socket: Arc<UdpSocket>,
    to: SocketAddr,
}

/// Forwards datagrams from `socket` to `to`, using a separate socket per sender, and relays the replies.
pub(super) async fn forward(
    socket: UdpSocket,
    to: SocketAddr,
    states: watch::Receiver<LinkState>,
    counters: Arc<LinkCounters>,
) {
    let socket = Arc::new(socket);
    let (to_target, in_flight) = mpsc::channel(IN_FLIGHT_MAX);
    let mut tasks = JoinSet::new();
    tasks.spawn(deliver(in_flight, Direction::ToTarget, states.clone(), counters.clone()));
    let mut senders: HashMap<SocketAddr, Arc<UdpSocket>> = HashMap::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        // An error refers to an earlier undeliverable datagram, so keep receiving.
        let Ok((length, from)) = socket.recv_from(&mut buffer).await else { continue };
        if !senders.contains_key(&from) {
            if senders.len() >= SENDERS_MAX {
                continue;
            }
            let Ok(own) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await else { continue };
            let own = Arc::new(own);
            senders.insert(from, own.clone());
            tasks.spawn(relay_responses(own, socket.clone(), from, states.clone(), counters.clone()));
        }

        let due = Instant::now() + states.borrow().delay;
        let packet = Packet { due, bytes: buffer[..length].to_vec(), socket: senders[&from].clone(), to };
        // A full queue drops the datagram.
        let _ = to_target.try_send(packet);
    }
}

/// Relays the replies for one sender.
async fn relay_responses(
    own: Arc<UdpSocket>,
    socket: Arc<UdpSocket>,
    to: SocketAddr,
    states: watch::Receiver<LinkState>,
    counters: Arc<LinkCounters>,
) {
    let (from_target, in_flight) = mpsc::channel(IN_FLIGHT_MAX);
    let receive = async {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let Ok(length) = own.recv(&mut buffer).await else { continue };
            let due = Instant::now() + states.borrow().delay;
            let packet = Packet { due, bytes: buffer[..length].to_vec(), socket: socket.clone(), to };
            // A full queue drops the datagram.
            let _ = from_target.try_send(packet);
        }
    };
    tokio::join!(receive, deliver(in_flight, Direction::FromTarget, states.clone(), counters));
}

async fn deliver(
    mut in_flight: mpsc::Receiver<Packet>,
    direction: Direction,
    states: watch::Receiver<LinkState>,
    counters: Arc<LinkCounters>,
) {
    while let Some(Packet { due, bytes, socket, to }) = in_flight.recv().await {
        tokio::time::sleep_until(due).await;
        if states.borrow().passes(direction) {
            counters.count(direction, bytes.len());
            // An undeliverable datagram is dropped.
            let _ = socket.send_to(&bytes, to).await;
        }
    }
}
