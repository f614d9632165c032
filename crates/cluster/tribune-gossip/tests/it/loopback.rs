//! Tests of pools on loopback sockets.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;

use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tribune_gossip::{
    CLUSTER_TAG, Config, GossipTiming, Keyring, KeyringError, MemberStatus, UserEvent, start_lan_pool,
};

use crate::support::{
    KEY_16, KEY_24, KEY_32, Node, cluster, dc, eventually, eventually_async, is_measured, slow_timing, sockets, start,
    start_with_key, stop,
};

#[tokio::test]
async fn joined_nodes_list_each_other() {
    let nodes = cluster(&["a", "b"]).await;
    let members = nodes[0].pool.members();
    let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    assert_eq!(names, ["a", "b"]);
    assert_eq!(members.get("b").unwrap().address, nodes[1].address());
    assert_eq!(members.get("b").unwrap().datacenter, dc("dc1"));
    eventually("round trips are measured", || is_measured(&nodes[0].pool, "b") && is_measured(&nodes[1].pool, "a"))
        .await;
    stop(nodes).await;
}

#[tokio::test]
async fn crash_marks_failed_and_leave_marks_left() {
    let mut nodes = cluster(&["a", "b", "c", "d"]).await;
    let left = nodes.pop().unwrap();
    left.pool.leave().await;
    assert_eq!(left.status("d"), Some(MemberStatus::Left));

    left.running.stop().await;
    let dead = nodes.pop().unwrap();
    drop(dead.running);
    eventually("c failed, d left", || {
        nodes
            .iter()
            .all(|node| node.status("c") == Some(MemberStatus::Failed) && node.status("d") == Some(MemberStatus::Left))
    })
    .await;
    assert!(nodes[0].pool.force_leave("C", false).await);
    assert!(!nodes[0].pool.force_leave("nobody", false).await);

    eventually("c was forced to leave", || nodes.iter().all(|node| node.status("c") == Some(MemberStatus::Left))).await;
    assert!(nodes[1].pool.force_leave("c", true).await);
    eventually("c was pruned", || nodes.iter().all(|node| node.status("c").is_none())).await;
    assert!(nodes[1].pool.force_leave("a", false).await, "a lives");
    assert_eq!(nodes[1].status("a"), Some(MemberStatus::Alive));
    stop(nodes).await;
}

#[tokio::test]
async fn restart_with_new_address_leaves_no_duplicate() {
    let mut nodes = cluster(&["a", "b", "c"]).await;
    let old = nodes.pop().unwrap();
    drop(old.running);
    let (udp, tcp, address) = sockets();
    let mut config = Config::new("c", "id-of-c", dc("dc1"), address);
    config.timing = GossipTiming::local();

    let (pool, running) = start_lan_pool(config.clone(), udp, tcp).await.unwrap();
    let back = Node { pool, running, config };
    back.join(&nodes[0]).await;
    nodes.push(back);
    eventually("c lives at its new address, once", || {
        nodes.iter().all(|node| {
            let members = node.pool.members();
            let of_c: Vec<_> = members.iter().filter(|member| member.name == "c").collect();
            members.len() == 3 && of_c.len() == 1 && of_c[0].address == address && of_c[0].status == MemberStatus::Alive
        })
    })
    .await;
    stop(nodes).await;
}

#[tokio::test]
async fn node_with_new_id_reclaims_name_of_dead_member() {
    let mut nodes = cluster(&["a", "b", "c"]).await;
    drop(nodes.pop().unwrap().running);
    let again = start("c", |config| config.id = "another-id".into()).await;
    again.join(&nodes[0]).await;
    nodes.push(again);
    eventually("c is the new one", || {
        nodes.iter().all(|node| {
            let members = node.pool.members();
            let c = members.iter().find(|member| member.name == "c");
            members.len() == 3 && c.is_some_and(|c| c.id == "another-id" && c.status == MemberStatus::Alive)
        })
    })
    .await;
    stop(nodes).await;
}

