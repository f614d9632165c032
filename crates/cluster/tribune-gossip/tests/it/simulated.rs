//! Tests of large pools under loss, delay and partitions. Paused time simulates hours in seconds.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tribune_gossip::{GossipTiming, Keyring, MemberStatus, UserEvent};

use crate::network::{Host, SimulatedNetwork};
use crate::support::{KEY_16, KEY_32, alive, eventually_within, slow_timing, status};

fn has_converged(hosts: &[Host], count: usize) -> bool {
    hosts.iter().filter(|host| host.running.is_some()).all(|host| alive(&host.pool) == count)
}

async fn settled(hosts: &[Host], seconds: u64) {
    let count = hosts.iter().filter(|host| host.running.is_some()).count();
    eventually_within(Duration::from_secs(seconds), "membership converges", || has_converged(hosts, count)).await;
}

async fn stop(hosts: Vec<Host>) {
    for mut host in hosts {
        if let Some(running) = host.running.take() {
            running.stop().await;
        }
    }
}

/// Returns the pairs in which one host declared another failed, sampled ten times per second.
async fn false_failures(hosts: &[Host], time: Duration) -> BTreeSet<(String, String)> {
    let mut seen = BTreeSet::new();
    let end = Instant::now() + time;
    while Instant::now() < end {
        sleep(Duration::from_millis(100)).await;
        for host in hosts.iter().filter(|host| host.running.is_some()) {
            for member in host.pool.members().iter().filter(|member| member.status == MemberStatus::Failed) {
                seen.insert((host.name.clone(), member.name.clone()));
            }
        }
    }
    seen
}

