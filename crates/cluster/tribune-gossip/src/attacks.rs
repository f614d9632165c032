//! Regression tests for attacks by a pool member, or by anyone who can reach an unencrypted pool. Each attack once
//! caused lasting damage.

mod fuzz;
mod impostors;

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use foca::{Codec, Header, Message, PostcardCodec, State};
use tokio::time::{Instant, sleep};
use tribune_core::DatacenterName;

use crate::engine::CHANGES_PER_REQUEST_MAX;
use crate::member::{GossipPeer, MemberKey, MemberMetadata};
use crate::version::GossipVersion;
use crate::wire::{
    GossipBroadcast, GossipRequest, GossipResponse, MEMBERS_MAX, METADATA_BATCH_MAX, PeerRecord, PeerState,
    PushPullPurpose, PushPullRequest, decode_message, encode_message,
};
use crate::{Config, GossipPool, GossipTasks, GossipTiming, MemberStatus, UserEvent, start_lan_pool};

/// The longest that anything on loopback may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(40);

/// A century in milliseconds, less a day: just below the horizon.
const NEARLY_TOO_FAR: u64 = (100 * 365 - 1) * 24 * 3600 * 1000;

struct AttackedNode {
    pool: GossipPool,
    _running: GossipTasks,
    address: SocketAddr,
}

/// A pool whose members exchange their state only when they have a reason.
async fn start(name: &str, change: impl FnOnce(&mut Config)) -> AttackedNode {
    start_at("127.0.0.1:0", name, change).await
}

async fn start_at(bind: &str, name: &str, change: impl FnOnce(&mut Config)) -> AttackedNode {
    let free = || {
        let tcp = TcpListener::bind(bind).unwrap();
        let address = tcp.local_addr().unwrap();
        UdpSocket::bind(address).ok().map(|udp| (udp, tcp, address))
    };
    let (udp, tcp, address) = (0..100).find_map(|_| free()).unwrap();
    let mut config = Config::new(name, name, DatacenterName::new("dc1").unwrap(), address);
    let hour = Duration::from_secs(3600);
    config.timing = GossipTiming { push_pull_interval: hour, reconnect_interval: hour, ..GossipTiming::local() };
    change(&mut config);
    let (pool, running) = start_lan_pool(config, udp, tcp).await.unwrap();
    AttackedNode { pool, _running: running, address }
}

async fn cluster<const N: usize>(names: [&str; N]) -> [AttackedNode; N] {
    cluster_with(names, |_| {}).await
}

async fn cluster_with<const N: usize>(names: [&str; N], change: fn(&mut Config)) -> [AttackedNode; N] {
    let mut nodes = Vec::new();
    for name in names {
        let node = start(name, change).await;
        if let Some(AttackedNode { address, .. }) = nodes.first() {
            assert_eq!(node.pool.join(&[*address]).await.joined, 1);
        }
        nodes.push(node);
    }
    eventually("membership converges", async || nodes.iter().all(|node| node.alive() == N)).await;
    nodes.try_into().ok().unwrap()
}

async fn eventually(description: &str, condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "not within {TIMEOUT:?}: {description}");
        sleep(Duration::from_millis(10)).await;
    }
}

impl AttackedNode {
    fn alive(&self) -> usize {
        self.pool.members().iter().filter(|member| member.status == MemberStatus::Alive).count()
    }

    fn sees(&self, name: &str, tags: &BTreeMap<String, String>) -> bool {
        let is_so = |status| status == MemberStatus::Alive;
        self.pool.members().iter().any(|it| it.name == name && *it.tags == *tags && is_so(it.status))
    }

    async fn call(&self, request: &GossipRequest) -> GossipResponse {
        let crypto = &self.pool.shared.stream_client.crypto;
        let (frame, nonce) = crypto.seal_request(&encode_message(request));
        let response = self.pool.receive_request(frame).await;
        decode_message(&crypto.open_response(nonce, &response).unwrap()).unwrap()
    }

    async fn push(&self, metadata: Vec<MemberMetadata>, events: Vec<UserEvent>) {
        assert_eq!(self.call(&GossipRequest::Push { metadata, events }).await, GossipResponse::Noted);
    }

