//! Tests of one real pool among thousands of simulated members that only answer probes, on a paused clock. They spread
//! no gossip, so the pool must detect every failure itself.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use foca::{Codec, Header, Message, PostcardCodec};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tribune_core::{CallError, DatacenterName};

use crate::crypto::{GossipCrypto, PoolLabel};
use crate::member::{GossipPeer, MemberMetadata};
use crate::version::GossipVersion;
use crate::wire::{
    GossipRequest, GossipResponse, MEMBERS_MAX, PeerRecord, PeerState, PushPullPurpose, PushPullResponse,
    decode_message, encode_message,
};
use crate::{Config, GossipPool, GossipTasks, GossipTransport, MemberStatus, start_pool_with_transport};

const ROUND_TRIP: Duration = Duration::from_millis(1);

/// The simulated member through which the pool learns of the others. It never fails.
const SEED: u32 = 1;

/// The simulated members, as the transport of the real pool.
struct SimulatedFleet {
    crypto: GossipCrypto,
    pool: OnceLock<GossipPool>,
    responding: Mutex<BTreeMap<SocketAddr, GossipPeer>>,
    /// What the seed tells the pool when it joins.
    news: Mutex<Vec<(PeerRecord, MemberMetadata)>>,
    /// Number of attempts to reconnect to a member, counted when they are sent.
    reconnects: Mutex<usize>,
}

impl SimulatedFleet {
    async fn start(seed: u64, is_server: bool) -> (Arc<Self>, GossipTasks) {
        let fleet = Arc::new(Self {
            crypto: GossipCrypto::new(PoolLabel::lan(&datacenter()), None),
            pool: OnceLock::new(),
            responding: Mutex::new([(peer(SEED).address, peer(SEED))].into()),
            news: Mutex::default(),
            reconnects: Mutex::default(),
        });
        let mut config = Config::new("real", "real", datacenter(), peer(0).address);
        config.seed = seed;
        config.sweeps = is_server;
        config.confirms_departures = is_server;
        let (pool, tasks) = start_pool_with_transport(config, fleet.clone()).await.unwrap();
        fleet.pool.set(pool).unwrap();
        (fleet, tasks)
    }

    fn pool(&self) -> &GossipPool {
        self.pool.get().unwrap()
    }

    /// Tells the pool of these members. Those that have departed did so as many seconds ago as their number says.
    async fn introduce(&self, numbers: Range<u32>, state: PeerState) {
        for number in numbers {
            let peer = peer(number);
            let record = PeerRecord { peer, incarnation: 0, state, version: peer.generation, seconds: number };
            self.news.lock().push((record, metadata(number)));
            self.responding.lock().extend((state == PeerState::Alive).then_some((peer.address, peer)));
        }
        assert_eq!(self.pool().join(&[peer(SEED).address]).await.joined, 1);
        sleep(Duration::from_secs(2)).await;
    }

    fn count(&self, status: MemberStatus) -> usize {
        self.pool().members().iter().filter(|member| member.status == status).count()
    }

    fn status(&self, number: u32) -> Option<MemberStatus> {
        let name = metadata(number).name;
        self.pool().members().iter().find(|member| member.name == name).map(|member| member.status)
    }

    fn respond(&self, from: GossipPeer, request: &GossipRequest) -> GossipResponse {
        match request {
            GossipRequest::Ping { .. } => GossipResponse::Pong { peer: from },
            GossipRequest::Sync(request) if request.purpose == PushPullPurpose::Join => {
                let (records, newer_metadata) = self.news.lock().drain(..).unzip();
                GossipResponse::Sync(Box::new(PushPullResponse {
                    from,
                    metadata: metadata(SEED),
                    records,
                    newer_metadata,
                    wanted: Vec::new(),
                    lamport: 0,
                    events: Vec::new(),
                    events_wanted: Vec::new(),
                    keyring: None,
                }))
            }
            _ => GossipResponse::Refused("only probes are answered".into()),
        }
    }
}

impl GossipTransport for SimulatedFleet {
    fn send_packet(&self, to: SocketAddr, bytes: Bytes) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let body = self.crypto.open_packet(&bytes).unwrap();
            let header: Header<GossipPeer> = PostcardCodec.decode_header(&mut body.as_slice()).unwrap();
            let member = self.responding.lock().get(&to).copied();
            let (Message::Ping(number), Some(src)) = (header.message, member) else { return };
            let mut ack = Vec::new();
            let header = Header { src, src_incarnation: 0, dst: header.src, message: Message::Ack(number) };
            PostcardCodec.encode_header(&header, &mut ack).unwrap();
            sleep(ROUND_TRIP).await;
            self.pool().receive_packet(&self.crypto.seal_packet(&ack));
        })
    }

    fn send_request(&self, to: SocketAddr, bytes: Bytes) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(async move {
            let opened = self.crypto.open_request(&bytes).unwrap();
            let request = decode_message(&opened.body).unwrap();
            let is_reconnect = matches!(&request, GossipRequest::Sync(it) if it.purpose == PushPullPurpose::Reconnect);
            *self.reconnects.lock() += usize::from(is_reconnect);
            let member = self.responding.lock().get(&to).copied();
            let Some(member) = member else { return std::future::pending().await };
            sleep(ROUND_TRIP * 2).await;
            Ok(self.crypto.seal_response(&opened.envelope, &encode_message(&self.respond(member, &request))))
        })
    }
}

