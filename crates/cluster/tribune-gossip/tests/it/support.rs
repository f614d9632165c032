//! Test helpers for starting pools and waiting for conditions.

use std::future::Future;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tribune_core::DatacenterName;
use tribune_gossip::{Config, GossipPool, GossipTasks, GossipTiming, Keyring, MemberStatus, start_lan_pool};

/// Keys of the three lengths.
pub(crate) const KEY_16: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";
pub(crate) const KEY_24: &str = "AwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMD";
pub(crate) const KEY_32: &str = "AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=";

/// The longest that anything on loopback may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(40);

/// A pool on loopback with its background tasks.
pub(crate) struct Node {
    pub(crate) pool: GossipPool,
    pub(crate) running: GossipTasks,
    pub(crate) config: Config,
}

impl Node {
    pub(crate) fn address(&self) -> SocketAddr {
        self.config.address
    }

    pub(crate) fn status(&self, name: &str) -> Option<MemberStatus> {
        status(&self.pool, name)
    }

    pub(crate) fn alive(&self) -> usize {
        alive(&self.pool)
    }

    pub(crate) async fn join(&self, other: &Node) {
        let outcome = self.pool.join(&[other.address()]).await;
        assert_eq!((outcome.joined, outcome.failures.as_slice()), (1, &[][..]));
    }
}

pub(crate) fn status(pool: &GossipPool, name: &str) -> Option<MemberStatus> {
    pool.members().iter().find(|member| member.name == name).map(|member| member.status)
}

/// Whether the round trip to a member was measured.
pub(crate) fn is_measured(pool: &GossipPool, name: &str) -> bool {
    pool.members().iter().any(|member| member.name == name && member.round_trip.is_some())
}

pub(crate) fn alive(pool: &GossipPool) -> usize {
    pool.members().iter().filter(|member| member.status == MemberStatus::Alive).count()
}

pub(crate) fn dc(name: &str) -> DatacenterName {
    DatacenterName::new(name).expect("a name")
}

/// A socket for each kind of traffic on one port.
pub(crate) fn sockets() -> (UdpSocket, TcpListener, SocketAddr) {
    for _ in 0..100 {
        let tcp = TcpListener::bind("127.0.0.1:0").expect("it works");
        let address = tcp.local_addr().expect("it works");
        if let Ok(udp) = UdpSocket::bind(address) {
            return (udp, tcp, address);
        }
    }
    panic!("no port is free for both UDP and TCP");
}

pub(crate) async fn start(name: &str, change: impl FnOnce(&mut Config)) -> Node {
    let (udp, tcp, address) = sockets();
    let mut config = Config::new(name, format!("id-of-{name}"), dc("dc1"), address);
    config.timing = GossipTiming::local();
    change(&mut config);
    let (pool, running) = start_lan_pool(config.clone(), udp, tcp).await.expect("it starts");
    Node { pool, running, config }
}

pub(crate) async fn start_with_key(name: &str, keys: &[&str]) -> Node {
    let keyring = Keyring::from_keys(keys.iter().copied()).expect("it works");
    start(name, |config| config.keyring = Some(keyring)).await
}

/// Starts nodes and waits until their membership converges.
pub(crate) async fn cluster(names: &[&str]) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for name in names {
        let node = start(name, |_| {}).await;
        if let Some(first) = nodes.first() {
            node.join(first).await;
        }
        nodes.push(node);
    }
    eventually("membership converges", || nodes.iter().all(|node| node.alive() == names.len())).await;
    nodes
}

pub(crate) async fn stop(nodes: impl IntoIterator<Item = Node>) {
    for node in nodes {
        node.running.stop().await;
    }
}

/// Waits until something is so.
pub(crate) async fn eventually(description: &str, condition: impl Fn() -> bool) {
    eventually_within(TIMEOUT, description, condition).await;
}

pub(crate) async fn eventually_within(timeout: Duration, description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + timeout;
    while !condition() {
        assert!(Instant::now() < deadline, "not within {timeout:?}: {description}");
        sleep(Duration::from_millis(10)).await;
    }
}

/// Polls an asynchronous condition until it holds.
pub(crate) async fn eventually_async<F: Future<Output = bool>>(description: &str, condition: impl Fn() -> F) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "not within {TIMEOUT:?}: {description}");
        sleep(Duration::from_millis(50)).await;
    }
}

/// Returns a timing with which a failure goes undetected for about 30 seconds, and long simulations need few packets.
pub(crate) fn slow_timing() -> GossipTiming {
    GossipTiming {
        probe_interval: Duration::from_secs(5),
        probe_timeout: Duration::from_secs(3),
        suspicion_mult: 6,
        gossip_interval: Duration::from_millis(500),
        gossip_nodes: 4,
        push_pull_interval: Duration::from_secs(60),
        reconnect_interval: Duration::from_secs(3),
        stream_timeout: Duration::from_secs(5),
        ..GossipTiming::lan()
    }
}
