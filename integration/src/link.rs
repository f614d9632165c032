//! A fault-injecting proxy that forwards TCP connections and datagrams to one host: with a delay, in one direction
//! only, or not at all.
//!
//! A node behind the link advertises the link's address and listens on the same ports at its own address. Stream data
//! held back while the link is silent arrives after it heals, as with retransmission; datagrams are lost.

mod bottleneck;
mod datagram;
mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use self::bottleneck::Bottleneck;
use crate::wait::eventually;

/// Time allowed for a change of condition to reach every forwarder.
const CHANGE_LIMIT: Duration = Duration::from_secs(10);

/// The fault state of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkCondition {
    /// Everything passes.
    Open,
    /// Connections are refused and open ones are closed.
    Refused,
    /// Connections are accepted, but nothing passes.
    Silent,
    /// Only traffic to the host behind the link passes.
    OnlyToTarget,
    /// Only traffic from the host behind the link passes.
    OnlyFromTarget,
}

/// A port that the link forwards.
#[derive(Debug, Clone, Copy)]
pub struct ForwardedPort {
    /// The port, on both sides.
    pub port: u16,
    /// Whether datagrams are forwarded too.
    pub datagrams: bool,
}

/// Totals of the traffic forwarded so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkTraffic {
    /// Connections that reached the host behind the link.
    pub connections: u64,
    /// Bytes to that host.
    pub to_target: u64,
    /// Bytes from that host.
    pub from_target: u64,
}

/// A running link; closed when dropped.
pub struct Link {
    address: Ipv4Addr,
    state: watch::Sender<LinkState>,
    counters: Arc<LinkCounters>,
    forwarders: usize,
    runtime: Option<Runtime>,
}

/// The direction of traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    ToTarget,
    FromTarget,
}

/// The condition as forwarders see it.
#[derive(Debug, Clone)]
struct LinkState {
    condition: LinkCondition,
    /// The source addresses whose connections are silent, whatever the condition.
    silenced: BTreeSet<IpAddr>,
    /// One-way delay.
    delay: Duration,
    /// Time to transmit one byte of a stream.
    byte_time: Duration,
    /// The line that all streams share, if any.
    bottleneck: Option<Arc<Bottleneck>>,
    /// Incremented to close all open connections.
    epoch: u64,
    /// Incremented on every change.
    version: u64,
}

/// Counters that the forwarders update.
#[derive(Default)]
struct LinkCounters {
    connections: AtomicU64,
    to_target: AtomicU64,
    from_target: AtomicU64,
    /// Accepted connections by source address, whether they were forwarded or not.
    dials: Mutex<BTreeMap<IpAddr, u64>>,
    /// Sum of the state versions that the listeners have applied.
    applied: AtomicU64,
}

