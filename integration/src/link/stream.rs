//! TCP forwarding for a link.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant};

use super::{Bottleneck, Direction, LinkCondition, LinkCounters, LinkState};

/// Maximum number of concurrent connections per port. Further ones wait in the listen backlog.
const CONNECTIONS_MAX: usize = 1024;
/// Maximum number of chunks in flight per direction of a connection, which bounds the memory of a high-latency link.
const PARTS_MAX: usize = 512;
const PART_BYTES: usize = 16 << 10;
/// Delay before retrying to bind an address that is still in use.
const REBIND_PAUSE: Duration = Duration::from_millis(20);

/// A chunk of bytes and its delivery time.
type Part = (Instant, Vec<u8>);

/// Accepts at `from` and forwards to `to`, until the link is dropped.
pub(super) async fn forward(
    listener: TcpListener,
    from: SocketAddr,
    to: SocketAddr,
    mut states: watch::Receiver<LinkState>,
    counters: Arc<LinkCounters>,
) {
    let mut listener = Some(listener);
    let mut connections = JoinSet::new();
    let mut applied = 0;
    let mut epoch = states.borrow().epoch;
    loop {
        let state = states.borrow_and_update().clone();
        if state.condition == LinkCondition::Refused {
            listener = None;
        } else if listener.is_none() {
            listener = TcpListener::bind(from).await.ok();
            if listener.is_none() {
                tokio::time::sleep(REBIND_PAUSE).await;
                continue;
            }
        }

        if state.condition == LinkCondition::Refused || state.epoch != epoch {
            epoch = state.epoch;
            connections.shutdown().await;
        }

        counters.applied.fetch_add(state.version - applied, Ordering::Relaxed);
        applied = state.version;
        tokio::select! {
            changed = states.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            Some(stream) = accept(listener.as_ref()), if connections.len() < CONNECTIONS_MAX => {
                connections.spawn(connection(stream, to, states.clone(), counters.clone()));
            }
            // Reap finished connections.
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn accept(listener: Option<&TcpListener>) -> Option<TcpStream> {
    match listener {
        Some(listener) => listener.accept().await.ok().map(|(stream, _)| stream),
        None => std::future::pending().await,
    }
}

/// Forwards one connection until both directions have finished. On any failure, both peers see it closed.
async fn connection(
    stream: TcpStream,
    to: SocketAddr,
    mut states: watch::Receiver<LinkState>,
    counters: Arc<LinkCounters>,
) {
    let Ok(source) = stream.peer_addr().map(|peer| peer.ip()) else { return };
    counters.count_dial(source);
    // While the link is silent, do not connect to the target yet.
    if states.wait_for(|state| state.passes_for(source, Direction::ToTarget)).await.is_err() {
        return;
    }

    let has_bottleneck = states.borrow().bottleneck.is_some();
    let target = if has_bottleneck { Bottleneck::connect(to).await } else { TcpStream::connect(to).await };
    let Ok(target) = target else { return };
    counters.connections.fetch_add(1, Ordering::Relaxed);
    // Disable Nagle's algorithm so that small packets are not delayed. A failure only makes them slower.
    let _ = stream.set_nodelay(true);
    let _ = target.set_nodelay(true);
    let (client_read, client_write) = stream.into_split();
    let (target_read, target_write) = target.into_split();
    let to_target = copy_delayed(client_read, target_write, source, Direction::ToTarget, states.clone(), &counters);
    let from_target = copy_delayed(target_read, client_write, source, Direction::FromTarget, states.clone(), &counters);
    tokio::join!(to_target, from_target);
}

/// Forwards one direction, writing each chunk after the delay and once the link lets it pass.
async fn copy_delayed(
    mut reader: OwnedReadHalf,
    mut writer: OwnedWriteHalf,
    source: IpAddr,
    direction: Direction,
    mut states: watch::Receiver<LinkState>,
    counters: &LinkCounters,
) {
    let (sender, mut parts) = mpsc::channel::<Part>(PARTS_MAX);
    let delays = states.clone();
    let read = async move {
        let mut buffer = vec![0; PART_BYTES];
        let mut sent = Instant::now();
        while let Ok(length) = reader.read(&mut buffer).await {
            let bottleneck = delays.borrow().bottleneck.clone();
            if let Some(bottleneck) = bottleneck {
                bottleneck.transmit(direction, length).await;
            }
            sent = sent.max(Instant::now()) + delays.borrow().byte_time * length as u32;
            let due = sent + delays.borrow().delay;
            // An empty chunk signals end of stream.
            if sender.send((due, buffer[..length].to_vec())).await.is_err() || length == 0 {
                return;
            }
        }
    };

    let write = async move {
        while let Some((due, part)) = parts.recv().await {
            tokio::time::sleep_until(due).await;
            if states.wait_for(|state| state.passes_for(source, direction)).await.is_err() {
                return;
            }
            counters.count(direction, part.len());
            if part.is_empty() || writer.write_all(&part).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}
