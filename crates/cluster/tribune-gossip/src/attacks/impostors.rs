//! Attacks on the address, role and status of a live member, using every message type.

use super::*;
use crate::GossipMember;

fn as_server(config: &mut Config) {
    config.tags = BTreeMap::from([("role".to_owned(), "consul".to_owned())]);
    config.role_tags = &["role"];
    config.confirms_departures = true;
}

/// Sends a packet from `from` with these changes and a broadcast.
async fn send(to: &AttackedNode, from: GossipPeer, changes: &[(GossipPeer, State)], broadcast: &GossipBroadcast) {
    let mut codec = PostcardCodec;
    let mut packet = Vec::new();
    let header = Header { src: from, src_incarnation: 0, dst: to.peer().await, message: Message::Gossip };
    codec.encode_header(&header, &mut packet).unwrap();
    packet.extend((changes.len() as u16).to_be_bytes());
    for (peer, state) in changes {
        codec.encode_member(&foca::Member::new(*peer, 0, *state), &mut packet).unwrap();
    }
    let broadcast = encode_message(broadcast);
    packet.extend((broadcast.len() as u16).to_be_bytes());
    packet.extend(broadcast);
    to.pool.receive_packet(&to.pool.shared.stream_client.crypto.seal_packet(&packet));
}

/// Waits until the node has handled the packets sent so far and published the result, and returns its view of `b`.
async fn settled_view(node: &AttackedNode, round: usize) -> GossipMember {
    let name = format!("ghost-{round}");
    send(node, forged_peer(round), &[], &GossipBroadcast::Metadata(metadata(&name, 1))).await;
    eventually("the marker is shown", async || node.pool.members().iter().any(|it| it.name == name)).await;
    node.pool.members().iter().find(|member| member.name == "b").unwrap().clone()
}

#[tokio::test]
async fn forged_gossip_cannot_change_live_member() {
    let [a, b] = cluster_with(["a", "b"], as_server).await;
    let before = settled_view(&a, 1).await;
    let real = b.peer().await;
    let later = GossipPeer { generation: GossipVersion::new(real.generation.get() + NEARLY_TOO_FAR), ..real };
    let moved = GossipPeer { address: forged_peer(0).address, ..later };
    let demoted = metadata("b", later.generation.get());
    let leaving = MemberMetadata { leaving: true, tags: before.tags.clone(), ..demoted.clone() };
    let record = |peer, state| PeerRecord { peer, incarnation: 0, state, version: later.generation, seconds: 0 };
    let nothing = GossipBroadcast::Metadata(metadata("nobody", 1));
    for attack in 2..=11 {
        match attack {
            2 => send(&a, moved, &[], &nothing).await,
            3 => send(&a, forged_peer(0), &[(moved, State::Alive)], &nothing).await,
            4 => send(&a, forged_peer(0), &[(real, State::Down), (moved, State::Alive)], &nothing).await,
            5 => send(&a, forged_peer(0), &[], &GossipBroadcast::Metadata(demoted.clone())).await,
            6 => drop(a.sync(vec![record(moved, PeerState::Alive)]).await),
            7 => drop(a.sync(vec![record(later, PeerState::Left)]).await),
            8 => drop(a.sync(vec![record(moved, PeerState::Left)]).await),
            9 => a.push(vec![demoted.clone()], Vec::new()).await,
            10 => a.push(vec![leaving.clone()], Vec::new()).await,
            // A departure that arrives while a forged suspicion is being probed.
            _ => {
                let departures = async {
                    for _ in 0..200 {
                        send(&a, forged_peer(0), &[(real, State::Down)], &nothing).await;
                        tokio::task::yield_now().await;
                    }
                };
                tokio::join!(a.sync(vec![record(real, PeerState::Failed)]), departures);
            }
        }
        let after = settled_view(&a, attack).await;
        assert_eq!(GossipMember { round_trip: before.round_trip, ..after }, before, "attack {attack}");
    }
    b.pool.set_tag("role", None).await.unwrap();
    eventually("its own word counts", async || a.sees("b", &BTreeMap::new())).await;
}

#[tokio::test]
async fn join_with_duplicate_name_and_address_is_rejected() {
    let [a, b] = cluster(["a", "b"]).await;
    let impostor = start("b", |config| (config.id, config.address) = ("other".into(), b.address)).await;
    let outcome = impostor.pool.join(&[a.address]).await;
    assert!(outcome.joined == 0 && outcome.failures[0].1.contains("Node name conflicts"), "{outcome:?}");
}

#[tokio::test]
async fn restart_with_new_address_and_role_propagates() {
    let [a, b, c] = cluster_with(["a", "b", "c"], as_server).await;
    drop(b);
    let moved = start("b", |_| {}).await;
    assert_eq!(moved.pool.join(&[a.address]).await.joined, 1);
    eventually("c learns the new address from a", async || {
        c.sees("b", &BTreeMap::new()) && c.pool.members().iter().any(|member| member.address == moved.address)
    })
    .await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn agent_at_registered_address_reclaims_name() {
    for id in ["b", "other"] {
        let a = start("a", |_| {}).await;
        let as_impostor = |config: &mut Config| config.id = id.into();
        let impostor = start_at("127.0.0.2:0", "b", as_impostor).await;
        assert_eq!(impostor.pool.join(&[a.address]).await.joined, 1);
        let owner = start("b", |config| config.generation += 1).await;
        assert_eq!(owner.pool.join(&[a.address]).await.joined, 0);
        a.pool.set_registered_addresses([(tribune_core::FoldedName::new("b"), owner.address.ip())].into()).await;
        assert_eq!(owner.pool.join(&[a.address]).await.joined, 1);
        eventually("the owner is shown", async || a.pool.members().iter().any(|it| it.address == owner.address)).await;
    }
}