#[tokio::test(start_paused = true)]
async fn fifty_members_converge_and_detect_failure_in_time() {
    let network = SimulatedNetwork::new(1);
    let mut hosts = network.hosts(50, &GossipTiming::lan()).await;
    settled(&hosts, 10).await;
    let mut times = Vec::new();
    for victim in [7, 23, 41] {
        sleep(Duration::from_secs(20)).await;
        let name = hosts[victim].name.clone();
        network.kill(&mut hosts[victim]);
        let died = Instant::now();
        eventually_within(Duration::from_secs(15), "its death is known", || {
            let live = hosts.iter().filter(|host| host.running.is_some());
            live.into_iter().all(|host| status(&host.pool, &name) == Some(MemberStatus::Failed))
        })
        .await;
        times.push(died.elapsed().as_secs_f64());
    }

    println!("deaths of 50 known everywhere after {times:.1?} s");
    assert!(times.iter().all(|time| (3.0..=9.5).contains(time)), "{times:?}");
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
async fn a_newcomer_does_not_rebroadcast_the_pool_if_a_packet_overtakes_its_join() {
    let network = SimulatedNetwork::new(1);
    let mut hosts = network.hosts(20, &GossipTiming::lan()).await;
    settled(&hosts, 60).await;
    // Lets the broadcasts about these members run out.
    sleep(Duration::from_secs(20)).await;

    let newcomer = network.host(20, GossipTiming::lan()).await;
    network.delay_responses(Duration::from_secs(3));
    network.record();
    assert_eq!(newcomer.pool.join(&[hosts[0].address]).await.joined, 1);
    hosts.push(newcomer);
    settled(&hosts, 60).await;
    sleep(Duration::from_secs(5)).await;

    // The news of one member needs a small part of a packet.
    let largest = network.recorded().iter().map(|packet| packet.len()).max().unwrap();
    assert!(largest < tribune_gossip::PACKET_BYTES_MAX / 5, "{largest} bytes");
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
async fn join_burst_batches_member_list_updates() {
    let network = SimulatedNetwork::new(13);
    let mut hosts = Vec::new();
    for number in 0..50 {
        hosts.push(network.host(number, GossipTiming::lan()).await);
    }

    let first = hosts[0].pool.clone();
    let start = Instant::now();
    let before = *first.changes().borrow();
    let mut joins = tokio::task::JoinSet::new();
    for host in &hosts[1..] {
        let pool = host.pool.clone();
        let to = hosts[0].address;
        joins.spawn(async move { pool.join(&[to]).await.joined });
    }

    eventually_within(Duration::from_secs(1), "the first member sees all others", || alive(&first) == 50).await;
    let lists = u128::from(*first.changes().borrow() - before);
    let pauses = start.elapsed().as_millis() / 10;
    assert!(lists <= pauses + 1, "{lists} lists in {pauses} pauses");
    assert!(joins.join_all().await.into_iter().all(|joined| joined == 1));
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/suite simulations"]
async fn two_hundred_members_converge_and_detect_failure() {
    let network = SimulatedNetwork::new(2);
    let mut hosts = network.hosts(200, &GossipTiming::lan()).await;
    settled(&hosts, 20).await;
    sleep(Duration::from_secs(10)).await;
    let name = hosts[100].name.clone();
    network.kill(&mut hosts[100]);
    let died = Instant::now();
    eventually_within(Duration::from_secs(20), "its death is known", || {
        let live = hosts.iter().filter(|host| host.running.is_some());
        live.into_iter().all(|host| status(&host.pool, &name) == Some(MemberStatus::Failed))
    })
    .await;
    println!("death of one of 200 known everywhere after {:.1} s", died.elapsed().as_secs_f64());
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn packet_loss_causes_no_false_failures() {
    let network = SimulatedNetwork::new(3);
    let hosts = network.hosts(50, &GossipTiming::lan()).await;
    settled(&hosts, 10).await;
    network.set_loss(0.1);
    let seen = false_failures(&hosts, Duration::from_secs(240)).await;
    assert_eq!(seen, BTreeSet::new());
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
async fn partitioned_member_receives_missed_events() {
    let network = SimulatedNetwork::new(3);
    let hosts = network.hosts(3, &GossipTiming::lan()).await;
    settled(&hosts, 10).await;
    let isolated = &hosts[2];
    for other in &hosts[..2] {
        network.cut(isolated.address, other.address);
        network.cut(other.address, isolated.address);
    }
    eventually_within(Duration::from_secs(60), "it is alone", || alive(&isolated.pool) == 1).await;
    hosts[0].pool.fire_event(UserEvent::new("id", "deploy", Vec::new())).await.unwrap();
    network.heal();
    assert_eq!(isolated.pool.join(&[hosts[0].address]).await.joined, 1);
    eventually_within(Duration::from_secs(60), "it has the event", || isolated.pool.events().len() == 1).await;
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
async fn failures_and_events_propagate_despite_packet_loss() {
    let network = SimulatedNetwork::new(4);
    let mut hosts = network.hosts(20, &GossipTiming::lan()).await;
    network.set_loss(0.2);
    settled(&hosts, 60).await;
    for (number, host) in hosts.iter().take(5).enumerate() {
        let event = UserEvent::new(format!("id-{number}"), "deploy", b"x".to_vec());
        host.pool.fire_event(event).await.unwrap();
    }

    let name = hosts[3].name.clone();
    sleep(Duration::from_secs(5)).await;
    network.kill(&mut hosts[3]);
    eventually_within(Duration::from_secs(60), "death and events are known", || {
        let mut live = hosts.iter().filter(|host| host.running.is_some());
        live.all(|host| status(&host.pool, &name) == Some(MemberStatus::Failed) && host.pool.events().len() == 5)
    })
    .await;
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
async fn member_without_inbound_traffic_causes_no_false_failures() {
    let network = SimulatedNetwork::new(5);
    let hosts = network.hosts(20, &GossipTiming::lan()).await;
    settled(&hosts, 10).await;
    let isolated = hosts[0].address;
    for host in &hosts[1..] {
        network.cut(host.address, isolated);
    }
    let seen = false_failures(&hosts[1..], Duration::from_secs(60)).await;
    let victims: BTreeSet<&str> = seen.iter().map(|(_, victim)| victim.as_str()).collect();
    assert_eq!(victims, BTreeSet::from([hosts[0].name.as_str()]), "only the isolated one is declared failed");
    network.heal();
    settled(&hosts, 60).await;
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
async fn briefly_unreachable_member_keeps_name() {
    let network = SimulatedNetwork::new(14);
    let hosts = network.hosts(3, &GossipTiming::lan()).await;
    settled(&hosts, 10).await;
    let seed = &hosts[0];
    let holder = &hosts[1];
    let newcomer = network.host_with(9, GossipTiming::lan(), |config| config.name = holder.name.clone()).await;
    network.cut(seed.address, holder.address);

    let moment = async {
        sleep(Duration::from_millis(900)).await;
        network.heal();
    };
    let seeds = [seed.address];
    let (outcome, ()) = tokio::join!(newcomer.pool.join(&seeds), moment);
    assert!(outcome.failures[0].1.starts_with("Node name conflicts"), "{outcome:?}");
    assert_eq!(false_failures(&hosts, Duration::from_secs(20)).await, BTreeSet::new());
    stop(hosts.into_iter().chain([newcomer]).collect()).await;
}

#[tokio::test(start_paused = true)]
async fn single_cut_link_causes_no_false_failures() {
    let network = SimulatedNetwork::new(6);
    let hosts = network.hosts(10, &GossipTiming::lan()).await;
    settled(&hosts, 10).await;
    network.cut(hosts[1].address, hosts[2].address);
    let seen = false_failures(&hosts, Duration::from_secs(120)).await;
    assert_eq!(seen, BTreeSet::new(), "others can reach both");
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
async fn a_split_is_detected_and_heals() {
    let network = SimulatedNetwork::new(7);
    let hosts = network.hosts(20, &GossipTiming::lan()).await;
    settled(&hosts, 10).await;
    for one in &hosts[..8] {
        for two in &hosts[8..] {
            network.cut(one.address, two.address);
            network.cut(two.address, one.address);
        }
    }

    let is_split = || has_converged(&hosts[..8], 8) && has_converged(&hosts[8..], 12);
    eventually_within(Duration::from_secs(60), "each side has lost the other", is_split).await;
    sleep(Duration::from_secs(30)).await;
    network.heal();
    settled(&hosts, 60).await;
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
async fn a_link_that_heals_is_back_within_five_seconds() {
    let network = SimulatedNetwork::new(8);
    let hosts = network.hosts(6, &slow_timing()).await;
    settled(&hosts, 20).await;
    for host in &hosts[1..] {
        network.cut(host.address, hosts[0].address);
        network.cut(hosts[0].address, host.address);
    }

    eventually_within(Duration::from_secs(60), "it is declared failed", || {
        hosts[1..].iter().all(|host| status(&host.pool, &hosts[0].name) == Some(MemberStatus::Failed))
    })
    .await;

    eventually_within(Duration::from_secs(240), "it declares the others failed, later", || alive(&hosts[0].pool) == 1)
        .await;
    network.heal();
    settled(&hosts, 5).await;
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
async fn left_members_are_reaped_before_failed_ones() {
    let network = SimulatedNetwork::new(9);
    let mut hosts = Vec::new();
    for number in 0..5 {
        let minutes = |count: u64| Duration::from_secs(count * 60);
        let change = |config: &mut tribune_gossip::Config| {
            config.reconnect_timeout = minutes(72);
            config.left_timeout = minutes(24);
        };
        hosts.push(network.host_with(number, slow_timing(), change).await);
        hosts[usize::from(number)].pool.join(&[hosts[0].address]).await;
    }

    settled(&hosts, 20).await;
    let failed = hosts[3].name.clone();
    let left = hosts[4].name.clone();
    hosts[4].pool.leave().await;
    network.kill(&mut hosts[4]);
    network.kill(&mut hosts[3]);

    let seen = |name: &str| hosts[..3].iter().map(|host| status(&host.pool, name)).collect::<BTreeSet<_>>();
    let minutes = |count: u64| sleep(Duration::from_secs(count * 60));
    minutes(4).await;
    assert_eq!(seen(&failed), BTreeSet::from([Some(MemberStatus::Failed)]));
    assert_eq!(seen(&left), BTreeSet::from([Some(MemberStatus::Left)]));

    minutes(22).await;
    assert_eq!(seen(&failed), BTreeSet::from([Some(MemberStatus::Failed)]));
    assert_eq!(seen(&left), BTreeSet::from([None]));
    minutes(50).await;
    assert_eq!(seen(&failed), BTreeSet::from([None]));
    assert!(has_converged(&hosts, 3));
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
async fn coordinates_converge_to_the_round_trip_time() {
    let network = SimulatedNetwork::new(15);
    network.set_delay(Duration::from_millis(20));
    network.encrypt(Keyring::new(KEY_32).unwrap());
    let hosts = network.hosts(4, &GossipTiming::lan()).await;
    assert_eq!(hosts[3].pool.coordinate(), None);

    sleep(Duration::from_secs(60)).await;
    let own = hosts[0].pool.coordinate().unwrap();
    let distance = |other: &Host| own.distance_to(&other.pool.coordinate().unwrap()).as_millis();
    let distances: Vec<u128> = hosts[1..].iter().map(distance).collect();
    // Single round trips take 20 to 60 ms.
    assert!(distances.iter().all(|millis| (20..60).contains(millis)), "{distances:?}");
    assert!((30..50).contains(&(distances.iter().sum::<u128>() / 3)), "{distances:?}");
    stop(hosts).await;
}

/// Returns one host's member list.
fn view(host: &Host) -> Vec<(String, MemberStatus)> {
    host.pool.members().iter().map(|member| (member.name.clone(), member.status)).collect()
}

#[tokio::test(start_paused = true)]
async fn replayed_packets_are_ignored() {
    let network = SimulatedNetwork::new(11);
    network.encrypt(Keyring::new(KEY_32).unwrap());
    network.record();
    let mut hosts = network.hosts(6, &GossipTiming::lan()).await;
    settled(&hosts, 10).await;
    hosts[0].pool.fire_event(UserEvent::new("id", "deploy", b"x".to_vec())).await.unwrap();
    hosts[5].pool.leave().await;
    network.kill(&mut hosts[5]);
    network.kill(&mut hosts[4]);
    sleep(Duration::from_secs(20)).await;

    let before: Vec<_> = hosts[..4].iter().map(view).collect();
    let recorded = network.recorded();
    assert!(recorded.len() > 200, "{}", recorded.len());
    for (number, packet) in recorded.iter().enumerate() {
        for host in &hosts[..4] {
            host.pool.receive_packet(packet);
        }
        if number % 20 == 0 {
            sleep(Duration::from_millis(10)).await;
            let now: Vec<_> = hosts[..4].iter().map(view).collect();
            assert_eq!(now, before, "after packet {number}");
        }
    }
    assert!(hosts[..4].iter().all(|host| host.pool.events().len() == 1));
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
async fn pool_survives_corrupt_packets_and_requests() {
    let network = SimulatedNetwork::new(12);
    network.record();
    let hosts = network.hosts(4, &GossipTiming::lan()).await;
    settled(&hosts, 10).await;
    sleep(Duration::from_secs(10)).await;

    let mut chance = 1_u64;
    for packet in network.recorded() {
        let mut damaged = packet.to_vec();
        for _ in 0..3 {
            chance = chance.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let at = (chance >> 33) as usize % damaged.len();
            damaged[at] = (chance >> 20) as u8;
        }
        hosts[0].pool.receive_packet(&damaged);
        let request = [&[1, 0, 0, 7][..], b"lan dc1", &damaged].concat();
        assert!(!hosts[0].pool.receive_request(request.into()).await.is_empty());
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(hosts[0].pool.join(&[hosts[1].address]).await.joined, 1, "it still runs");
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
async fn rolling_restart_tolerates_clock_regression() {
    let network = SimulatedNetwork::new(10);
    let mut hosts = network.hosts(8, &GossipTiming::lan()).await;
    settled(&hosts, 10).await;
    for number in 1..8 {
        network.kill(&mut hosts[usize::from(number)]);
        // The clock was set back, so the member must rejoin without a later generation.
        let again = network.host(number, GossipTiming::lan()).await;
        assert_eq!(again.pool.join(&[hosts[0].address]).await.joined, 1);
        hosts[usize::from(number)] = again;
    }
    settled(&hosts, 30).await;
    stop(hosts).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn a_server_detects_a_lost_zone_within_ten_seconds() {
    for (count, survivors, seeds) in [(6, 3, 20), (9, 6, 20), (8, 3, 20), (30, 20, 3), (90, 60, 1)] {
        for seed in 0..seeds {
            let network = SimulatedNetwork::new(seed);
            let mut hosts = network.hosts(count, &GossipTiming::lan()).await;
            settled(&hosts, 20).await;
            sleep(Duration::from_millis(5000 + 370 * seed)).await;
            hosts[survivors..].iter_mut().for_each(|host| network.kill(host));
            let server = &hosts[0].pool;
            let deadline = Instant::now() + Duration::from_secs(10);
            eventually_within(deadline - Instant::now(), "one has failed", || alive(server) < hosts.len()).await;
            // The mass-failure guard must know the extent of a failure before the first member is marked as failed.
            let suspicions = server.suspicions();
            assert!(suspicions.is_incomplete || alive(server) - suspicions.names.len() == survivors, "{count} {seed}");
            eventually_within(deadline - Instant::now(), "all have failed", || alive(server) == survivors).await;
            stop(hosts).await;
        }
    }
}

/// Returns the members that a host lists as failed at any point within this time.
async fn failed_at(host: &Host, seconds: u64) -> BTreeSet<String> {
    let pairs = false_failures(std::slice::from_ref(host), Duration::from_secs(seconds)).await;
    pairs.into_iter().map(|(_, member)| member).collect()
}

#[tokio::test(start_paused = true)]
async fn a_restored_server_gives_members_time_to_fetch_its_key() {
    let network = SimulatedNetwork::new(16);
    network.encrypt(Keyring::new(KEY_16).unwrap());
    let mut hosts = network.hosts(10, &GossipTiming::lan()).await;
    settled(&hosts, 10).await;
    hosts[..3].iter_mut().for_each(|host| network.kill(host));
    settled(&hosts, 20).await;

    network.encrypt(Keyring::new(KEY_32).unwrap());
    let restored = |config: &mut tribune_gossip::Config| {
        config.id = "restored".into();
        config.confirms_departures = true;
    };
    let server = network.host_with(0, GossipTiming::lan(), restored).await;
    let fetch_key = async |hosts: &[Host]| {
        for host in hosts {
            host.pool.lock_keyring().await.replace(Keyring::new(KEY_32).unwrap()).await;
            assert_eq!(host.pool.join(&[server.address]).await.joined, 1);
        }
    };

    // The first two tell the server of the others, and soon report them as failed. Only one of those has died.
    network.kill(&mut hosts[9]);
    fetch_key(&hosts[3..5]).await;
    let dead = BTreeSet::from([1, 2, 9].map(|number| hosts[number].name.clone()));
    assert_eq!(failed_at(&server, 15).await, dead);
    fetch_key(&hosts[5..8]).await;
    assert_eq!(failed_at(&server, 10).await, dead);

    let mut excluded = dead;
    excluded.insert(hosts[8].name.clone());
    assert_eq!(failed_at(&server, 10).await, excluded, "a member that never gets the key fails");
    stop(hosts.into_iter().chain([server]).collect()).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_a_rotation_excludes_fails_without_delay() {
    let network = SimulatedNetwork::new(17);
    network.encrypt(Keyring::new(KEY_16).unwrap());
    let hosts = network.hosts(3, &GossipTiming::lan()).await;
    let server = network.host_with(3, GossipTiming::lan(), |config| config.confirms_departures = true).await;
    server.pool.join(&[hosts[0].address]).await;
    assert_eq!(failed_at(&server, 30).await, BTreeSet::new());
    for host in [&server, &hosts[0], &hosts[1]] {
        host.pool.lock_keyring().await.replace(Keyring::new(KEY_32).unwrap()).await;
    }
    assert_eq!(failed_at(&server, 10).await, BTreeSet::from([hosts[2].name.clone()]));
    stop(hosts.into_iter().chain([server]).collect()).await;
}

#[tokio::test(start_paused = true)]
async fn a_server_that_hears_others_but_gets_no_response_doubts_itself() {
    for seed in 0..3 {
        let network = SimulatedNetwork::new(seed);
        let hosts = network.hosts(10, &GossipTiming::lan()).await;
        settled(&hosts, 10).await;
        sleep(Duration::from_millis(5000 + 370 * seed)).await;
        for host in &hosts[1..] {
            network.cut(hosts[0].address, host.address);
        }
        assert_eq!(failed_at(&hosts[0], 10).await, BTreeSet::new(), "seed {seed}");
        network.heal();
        assert_eq!(failed_at(&hosts[0], 15).await, BTreeSet::new(), "seed {seed}");
        settled(&hosts, 30).await;
        stop(hosts).await;
    }
}

/// Failover to another datacenter waits for this.
#[tokio::test(start_paused = true)]
async fn a_surviving_server_detects_a_power_loss_within_twenty_seconds() {
    for (count, surviving_clients) in [(5, 0), (5, 1), (20, 0), (20, 1), (20, 3)] {
        let network = SimulatedNetwork::new(18);
        let mut hosts = network.hosts(count, &GossipTiming::lan()).await;
        settled(&hosts, 10).await;
        hosts[1..usize::from(count) - surviving_clients].iter_mut().for_each(|host| network.kill(host));
        let lost = Instant::now();
        let have_failed = || alive(&hosts[0].pool) == 1 + surviving_clients;
        eventually_within(Duration::from_secs(20), "all have failed", have_failed).await;
        println!("{count} members, {surviving_clients} surviving clients: detected after {:.1?}", lost.elapsed());
        stop(hosts).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_outranked_copy_rejoins_once_per_probe_interval_and_returns_when_it_is_alone() {
    const WATCHED_INTERVALS: u32 = 10;
    let timing = GossipTiming::lan();
    let network = SimulatedNetwork::new(31);
    let hosts = network.hosts(3, &timing).await;
    settled(&hosts, 10).await;
    let others = &hosts[..2];
    let copy = &hosts[2];
    let is_listed = |host: &Host| {
        others.iter().all(|other| {
            let members = other.pool.members();
            members.iter().any(|it| it.address == host.address && it.status == MemberStatus::Alive)
        })
    };

    // The original starts an hour later, and takes the name because it has the registered address.
    let as_original = |config: &mut tribune_gossip::Config| {
        (config.name, config.id) = (copy.name.clone(), "id-2".to_owned());
        config.generation += 3_600_000;
    };
    let mut original = network.host_with(3, timing.clone(), as_original).await;
    for other in others {
        let registered = (tribune_core::FoldedName::new(&copy.name), original.address.ip());
        other.pool.set_registered_addresses([registered].into()).await;
    }
    assert_eq!(original.pool.join(&[others[0].address, others[1].address]).await.joined, 2);
    eventually_within(Duration::from_secs(5), "the original has the name", || is_listed(&original)).await;

    let start = Instant::now();
    let mut rejoins = BTreeSet::new();
    while start.elapsed() < timing.probe_interval * WATCHED_INTERVALS {
        sleep(Duration::from_millis(10)).await;
        let since = copy.pool.members().get(&copy.name).expect("it lists itself").since;
        rejoins.extend((since > start).then_some(since));
    }
    assert!((2..=WATCHED_INTERVALS as usize + 1).contains(&rejoins.len()), "{} rejoins", rejoins.len());
    assert!(is_listed(&original));
    assert!(others.iter().any(|other| !other.pool.duplicates().is_empty()));

    network.kill(&mut original);
    eventually_within(Duration::from_secs(15), "the copy has the name", || is_listed(copy)).await;
    stop(hosts).await;
}