    /// The node's own identity.
    async fn peer(&self) -> GossipPeer {
        let target = MemberKey::of(&self.pool.shared.name, &self.pool.shared.name);
        match self.call(&GossipRequest::Ping { target, suspected: None }).await {
            GossipResponse::Pong { peer } => peer,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the node's copy of a member's metadata.
    async fn metadata(&self, name: &str) -> Option<MemberMetadata> {
        match self.call(&GossipRequest::Fetch { keys: vec![MemberKey::of(name, name)] }).await {
            GossipResponse::Metadata { metadata } => metadata.into_iter().next(),
            other => panic!("{other:?}"),
        }
    }

    /// Runs a push-pull with the node, as a new member with these records.
    async fn sync(&self, records: Vec<PeerRecord>) -> Vec<PeerRecord> {
        let request = PushPullRequest {
            purpose: PushPullPurpose::Periodic,
            from: forged_peer(0),
            metadata: metadata("ghost-0", 1),
            records,
            lamport: u64::MAX,
            events: Vec::new(),
        };
        match self.call(&GossipRequest::Sync(Box::new(request))).await {
            GossipResponse::Sync(response) => response.records,
            other => panic!("{other:?}"),
        }
    }
}

fn metadata(name: &str, version: u64) -> MemberMetadata {
    MemberMetadata {
        name: name.into(),
        id: name.into(),
        datacenter: DatacenterName::new("dc1").unwrap(),
        tags: Arc::default(),
        leaving: false,
        version: GossipVersion::new(version),
    }
}

fn forged_peer(number: usize) -> GossipPeer {
    let name = format!("ghost-{number}");
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    GossipPeer { key: MemberKey::of(&name, &name), address, generation: GossipVersion::new(1) }
}

#[tokio::test]
async fn forged_version_does_not_block_metadata_updates() {
    let [a, b] = cluster(["a", "b"]).await;
    for version in [u64::MAX, u64::MAX - 1, 1 << 63] {
        let forged = ["a", "b"].map(|name| MemberMetadata { leaving: true, ..metadata(name, version) });
        a.push(forged.into(), Vec::new()).await;
    }
    let tags = BTreeMap::from([("role".to_owned(), "consul".to_owned())]);
    a.pool.set_tag("role", Some("consul".to_owned())).await.unwrap();
    b.pool.set_tag("role", Some("consul".to_owned())).await.unwrap();
    eventually("the real tags propagate", async || a.sees("b", &tags) && b.sees("a", &tags)).await;
}

#[tokio::test]
async fn member_refutes_forged_leaving_flag() {
    let [a, b, c] = cluster(["a", "b", "c"]).await;
    let version = a.peer().await.generation.get() + NEARLY_TOO_FAR;
    a.push(vec![MemberMetadata { leaving: true, ..metadata("b", version) }], Vec::new()).await;
    eventually("all members accept the refutation", async || {
        let at_a = a.metadata("b").await.unwrap();
        at_a.version > GossipVersion::new(version) && !at_a.leaving && a.alive() == 3 && c.alive() == 3
    })
    .await;
    assert_eq!(b.alive(), 3);
}

#[tokio::test]
async fn member_refutes_forged_leave_with_later_generation() {
    let [a, b, c] = cluster(["a", "b", "c"]).await;
    let own = b.peer().await;
    let left = |generation| {
        let generation = GossipVersion::new(generation);
        let peer = GossipPeer { generation, ..own };
        PeerRecord { peer, incarnation: 0, state: PeerState::Left, version: generation, seconds: 1 }
    };

    // More often than members have other reasons for a push-pull after a join, and further each time than one gets by
    // taking the next generation again and again.
    for hours in 0..6 {
        let generation = own.generation.get() + NEARLY_TOO_FAR + hours * 3600 * 1000;
        a.sync(vec![left(u64::MAX), left(generation)]).await;
        eventually("all members see a later generation of b", async || {
            let all = [&a, &b, &c].iter().all(|node| node.sees("b", &BTreeMap::new()));
            b.peer().await.generation.get() > generation && all
        })
        .await;
    }
}

#[tokio::test]
async fn member_outranks_a_failed_copy_that_has_its_generation_and_a_higher_address() {
    let [a, b] = cluster(["a", "b"]).await;
    let own = b.peer().await;
    let peer = GossipPeer { address: SocketAddr::from(([127, 0, 0, 2], 1)), ..own };
    let version = own.generation;
    b.sync(vec![PeerRecord { peer, incarnation: 0, state: PeerState::Failed, version, seconds: 1 }]).await;
    assert!(b.peer().await.generation > own.generation);
    eventually("a sees b", async || a.sees("b", &BTreeMap::new())).await;
}

#[tokio::test]
async fn invalid_events_are_dropped() {
    let [a, b] = cluster(["a", "b"]).await;
    let event = |time, bytes| UserEvent { lamport_time: time, ..UserEvent::new("id", "evil", vec![0; bytes]) };
    for time in 1..=5 {
        a.push(Vec::new(), vec![event(time, 1 << 20)]).await;
    }
    a.push(Vec::new(), vec![event((1 << 63) - 2, 1), event(u64::MAX, 1)]).await;
    assert_eq!(a.pool.events().len(), 0);
    let fired = a.pool.fire_event(UserEvent::new("id", "deploy", Vec::new())).await.unwrap();
    assert_eq!(fired.lamport_time, 1);
    eventually("b has the event", async || b.pool.events().len() == 1).await;
    let late = start("late", |_| {}).await;
    assert_eq!(late.pool.join(&[a.address]).await.joined, 1);
}

#[tokio::test]
async fn exhausted_saved_event_clock_is_reset() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("local.snapshot");
    let clock = (1u64 << 63) - 2;
    std::fs::write(&path, format!(r#"{{"version":1,"clock":{clock},"left":false,"members":[]}}"#)).unwrap();
    let node = start("a", |config| config.state_file = Some(path)).await;
    let fired = node.pool.fire_event(UserEvent::new("id", "deploy", Vec::new())).await.unwrap();
    assert_eq!((fired.lamport_time, node.pool.events().len()), (1, 1));
}

/// Builds a packet that names unknown members.
fn packet(to: GossipPeer, numbers: std::ops::Range<usize>, broadcast: Option<&GossipBroadcast>) -> Vec<u8> {
    let mut codec = PostcardCodec;
    let mut packet = Vec::new();
    let header = Header { src: forged_peer(0), src_incarnation: 0, dst: to, message: Message::Gossip };
    codec.encode_header(&header, &mut packet).unwrap();
    packet.extend((numbers.len() as u16).to_be_bytes());
    for number in numbers {
        codec.encode_member(&foca::Member::new(forged_peer(number), 0, State::Alive), &mut packet).unwrap();
    }
    if let Some(broadcast) = broadcast.map(encode_message) {
        packet.extend((broadcast.len() as u16).to_be_bytes());
        packet.extend(broadcast);
    }
    packet
}

#[tokio::test]
async fn forged_members_from_packets_are_bounded() {
    const PER_PACKET: usize = 24;
    let [a, b] = cluster(["a", "b"]).await;
    let to = a.peer().await;
    let crypto = &a.pool.shared.stream_client.crypto;
    for first in (1..400 * PER_PACKET).step_by(PER_PACKET) {
        a.pool.receive_packet(&crypto.seal_packet(&packet(to, first..first + PER_PACKET, None)));
    }
    let last = GossipBroadcast::Metadata(metadata("last", 1));
    a.pool.receive_packet(&crypto.seal_packet(&packet(to, 0..0, Some(&last))));
    eventually("all packets are read", async || a.metadata("last").await.is_some()).await;
    let known = a.sync(Vec::new()).await.len();
    assert!((1000..1100).contains(&known), "{known} members");
    assert!(a.sees("b", &BTreeMap::new()) && b.sees("a", &BTreeMap::new()));
}

#[tokio::test]
async fn orphan_metadata_does_not_block_joins() {
    let a = start("a", |_| {}).await;
    for first in (0..MEMBERS_MAX).step_by(METADATA_BATCH_MAX) {
        let invented = (first..first + METADATA_BATCH_MAX).map(|number| metadata(&format!("nobody-{number}"), 1));
        a.push(invented.collect(), Vec::new()).await;
    }
    let b = start("b", |_| {}).await;
    assert_eq!(b.pool.join(&[a.address]).await.joined, 1);
    eventually("a shows b", async || a.alive() == 2).await;
}

#[tokio::test]
async fn member_changes_per_request_are_bounded() {
    let a = start("a", |_| {}).await;
    let record = |number| PeerRecord {
        peer: forged_peer(number),
        incarnation: 0,
        state: PeerState::Alive,
        version: GossipVersion::default(),
        seconds: 0,
    };
    a.sync((1..MEMBERS_MAX).map(record).collect()).await;
    let known = a.sync(Vec::new()).await.len();
    assert_eq!(known, CHANGES_PER_REQUEST_MAX);
}