#[tokio::test]
async fn join_with_name_or_id_of_live_member_is_rejected() {
    let nodes = cluster(&["a", "b"]).await;
    let same_name = start("B", |config| config.id = "another".into()).await;
    let outcome = same_name.pool.join(&[nodes[0].address()]).await;
    let reason = &outcome.failures[0].1;
    assert!(reason.starts_with("Node name conflicts: 'b'"), "{reason}");

    for address in [nodes[1].address(), same_name.address()] {
        assert!(reason.contains(&address.to_string()), "{reason}");
    }
    let same_id = start("z", |config| config.id = "id-of-a".into()).await;
    let outcome = same_id.pool.join(&[nodes[1].address()]).await;
    let reason = &outcome.failures[0].1;
    assert!(reason.starts_with("Member 'a' has conflicting node ID 'id-of-a' with this agent's ID"), "{reason}");

    let clone = start("b", |_| {}).await;
    let outcome = clone.pool.join(&[nodes[0].address(), nodes[1].address()]).await;
    assert_eq!((outcome.joined, outcome.failures.len()), (0, 2), "{outcome:?}");
    assert_eq!(nodes.iter().map(Node::alive).collect::<Vec<_>>(), [2, 2]);
    stop(nodes.into_iter().chain([same_name, same_id, clone])).await;
}

#[tokio::test]
async fn join_from_another_datacenter_is_rejected() {
    for key in [None, Some(Keyring::new(KEY_16).unwrap())] {
        let ours = start("a", |config| config.keyring = key.clone()).await;
        let theirs = start("b", |config| {
            config.keyring = key.clone();
            config.datacenter = dc("dc2");
        })
        .await;
        let outcome = theirs.pool.join(&[ours.address()]).await;
        let reason = &outcome.failures[0].1;
        assert!(reason.contains("this agent is in datacenter 'dc2', the other in 'dc1'"), "{reason}");
        assert_eq!((ours.pool.members().len(), theirs.pool.members().len()), (1, 1));
        stop([ours, theirs]).await;
    }
}

fn cluster_tag(cluster: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(CLUSTER_TAG.to_owned(), cluster.to_owned())])
}

#[tokio::test]
async fn servers_of_different_clusters_stay_separate() {
    let one = start("one", |config| config.tags = cluster_tag("aa")).await;
    let two = start("two", |config| config.tags = cluster_tag("bb")).await;
    for (from, to) in [(&one, &two), (&two, &one)] {
        let outcome = from.pool.join(&[to.address()]).await;
        let reason = &outcome.failures[0].1;
        assert!(reason.contains("cluster aa") && reason.contains("cluster bb"), "{reason}");
        assert_eq!((one.pool.members().len(), two.pool.members().len()), (1, 1));
    }

    // A server without a cluster ID is admitted, and stays when it announces this cluster's ID.
    let new = start("new", |_| {}).await;
    new.join(&one).await;
    new.pool.set_tag(CLUSTER_TAG, Some("aa".into())).await.unwrap();

    let knows_tag = |node: &Node| node.pool.members().iter().any(|it| *it.tags == cluster_tag("aa"));
    eventually("both are there", || one.alive() == 2 && new.alive() == 2 && knows_tag(&one)).await;
    // An agent that joins both brings them together in gossip, and still neither sees the other.
    let agent = start("agent", |_| {}).await;
    agent.join(&one).await;
    agent.join(&two).await;
    eventually("the agent sees all", || agent.alive() == 4).await;
    eventually("each sees its own and the agent", || {
        one.alive() == 3 && new.alive() == 3 && two.alive() == 2 && two.status("agent").is_some()
    })
    .await;
    assert_eq!((one.status("two"), two.status("one")), (None, None));
    stop([one, two, new, agent]).await;
}