impl Link {
    /// Opens a link at `address` to the same ports of `target`.
    pub fn open(address: Ipv4Addr, target: Ipv4Addr, forwards: &[ForwardedPort]) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let condition = LinkCondition::Open;
        let silenced = BTreeSet::new();
        let open = LinkState {
            condition,
            silenced,
            delay: Duration::ZERO,
            byte_time: Duration::ZERO,
            bottleneck: None,
            epoch: 0,
            version: 0,
        };
        let (state, states) = watch::channel(open);
        let counters = Arc::new(LinkCounters::default());
        for forward in forwards {
            let from = (address, forward.port).into();
            let to = (target, forward.port).into();
            let listener = runtime.block_on(tokio::net::TcpListener::bind(from))?;
            // The runtime owns these tasks and shuts down with the link.
            runtime.spawn(stream::forward(listener, from, to, states.clone(), counters.clone()));
            if forward.datagrams {
                let socket = runtime.block_on(tokio::net::UdpSocket::bind(from))?;
                runtime.spawn(datagram::forward(socket, to, states.clone(), counters.clone()));
            }
        }
        Ok(Self { address, state, counters, forwarders: forwards.len(), runtime: Some(runtime) })
    }

    /// Returns the address that the link listens on.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Sets the condition and returns once it is in effect.
    pub fn set(&self, condition: LinkCondition) -> Result<()> {
        self.change(|state| state.condition = condition)
    }

    /// Makes the link silent for connections from these addresses, in both directions. Datagrams are not affected.
    pub fn silence(&self, sources: &[IpAddr]) -> Result<()> {
        self.change(|state| state.silenced.extend(sources))
    }

    /// Opens the link for all sources.
    pub fn heal(&self) -> Result<()> {
        self.change(|state| (state.condition, state.silenced) = (LinkCondition::Open, BTreeSet::new()))
    }

    /// Returns the number of connections that these addresses have opened so far, including silenced ones.
    pub fn dials(&self, sources: &[IpAddr]) -> u64 {
        let dials = self.counters.dials.lock().unwrap_or_else(PoisonError::into_inner);
        sources.iter().filter_map(|source| dials.get(source)).sum()
    }

    /// Sets the one-way delay. A round trip takes twice as long.
    pub fn delay(&self, one_way: Duration) -> Result<()> {
        self.change(|state| state.delay = one_way)
    }

    /// Limits the rate of each direction of each connection. Excess data is queued.
    pub fn limit_rate(&self, bytes_per_second: u32) -> Result<()> {
        self.change(|state| state.byte_time = Duration::from_secs(1) / bytes_per_second)
    }

    /// Limits the total rate of all connections in each direction. Closes the open ones, whose buffers are too large.
    pub fn limit_total_rate(&self, bytes_per_second: u32) -> Result<()> {
        self.change(|state| {
            state.bottleneck = Some(Arc::new(Bottleneck::new(bytes_per_second)));
            state.epoch += 1;
        })
    }

    /// Closes all open connections; new ones pass as before.
    pub fn lose_connections(&self) -> Result<()> {
        self.change(|state| state.epoch += 1)
    }

    /// Returns the traffic forwarded so far.
    pub fn traffic(&self) -> LinkTraffic {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let LinkCounters { connections, to_target, from_target, .. } = &*self.counters;
        LinkTraffic { connections: read(connections), to_target: read(to_target), from_target: read(from_target) }
    }

    fn change(&self, change: impl FnOnce(&mut LinkState)) -> Result<()> {
        self.state.send_modify(|state| {
            change(state);
            state.version += 1;
        });
        let expected = self.state.borrow().version * self.forwarders as u64;
        eventually("the link applies the change", CHANGE_LIMIT, || {
            Ok(self.counters.applied.load(Ordering::Relaxed) >= expected)
        })
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl LinkState {
    fn passes_for(&self, source: IpAddr, direction: Direction) -> bool {
        self.passes(direction) && !self.silenced.contains(&source)
    }

    fn passes(&self, direction: Direction) -> bool {
        match self.condition {
            LinkCondition::Open => true,
            LinkCondition::Refused | LinkCondition::Silent => false,
            LinkCondition::OnlyToTarget => direction == Direction::ToTarget,
            LinkCondition::OnlyFromTarget => direction == Direction::FromTarget,
        }
    }
}

impl LinkCounters {
    fn count_dial(&self, source: IpAddr) {
        *self.dials.lock().unwrap_or_else(PoisonError::into_inner).entry(source).or_default() += 1;
    }

    fn count(&self, direction: Direction, bytes: usize) {
        let counter = match direction {
            Direction::ToTarget => &self.to_target,
            Direction::FromTarget => &self.from_target,
        };
        counter.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{SocketAddr, TcpStream, UdpSocket};
    use std::time::Instant;

    use super::*;
    use crate::backend::Backend;
    use crate::host::Host;

    const LIMIT: Duration = Duration::from_secs(10);

    /// A backend behind a link.
    fn linked() -> (Backend, Link, SocketAddr) {
        // The system chose the port for the backend, so it may be in use at the link's address.
        for _ in 0..16 {
            let backend = Backend::start("behind", Host::loopback().address).unwrap();
            let SocketAddr::V4(target) = backend.address() else { panic!("not an address of version 4") };
            let forward = ForwardedPort { port: target.port(), datagrams: false };
            if let Ok(link) = Link::open(Host::loopback().address, *target.ip(), &[forward]) {
                let entry = (link.address(), target.port()).into();
                return (backend, link, entry);
            }
        }
        panic!("no port is free at both ends")
    }

    fn fetch(entry: SocketAddr, limit: Duration) -> anyhow::Result<String> {
        let response = crate::http::Request::new("GET", "/").send_within(entry, limit)?;
        Ok(response.text())
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
    fn open_link_forwards_and_counts_traffic() {
        let (_backend, link, entry) = linked();
        assert_eq!(fetch(entry, LIMIT).unwrap(), "behind");
        let traffic = link.traffic();
        assert_eq!(traffic.connections, 1);
        assert!(traffic.to_target > 0 && traffic.from_target > 0, "{traffic:?}");
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
    fn a_refusing_link_refuses_and_heals() {
        let (_backend, link, entry) = linked();
        let mut open = TcpStream::connect(entry).unwrap();
        link.set(LinkCondition::Refused).unwrap();
        assert!(TcpStream::connect(entry).is_err());
        open.set_read_timeout(Some(LIMIT)).unwrap();
        assert!(open.read(&mut [0; 1]).map_or(true, |length| length == 0), "it was not closed");
        link.set(LinkCondition::Open).unwrap();
        assert_eq!(fetch(entry, LIMIT).unwrap(), "behind");
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
    fn a_silent_link_accepts_and_delivers_after_healing() {
        let (_backend, link, entry) = linked();
        link.set(LinkCondition::Silent).unwrap();
        let mut stream = TcpStream::connect(entry).unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        assert!(stream.read(&mut [0; 1]).is_err());
        link.set(LinkCondition::Open).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.ends_with("behind"), "{response}");
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
    fn a_link_is_silent_only_for_the_silenced_sources() {
        let (_backend, link, entry) = linked();
        let own = [Ipv4Addr::LOCALHOST.into()];
        let other = [Host::loopback().address.into()];
        link.silence(&other).unwrap();
        assert_eq!(fetch(entry, LIMIT).unwrap(), "behind");
        link.silence(&own).unwrap();
        assert!(fetch(entry, Duration::from_millis(200)).is_err());
        link.heal().unwrap();
        assert_eq!(fetch(entry, LIMIT).unwrap(), "behind");
        assert_eq!((link.dials(&own), link.dials(&other)), (3, 0));
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
    fn one_way_link_delivers_no_response() {
        let (_backend, link, entry) = linked();
        for condition in [LinkCondition::OnlyToTarget, LinkCondition::OnlyFromTarget] {
            link.set(condition).unwrap();
            assert!(fetch(entry, Duration::from_millis(200)).is_err(), "{condition:?}");
        }
        link.set(LinkCondition::Open).unwrap();
        assert_eq!(fetch(entry, LIMIT).unwrap(), "behind");
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
    fn link_delay_applies_in_both_directions() {
        let (_backend, link, entry) = linked();
        link.delay(Duration::from_millis(60)).unwrap();
        let started = Instant::now();
        assert_eq!(fetch(entry, LIMIT).unwrap(), "behind");
        assert!(started.elapsed() >= Duration::from_millis(120), "{:?}", started.elapsed());
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
    fn lost_connections_are_closed_and_new_ones_pass() {
        let (_backend, link, entry) = linked();
        let mut stream = TcpStream::connect(entry).unwrap();
        link.lose_connections().unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        assert!(stream.read(&mut [0; 1]).map_or(true, |length| length == 0));
        assert_eq!(fetch(entry, LIMIT).unwrap(), "behind");
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
    fn datagrams_pass_are_delayed_and_are_lost() {
        let behind = UdpSocket::bind((Host::loopback().address, 0)).unwrap();
        let SocketAddr::V4(target) = behind.local_addr().unwrap() else { panic!("not version 4") };
        let forward = ForwardedPort { port: target.port(), datagrams: true };
        let link = Link::open(Host::loopback().address, *target.ip(), &[forward]).unwrap();
        let outside = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        outside.connect((link.address(), target.port())).unwrap();
        for socket in [&behind, &outside] {
            socket.set_read_timeout(Some(LIMIT)).unwrap();
        }

        let mut buffer = [0; 16];
        link.delay(Duration::from_millis(50)).unwrap();
        let started = Instant::now();
        outside.send(b"there").unwrap();
        let (length, from) = behind.recv_from(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"there");

        behind.send_to(b"back", from).unwrap();
        let length = outside.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"back");
        assert!(started.elapsed() >= Duration::from_millis(100), "{:?}", started.elapsed());

        link.set(LinkCondition::Silent).unwrap();
        outside.send(b"lost").unwrap();
        behind.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        assert!(behind.recv_from(&mut buffer).is_err());
    }
}
