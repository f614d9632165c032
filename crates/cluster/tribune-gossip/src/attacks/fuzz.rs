//! Sends mutated and then encrypted packets and requests to a new node each, which must stay alive and keep answering.

use bytes::Bytes;
use futures::future::BoxFuture;
use tribune_core::CallError;

use super::*;
use crate::fuzzer::fuzz_target;
use crate::{GossipTransport, Keyring, start_pool_with_transport};

/// Discards everything, so that nothing is sent to a mutated address.
struct BlackholeTransport;

impl GossipTransport for BlackholeTransport {
    fn send_packet(&self, _: SocketAddr, _: Bytes) -> BoxFuture<'_, ()> {
        Box::pin(async move {})
    }

    fn send_request(&self, _: SocketAddr, _: Bytes) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(async move { std::future::pending().await })
    }
}

#[test]
fn fuzz_gossip_packet() {
    let mut own = forged_peer(0);
    attack(async |node| own = node.peer().await);
    let broadcasts = [
        GossipBroadcast::Event(UserEvent::new("id", "deploy", vec![1, 2])),
        GossipBroadcast::Newer { key: forged_peer(1).key, version: GossipVersion::new(2) },
        GossipBroadcast::ForceLeave { peer: forged_peer(2), prune: true },
    ];
    let start = packet(own, 1..3, Some(&GossipBroadcast::Metadata(metadata("ghost-0", 1))));
    let seeds = broadcasts.iter().map(encode_message);
    let seeds = seeds.map(|last| [start.clone(), (last.len() as u16).to_be_bytes().to_vec(), last].concat());
    fuzz_target!(seeds, "", |body| {
        attack(async |node| node.pool.receive_packet(&node.pool.shared.stream_client.crypto.seal_packet(body))) > 1
    });
}

#[test]
fn fuzz_gossip_request() {
    let version = GossipVersion::new(1);
    let records =
        vec![PeerRecord { peer: forged_peer(1), incarnation: 0, state: PeerState::Suspect, version, seconds: 1 }];
    let purpose = PushPullPurpose::Join;
    let from = forged_peer(0);
    let sync =
        PushPullRequest { purpose, from, metadata: metadata("ghost-0", 1), records, lamport: 7, events: vec![1] };
    let requests = [
        GossipRequest::Sync(Box::new(sync)),
        GossipRequest::Push { metadata: vec![metadata("a", 2)], events: vec![UserEvent::new("id", "deploy", vec![1])] },
        GossipRequest::Ping { target: MemberKey::of("a", "a"), suspected: Some(u16::MAX) },
    ];

    fuzz_target!(requests.iter().map(encode_message), "", |body| {
        let Some(request) = decode_message::<GossipRequest>(body) else { return false };
        assert_eq!(decode_message::<GossipRequest>(&encode_message(&request)).as_ref(), Some(&request));
        attack(async |node| drop(node.call(&request).await));
        true
    });
}

/// Runs `send` against a new node in virtual time, and returns how many members the node lists afterwards.
fn attack(send: impl AsyncFnOnce(&AttackedNode)) -> usize {
    let address = SocketAddr::from(([127, 0, 0, 1], 8302));
    let mut config = Config::new("a", "a", DatacenterName::new("dc1").unwrap(), address);
    config.generation = 1_800_000_000_000;
    config.seed = 1;
    config.timing = GossipTiming::local();
    config.keyring = Some(Keyring::from_keys(["AQEBAQEBAQEBAQEBAQEBAQ=="]).unwrap());

    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let (pool, running) = start_pool_with_transport(config, Arc::new(BlackholeTransport)).await.unwrap();
        let node = AttackedNode { pool, _running: running, address };
        send(&node).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(node.peer().await.address, address);
        assert!(node.sees("a", &BTreeMap::new()), "the node no longer lists itself as alive");
        node.pool.members().len()
    })
}