#[tokio::test]
async fn join_requires_matching_keys() {
    let encrypted = start_with_key("a", &[KEY_32]).await;
    let others = [
        (start_with_key("b", &[KEY_16]).await, "the gossip keys of the two agents differ"),
        (start("c", |_| {}).await, "this pool is encrypted and the message is not"),
    ];
    for (other, expected) in others {
        let outcome = other.pool.join(&[encrypted.address()]).await;
        assert!(outcome.failures[0].1.contains(expected), "{outcome:?}");
        assert_eq!(encrypted.pool.members().len(), 1);
        stop([other]).await;
    }

    let plain = start("d", |_| {}).await;
    let outcome = encrypted.pool.join(&[plain.address()]).await;
    assert!(outcome.failures[0].1.contains("this pool is not encrypted"), "{outcome:?}");
    stop([encrypted, plain]).await;
}

#[tokio::test]
async fn join_reports_own_and_unreachable_addresses() {
    let node = start("a", |_| {}).await;
    let closed: SocketAddr = "127.0.0.1:1".parse().unwrap();
    let outcome = node.pool.join(&[node.address(), closed]).await;
    assert_eq!((outcome.joined, outcome.own, outcome.failures.len()), (0, 1, 1));
    assert_eq!(outcome.failures[0].0, closed);
    assert!(outcome.failures[0].1.contains("refused"), "{outcome:?}");
    stop([node]).await;
}

#[tokio::test]
async fn small_and_large_tags_propagate() {
    let nodes = cluster(&["a", "b", "c"]).await;
    let large: BTreeMap<String, String> = (0..30).map(|n| (format!("tag-{n}"), "v".repeat(60))).collect();
    let mut tags = BTreeMap::new();
    for added in [BTreeMap::from([("role".into(), "consul".into())]), large] {
        // No change is lost, although none waits until the one before is published.
        for (name, value) in &added {
            nodes[2].pool.set_tag(name, Some(value.clone())).await.unwrap();
        }
        tags.extend(added);
        eventually("the tags are known", || {
            nodes.iter().all(|node| node.pool.members().iter().any(|member| member.name == "c" && *member.tags == tags))
        })
        .await;
    }
    assert!(nodes[2].pool.set_tag("too-long", Some("v".repeat(1 << 16))).await.is_err());
    stop(nodes).await;
}

#[tokio::test]
async fn events_reach_members_present_when_fired() {
    let mut nodes = cluster(&["a", "b", "c"]).await;
    let mut event = UserEvent::new("id-1", "deploy", b"v2".to_vec());
    event.service_filter = "web".into();
    let fired = nodes[0].pool.fire_event(event).await.unwrap();
    assert_eq!(fired.lamport_time, 1);

    nodes[1].pool.fire_event(UserEvent::new("id-2", "deploy", b"v3".to_vec())).await.unwrap();
    eventually("each has both", || nodes.iter().all(|node| node.pool.events().len() == 2)).await;
    assert_eq!(*nodes[2].pool.events()[0], fired);
    // A new or restarted member receives only events that are fired after it joins.
    drop(nodes.remove(1).running);
    for name in ["d", "b"] {
        let late = start(name, |_| {}).await;
        late.join(&nodes[1]).await;
        nodes.push(late);
    }

    nodes[2].pool.fire_event(UserEvent::new("id-late", "deploy", b"v4".to_vec())).await.unwrap();
    let ids = |node: &Node| node.pool.events().iter().map(|event| event.id.clone()).collect::<Vec<_>>();
    let has_last = |node: &Node| ids(node).last().is_some_and(|id| id == "id-late");
    eventually("each has the last", || nodes.iter().all(has_last)).await;

    let all = ["id-1", "id-2", "id-late"];
    assert_eq!(nodes.iter().map(ids).collect::<Vec<_>>(), [&all[..], &all, &all[2..], &all[2..]]);
    let error = nodes[0].pool.fire_event(UserEvent::new("id-3", "deploy", vec![0; 600])).await.unwrap_err();
    assert!(error.to_string().contains("512"), "{error}");
    stop(nodes).await;
}