fn datacenter() -> DatacenterName {
    DatacenterName::new("dc1").unwrap()
}

fn metadata(number: u32) -> MemberMetadata {
    MemberMetadata {
        name: format!("node-{number}"),
        id: format!("id-{number}"),
        datacenter: datacenter(),
        tags: Arc::default(),
        leaving: false,
        version: GossipVersion::new(1),
    }
}

fn peer(number: u32) -> GossipPeer {
    let address = SocketAddr::from((Ipv4Addr::from_bits(10 << 24 | number), 8301));
    GossipPeer { key: metadata(number).key(), address, generation: GossipVersion::new(1) }
}

/// Returns the CPU time of this thread, on which the pool runs, or zero where the system does not report it.
fn thread_cpu_time() -> Duration {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(statistics.split(' ').next().and_then(|nanos| nanos.parse().ok()).unwrap_or(0))
}

/// Silences a third of the members, and returns the time until a server has declared them failed.
async fn detect_failed_third(members: u32, seed: u64) -> Duration {
    let (fleet, tasks) = SimulatedFleet::start(seed, true).await;
    fleet.introduce(2..members, PeerState::Alive).await;
    assert_eq!(fleet.count(MemberStatus::Alive), members as usize);

    let victims: Vec<SocketAddr> = (3..members).step_by(3).map(|number| peer(number).address).collect();
    fleet.responding.lock().retain(|address, _| victims.binary_search(address).is_err());
    let start = Instant::now();
    let cpu_before = thread_cpu_time();
    while fleet.count(MemberStatus::Failed) < victims.len() && start.elapsed() < Duration::from_secs(300) {
        sleep(Duration::from_millis(500)).await;
    }

    let elapsed = start.elapsed();
    println!("a third of {members} failed after {elapsed:.1?}, with {:.2?} of CPU", thread_cpu_time() - cpu_before);
    assert_eq!(fleet.count(MemberStatus::Alive), members as usize - victims.len());
    tasks.stop().await;
    elapsed
}

#[tokio::test(start_paused = true)]
async fn server_detects_a_failed_third_of_a_thousand() {
    assert!(detect_failed_third(1000, 0).await < Duration::from_secs(25));
}

/// Of the 30 seconds in which their nodes must become critical, two are left for the leader.
#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/suite simulations"]
async fn server_detects_a_failed_third_of_five_thousand() {
    for (members, seed) in [(1250, 0), (2500, 0), (5000, 0), (5000, 1), (5000, 2)] {
        assert!(detect_failed_third(members, seed).await < Duration::from_secs(28));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn departed_members_make_room_for_new_ones() {
    let cap = MEMBERS_MAX as u32;
    let (fleet, tasks) = SimulatedFleet::start(0, true).await;
    fleet.introduce(2..100, PeerState::Alive).await;
    fleet.introduce(50_000..50_010, PeerState::Failed).await;
    // Anyone with the gossip key can claim this.
    fleet.introduce(100..cap, PeerState::Left).await;
    for first in [cap, cap + 1500] {
        fleet.introduce(first..first + 1500, PeerState::Alive).await;
    }

    assert_eq!(fleet.count(MemberStatus::Alive), 100 + 3000);
    assert_eq!(fleet.count(MemberStatus::Failed), 10);
    assert_eq!((fleet.status(100), fleet.status(14_000)), (Some(MemberStatus::Left), None));
    tasks.stop().await;
}

#[tokio::test(start_paused = true)]
async fn clients_of_a_large_pool_reconnect_less_often() {
    let attempts = async |members, is_server| {
        let (fleet, tasks) = SimulatedFleet::start(0, is_server).await;
        fleet.introduce(2..members, PeerState::Alive).await;
        fleet.introduce(members..members + 1, PeerState::Failed).await;
        sleep(Duration::from_secs(120)).await;
        tasks.stop().await;
        *fleet.reconnects.lock()
    };
    assert!(attempts(10, false).await >= 9);
    assert!(attempts(500, true).await >= 9);
    assert!(attempts(500, false).await <= 5);
}