#[tokio::test]
async fn restart_rejoins_saved_members() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("serf/local.snapshot");
    let keep = |config: &mut Config| config.state_file = Some(path.clone());
    let first = start("a", |_| {}).await;
    let second = start("b", keep).await;
    second.join(&first).await;
    second.pool.fire_event(UserEvent::new("id", "deploy", Vec::new())).await.unwrap();
    second.running.stop().await;

    let again = start("b", keep).await;
    eventually("it joined by itself", || again.alive() == 2 && first.alive() == 2).await;
    let fired = again.pool.fire_event(UserEvent::new("id-2", "deploy", Vec::new())).await.unwrap();
    assert!(fired.lamport_time > 1);

    again.pool.leave().await;
    again.running.stop().await;
    let after_leaving = start("b", keep).await;
    assert_eq!(after_leaving.pool.members().len(), 1, "a member that left does not rejoin");

    after_leaving.running.stop().await;
    fs::write(&path, "{damage").unwrap();
    let damaged = start("b", keep).await;
    assert!(directory.path().join("serf/local.snapshot.damaged").exists());
    stop([damaged, first]).await;
}

#[tokio::test]
async fn keys_rotate_while_a_member_is_down() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("local.keyring");
    let a = start_with_key("a", &[KEY_16]).await;
    let b = start_with_key("b", &[KEY_16]).await;
    let with_file = |config: &mut Config| {
        config.keyring = Some(Keyring::new(KEY_16).unwrap());
        config.keyring_file = Some(path.clone());
    };

    let c = start("c", with_file).await;
    b.join(&a).await;
    c.join(&a).await;
    eventually("three", || [&a, &b, &c].iter().all(|node| node.alive() == 3)).await;

    let listed = a.pool.keyring_list().await.unwrap();
    assert_eq!((listed.nodes, listed.keys.get(KEY_16).copied()), (3, Some(3)));
    drop(c.running);
    eventually("c failed", || a.alive() == 2 && b.alive() == 2).await;

    let refused = a.pool.keyring_use(KEY_24).await.unwrap_err();
    assert!(matches!(&refused, KeyringError::Refused { reason, .. } if reason.contains("0/2")), "{refused}");
    a.pool.keyring_install(KEY_24).await.unwrap();
    let refused = b.pool.keyring_remove(KEY_16).await.unwrap_err();
    assert!(refused.to_string().contains("Removing the primary key is not allowed"), "{refused}");
    let used = b.pool.keyring_use(KEY_24).await.unwrap();
    assert_eq!(used.primary_keys.get(KEY_24), Some(&2));

    let c = start("c", with_file).await;
    c.join(&a).await;
    eventually("c is back", || [&a, &b, &c].iter().all(|node| node.alive() == 3)).await;
    eventually_async("c has the new key", || async {
        let listed = b.pool.keyring_list().await;
        listed.is_ok_and(|report| report.primary_keys.get(KEY_24) == Some(&3))
    })
    .await;
    let removed = c.pool.keyring_remove(KEY_16).await.unwrap();
    assert_eq!(removed.keys.keys().collect::<Vec<_>>(), [KEY_24]);
    assert_eq!(Keyring::load(&path).unwrap().unwrap().primary(), KEY_24);
    assert!(a.pool.keyring_install("no key").await.unwrap_err().to_string().contains("base64"));
    stop([a, b, c]).await;
}

#[tokio::test]
async fn an_announcement_carries_no_key_and_waits_until_the_member_has_fetched_it() {
    let leader = start_with_key("leader", &[KEY_16, KEY_32]).await;
    let host = start_with_key("host", &[KEY_16]).await;
    host.pool.manage_keyring();
    let member = host.pool.members().get("host").unwrap().clone();

    let announcing = async {
        leader.pool.announce_keyring(&member).await.unwrap();
        assert_eq!(host.pool.keyring(), leader.pool.keyring());
    };
    let fetching = async {
        host.pool.keyring_announced().await;
        assert!(!host.pool.keyring().unwrap().contains(KEY_32));
        assert!(host.pool.lock_keyring().await.replace(Keyring::from_keys([KEY_16, KEY_32]).unwrap()).await);
    };
    tokio::join!(announcing, fetching);
    stop([leader, host]).await;
}

#[tokio::test]
async fn key_removal_requires_report_from_every_member() {
    let ring = |keys: &[&str]| Some(Keyring::from_keys(keys.iter().copied()).unwrap());
    // A death is not noticed for a while.
    let a = start("a", |config| {
        config.timing = slow_timing();
        config.keyring = ring(&[KEY_24, KEY_16]);
    })
    .await;

    let b = start_with_key("b", &[KEY_24, KEY_16]).await;
    b.join(&a).await;
    eventually("two", || a.alive() == 2).await;
    drop(b.running);

    let refused = a.pool.keyring_remove(KEY_16).await.unwrap_err();
    assert!(refused.to_string().contains("1/2 members did not report their keys"), "{refused}");
    assert_eq!(refused.messages().keys().collect::<Vec<_>>(), ["b"]);
    let listed = a.pool.keyring_list().await.unwrap_err();
    assert!(matches!(&listed, KeyringError::Partial { report, .. } if report.keys.len() == 2), "{listed}");
    stop([a]).await;
}

#[tokio::test]
async fn forged_packets_are_ignored() {
    let a = start_with_key("a", &[KEY_32]).await;
    let b = start_with_key("b", &[KEY_32]).await;
    b.join(&a).await;
    eventually("two", || a.alive() == 2 && b.alive() == 2).await;

    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut forged = vec![vec![], vec![1], vec![1, 0], b"plain text".to_vec(), vec![0xff; 1400]];
    forged.extend((0..100u8).map(|n| [&[1, 1][..], &vec![n; usize::from(n)]].concat()));
    for packet in &forged {
        socket.send_to(packet, a.address()).await.unwrap();
    }

    let mut stream = tokio::net::TcpStream::connect(a.address()).await.unwrap();
    tokio::io::AsyncWriteExt::write_all(&mut stream, &[0xff; 64]).await.unwrap();
    eventually("they still probe each other", || is_measured(&a.pool, "b") && is_measured(&b.pool, "a")).await;
    assert_eq!((a.alive(), b.alive(), a.pool.members().len()), (2, 2, 2));
    stop([a, b]).await;
}

/// Several clients open more silent connections than can be served concurrently.
async fn silent_connections(to: SocketAddr) -> Vec<TcpStream> {
    let mut silent = Vec::new();
    for host in (2..12).flat_map(|host| [host; 32]) {
        let socket = TcpSocket::new_v4().expect("loopback has many addresses");
        socket.bind(SocketAddr::from(([127, 0, 0, host], 0))).expect("loopback has many addresses");
        silent.push(socket.connect(to).await.expect("loopback has many addresses"));
    }
    silent
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn silent_connections_do_not_block_joins() {
    for keys in [&[][..], &[KEY_32]] {
        let keyring = || Keyring::from_keys(keys.iter().copied()).ok();
        let a = start("a", |config| config.keyring = keyring()).await;
        let silent = silent_connections(a.address()).await;
        let b = start("b", |config| config.keyring = keyring()).await;
        b.join(&a).await;
        drop(silent);
        stop([a, b]).await;
    }
}

#[tokio::test]
async fn chained_joins_converge() {
    let mut nodes: Vec<Node> = Vec::new();
    for number in 0..10 {
        let node = start(&format!("n{number}"), |_| {}).await;
        if let Some(last) = nodes.last() {
            node.join(last).await;
        }
        nodes.push(node);
    }
    eventually("membership converges", || nodes.iter().all(|node| node.alive() == 10)).await;
    stop(nodes).await;
}

#[tokio::test]
async fn invalid_config_fails_startup() {
    let (udp, tcp, address) = sockets();
    let mut config = Config::new("a", "id", dc("dc1"), SocketAddr::from(([0, 0, 0, 0], address.port())));
    let error = start_lan_pool(config.clone(), udp, tcp).await.err().unwrap();
    assert!(error.to_string().contains("advertise"), "{error}");
    config.address = address;
    config.tags = (0..65).map(|n| (format!("tag-{n}"), String::new())).collect();
    let (udp, tcp, _) = sockets();
    assert!(start_lan_pool(config, udp, tcp).await.is_err());
}
