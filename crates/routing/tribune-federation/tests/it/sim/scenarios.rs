//! Scripted runs: long partitions, rebuilt and duplicate datacenters, removal, slow links, and hub-and-spoke.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tribune_core::federation::{FederationChange, LinkState, RemoteCatalogs as _, WanServer, WanServerStatus};
use tribune_core::{DatacenterName, Timestamp};
use tribune_rpc::ForwardError;

use crate::sim::chaos::{cut_all, isolate, repair_all};
use crate::sim::client::{NO_PATH, UNREACHABLE};
use crate::sim::gateway::Alive;
use crate::sim::mirror_reader::{MirrorRead, MirrorReader};
use crate::sim::network::Serve;
use crate::sim::world::{RECOVERY_MAX, World, simulate};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
/// The number of spokes around the hub, which is the first datacenter.
const SPOKES: usize = 30;

/// Runs a scenario. `TRIBUNE_SIM_SEED` selects another seed and prints the trace.
pub(crate) fn check(build: impl FnOnce(&mut World), script: impl AsyncFnOnce(&Arc<World>)) {
    let seed = crate::sim::number("TRIBUNE_SIM_SEED");
    let outcome = simulate(seed.unwrap_or(1), seed.is_some(), build, script);
    println!("{}", outcome.summary);
    assert_eq!(outcome.broken, None);
}

/// Adds datacenters with these numbers of gateways.
pub(crate) fn add_all(world: &mut World, gateways: &[u8]) {
    for (name, gateways) in gateways.iter().enumerate() {
        world.add(name, *gateways);
    }
}

/// Adds a hub with three gateways, and spokes with one.
pub(crate) fn add_star(world: &mut World, spokes: usize, sets_via: bool) {
    let hub = world.add(0, 3)[0].site.name.clone();
    for name in 1..=spokes {
        world.add(name, 1)[0].via.extend(sets_via.then(|| hub.clone()));
    }
}

fn admit(world: &World, at: usize, site: usize) {
    // The period of an admission is measured by the real clock, which the simulation does not advance.
    let until = Timestamp::from(std::time::SystemTime::now() + HOUR);
    world.sites[at].record(FederationChange::Admit { datacenter: world.sites[site].name.clone(), until });
}

/// Returns whether all gateways of the clusters `at` report this state for the name of `site`.
fn all_report(world: &World, at: &[usize], site: usize, state: &LinkState) -> bool {
    world.gateways(at).iter().all(|gateway| gateway.states().get(&world.sites[site].name) == Some(state))
}

/// Checks that a datacenter is known but unreachable, and how the mirror answers for it.
async fn expect_unreachable(world: &World, gateway: &Alive, target: usize, cached: MirrorRead) {
    assert_eq!(world.fetch(gateway, target).await, (500, UNREACHABLE.to_owned()));
    assert_eq!(MirrorReader { world, gateway }.read(target).await, cached);
}

#[test]
fn a_long_partition_with_restarts_forgets_no_datacenter() {
    // A week takes minutes of real time.
    let length = if crate::sim::number("TRIBUNE_SIM_SEEDS").is_some() { 7 * 24 * HOUR } else { HOUR };
    let build = |world: &mut World| {
        add_all(world, &[1, 1]);
        world.plans[0].max_stale = length / 4;
        world.plans[1].max_stale = 2 * length;
    };

    check(build, async |world| {
        world.federate(&[0, 1]).await;
        world.recover(&[0, 1]).await;
        sleep(10 * SECOND).await;
        isolate(world, 1);
        for step in 1..=14 {
            sleep(length / 14).await;
            world.sites.iter().for_each(|site| site.change());
            if let Some(site) = [(1, 0), (2, 1), (9, 1)].iter().find(|it| it.0 == step).map(|it| it.1) {
                world.kill_site(site);
                world.start_sites(&[site]);
            }
            let [hub, edge] = [0, 1].map(|site| world.gateways(&[site]).remove(0));
            expect_unreachable(world, &edge, 0, MirrorRead::Marked).await;
            expect_unreachable(world, &hub, 1, if step < 5 { MirrorRead::Marked } else { MirrorRead::Unavailable })
                .await;
        }
        repair_all(world);
        // The links recover without any request.
        world.within(RECOVERY_MAX, "links", async || world.all_reach_all(&[0, 1])).await;
        world.recover(&[0, 1]).await;
    });
}

#[test]
fn a_withdrawn_datacenter_is_not_served_from_the_mirror_until_it_returns() {
    let build = |world: &mut World| add_all(world, &[1, 2]);
    check(build, async |world| {
        world.federate(&[0, 1]).await;
        world.recover(&[0, 1]).await;
        world.kill_site(1);
        let gone = || ForwardError::refused(http::StatusCode::GONE, "Consul is in charge").to_peer_as_unreachable();
        let refuse: Serve = Arc::new(move |_| Box::pin(async move { gone() }));
        let address = world.addresses(1)[0];
        world.network.connect(address, &world.sites[1].name, refuse);
        sleep(MINUTE).await;
        expect_unreachable(world, &world.gateways(&[0])[0], 1, MirrorRead::Unavailable).await;

        // The log keeps the mark when nobody repeats it.
        world.network.disconnect(address, false);
        world.kill_site(0);
        world.start_sites(&[0]);
        sleep(MINUTE).await;
        expect_unreachable(world, &world.gateways(&[0])[0], 1, MirrorRead::Unavailable).await;

        // After its return, an outage is an ordinary one again.
        world.start_sites(&[1]);
        world.recover(&[0, 1]).await;
        sleep(MINUTE).await;
        world.kill_site(1);
        sleep(MINUTE).await;
        expect_unreachable(world, &world.gateways(&[0])[0], 1, MirrorRead::Marked).await;
    });
}

#[test]
fn datacenter_restarted_during_a_partition_catches_up() {
    let build = |world: &mut World| add_all(world, &[2, 3, 1, 1]);
    check(build, async |world| {
        world.federate(&[0, 1, 2]).await;
        isolate(world, 1);
        world.start_sites(&[3]);
        world.kill_site(1);
        sleep(MINUTE).await;
        world.sites[1].set_leaderless(true);
        world.start_sites(&[1]);
        for gateway in world.gateways(&[1]) {
            expect_unreachable(world, &gateway, 2, MirrorRead::Unavailable).await;
        }
        sleep(5 * MINUTE).await;
        repair_all(world);
        world.within(RECOVERY_MAX, "links without a quorum", async || world.all_reach_all(&[0, 1, 2, 3])).await;
        world.sites[1].set_leaderless(false);
        world.recover(&[0, 1, 2, 3]).await;
    });
}

#[test]
fn a_rebuilt_datacenter_is_rejected_until_it_is_admitted() {
    let build = |world: &mut World| {
        add_all(world, &[2, 1, 1]);
        let address = world.addresses(2)[0];
        world.add(2, 1)[0].address = address;
    };
    check(build, async |world| {
        world.federate(&[0, 1, 2]).await;
        // The new cluster's indexes are lower than the cached ones.
        (0..20).for_each(|_| world.sites[2].change());
        world.recover(&[0, 1, 2]).await;
        world.kill_site(2);
        world.start_sites(&[3]);
        for _ in 0..120 {
            for gateway in &world.gateways(&[0, 1]) {
                assert!(!world.can_read(gateway, 2).await);
                assert_ne!(MirrorReader { world, gateway }.read(2).await, MirrorRead::Unavailable);
            }
            sleep(SECOND / 2).await;
        }
        assert!(all_report(world, &[0, 1], 2, &LinkState::Rejected));
        assert!(world.gateways(&[0, 1, 3]).iter().all(|gateway| gateway.links.status().conflicts.len() == 1));
        admit(world, 1, 3);
        world.within(RECOVERY_MAX, "admission", async || world.all_reach_all(&[0, 1, 3])).await;
        sleep(2 * SECOND).await;
        world.recover(&[0, 1, 3]).await;
        assert!(world.gateways(&[0, 1, 3]).iter().all(|gateway| gateway.links.status().conflicts.is_empty()));
    });
}

#[test]
fn the_first_cluster_keeps_a_duplicate_name() {
    let build = |world: &mut World| {
        add_all(world, &[2, 1, 1]);
        world.add(2, 2);
    };
    check(build, async |world| {
        world.federate(&[0, 1, 2]).await;
        world.start_sites(&[3]);
        sleep(MINUTE).await;
        world.recover(&[0, 1, 2]).await;
        for gateway in world.gateways(&[0, 3]) {
            let conflicts = gateway.links.status().conflicts;
            let clusters: Vec<_> = conflicts.into_iter().map(|it| (it.owner, it.claimant)).collect();
            assert_eq!(clusters, [(world.sites[2].cluster(), world.sites[3].cluster())]);
        }
        // The name is not free while its owner is down, even after a restart.
        world.kill_site(2);
        world.kill_site(0);
        world.start_sites(&[0]);
        sleep(2 * MINUTE).await;
        assert!(!world.can_read(&world.gateways(&[3])[0], 0).await);
        expect_unreachable(world, &world.gateways(&[1])[0], 2, MirrorRead::Marked).await;
        world.start_sites(&[2]);
        world.recover(&[0, 1, 2]).await;
        // An admission replaces the owner although it is running, and the old owner does not get the name back.
        admit(world, 0, 3);
        sleep(RECOVERY_MAX).await;
        world.recover(&[0, 1, 3]).await;
        assert!(!world.can_read(&world.gateways(&[2])[0], 1).await);
        assert!(all_report(world, &[2], 0, &LinkState::Rejected));
    });
}

#[test]
fn a_removed_datacenter_is_banned_until_it_is_admitted() {
    let build = |world: &mut World| add_all(world, &[2, 1, 1, 1]);
    check(build, async |world| {
        world.federate(&[0, 1, 2, 3]).await;
        world.recover(&[0, 1, 2, 3]).await;
        // One datacenter misses the removal, and must not bring the removed one back.
        isolate(world, 2);
        world.sites[0].record(FederationChange::Remove(world.sites[3].name.clone()));
        world.within(2 * SECOND, "removal", async || all_report(world, &[0, 1], 3, &LinkState::Rejected)).await;
        sleep(MINUTE).await;
        repair_all(world);
        for restarted in [3, 0] {
            sleep(MINUTE).await;
            assert!(all_report(world, &[0, 1, 2], 3, &LinkState::Rejected));
            for gateway in world.gateways(&[0, 1, 2]) {
                assert!(world.fetch(&gateway, 3).await.1.contains(NO_PATH));
                assert!(!world.can_read(&world.gateways(&[3])[0], gateway.site.number).await);
            }
            world.kill_site(restarted);
            world.start_sites(&[restarted]);
        }
        admit(world, 1, 3);
        world.within(RECOVERY_MAX, "admission", async || world.all_reach_all(&[0, 1, 2, 3])).await;
        world.recover(&[0, 1, 2, 3]).await;
    });
}

#[test]
fn a_stall_or_a_longer_round_trip_fails_no_request() {
    let build = |world: &mut World| add_all(world, &[1, 1, 2]);
    check(build, async |world| {
        world.federate(&[0, 1, 2]).await;
        let request = async |gateway: &Alive, delay: u32| {
            sleep(delay * SECOND / 4).await;
            assert!(world.can_read(gateway, 0).await, "request {delay}");
            assert_ne!(MirrorReader { world, gateway }.read(0).await, MirrorRead::Unavailable, "read {delay}");
            assert_eq!(gateway.states()[&world.sites[0].name], LinkState::Direct);
        };
        let faults = async {
            for _ in 0..3 {
                isolate(world, 0);
                sleep(2 * SECOND).await;
                repair_all(world);
                sleep(4 * SECOND).await;
            }
            world.network.set_latency(Some(Duration::from_millis(300)));
        };
        let gateways = world.gateways(&[1, 2]);
        let requests = gateways.iter().flat_map(|gateway| (0..160).map(|delay| request(gateway, delay)));
        tokio::join!(faults, join_all(requests));
    });
}

#[test]
fn the_direct_link_and_the_relay_are_found_silent_together() {
    let build = |world: &mut World| add_all(world, &[1, 1, 1]);
    check(build, async |world| {
        world.federate(&[0, 1, 2]).await;
        world.recover(&[0, 1, 2]).await;
        let gateway = &world.gateways(&[1])[0];
        let name = &world.sites[0].name;
        isolate(world, 0);
        let isolated = Instant::now();
        assert_eq!(world.fetch(gateway, 0).await, (500, UNREACHABLE.to_owned()));
        assert!(isolated.elapsed() < 5 * SECOND, "{:?}", isolated.elapsed());
        sleep_until(isolated + 12 * SECOND).await;
        let lost_for = gateway.links.lost_for(name).unwrap();
        assert!((10 * SECOND..=12 * SECOND).contains(&lost_for), "{lost_for:?}");
    });
}

#[test]
fn requests_succeed_as_soon_as_the_link_is_reported_up() {
    for gateways in [1, 3] {
        let build = |world: &mut World| add_all(world, &[gateways, 1]);
        check(build, async |world| {
            world.federate(&[0, 1]).await;
            let gateway = &world.gateways(&[1])[0];
            // The link and the balancer retry on separate schedules, so end the partition at many points of both.
            for step in 0..20 {
                world.recover(&[0, 1]).await;
                isolate(world, 0);
                assert_eq!(world.fetch(gateway, 0).await, (500, UNREACHABLE.to_owned()));
                wait_for_link(gateway, &world.sites[0].name, LinkState::Unreachable).await;
                sleep(step * SECOND / 4).await;
                repair_all(world);
                gateway.links.retry_link(&world.sites[0].name);
                wait_for_link(gateway, &world.sites[0].name, LinkState::Direct).await;
                let (status, body) = world.fetch(gateway, 0).await;
                assert_eq!(status, 200, "{gateways} gateways, step {step}: {body}");
            }
        });
    }
}

/// Returns at the instant at which a gateway reports this state for a datacenter.
async fn wait_for_link(gateway: &Alive, datacenter: &DatacenterName, state: LinkState) {
    let mut changes = gateway.links.changes();
    let reached = async {
        while gateway.states().get(datacenter) != Some(&state) {
            changes.changed().await.unwrap();
        }
    };
    assert!(timeout(MINUTE, reached).await.is_ok(), "the link to {datacenter} did not become {state:?}");
}

#[test]
fn a_response_that_a_partition_delayed_does_not_confirm_the_cache() {
    let build = |world: &mut World| add_all(world, &[1, 1]);
    check(build, async |world| {
        world.federate(&[0, 1]).await;
        world.recover(&[0, 1]).await;
        let gateway = &world.gateways(&[1])[0];
        let source = &world.sites[0];
        sleep(MINUTE).await;
        let age = || gateway.mirror.cache_age(&source.name).unwrap();
        assert!(age() < 8 * SECOND, "heartbeats confirm an idle cache: {:?}", age());
        world.within(MINUTE, "a heartbeat", async || age() < 2 * SECOND).await;
        // The response with the first change arrives three seconds late, and the next call does not get through.
        let sources = world.addresses(0);
        let readers = world.addresses(1);
        cut_all(world, &sources, &readers, true);
        source.change();
        sleep(SECOND / 10).await;
        source.change();
        sleep(3 * SECOND).await;
        repair_all(world);
        cut_all(world, &readers, &sources, true);
        sleep(SECOND).await;
        assert!(age() >= 4 * SECOND, "{:?}", age());
    });
}

#[test]
fn edge_calling_during_the_first_failed_probe_gets_a_tunnel_request() {
    let build = |world: &mut World| add_all(world, &[1, 1]);
    check(build, async |world| {
        world.federate(&[0, 1]).await;
        sleep(MINUTE).await;
        world.network.close_inbound(world.addresses(1)[0]);
        world.kill_site(1);
        world.start_sites(&[1]);
        let edge = &world.gateways(&[1])[0];
        world.within(4 * SECOND, "tunnel", async || !edge.links.tunnel_targets().is_empty()).await;
    });
}

#[test]
#[ignore = "slow; run .ci/suite simulations"]
fn spokes_with_via_are_stable() {
    check_star(true);
}

#[test]
#[ignore = "slow; run .ci/suite simulations"]
fn spokes_without_via_are_stable() {
    check_star(false);
}

fn check_star(sets_via: bool) {
    let build = |world: &mut World| add_star(world, SPOKES, sets_via);
    check(build, async |world| {
        let all: Vec<usize> = (0..=SPOKES).collect();
        let spokes: Vec<_> = (1..=SPOKES).flat_map(|spoke| world.addresses(spoke)).collect();
        cut_all(world, &spokes, &spokes, false);
        world.federate(&all).await;
        let gateways = world.gateways(&all);
        let started = Instant::now();
        let stay_stable = async |gateway: &Arc<Alive>| {
            let mut changes = gateway.links.changes();
            let states = gateway.states();
            while changes.changed().await.is_ok() {
                assert_eq!(gateway.states(), states, "{} after {:?}", gateway.site.label, started.elapsed());
            }
        };
        let _ = timeout(10 * MINUTE, join_all(gateways.iter().map(&stay_stable))).await;
        assert!(all_report(world, &all[2..], 1, &LinkState::Relayed(world.sites[0].name.clone())));
        world.recover(&[0, 1, SPOKES]).await;
        // The hub's view of a spoke is authoritative.
        world.kill_site(1);
        world.within(5 * SECOND, "failure", async || all_report(world, &all[2..], 1, &LinkState::Unreachable)).await;
        world.start_sites(&[1]);
        world.within(5 * SECOND, "return", async || world.all_reach_all(&all)).await;
    });
}

#[test]
fn a_restarted_server_lists_the_datacenters_before_any_task_has_run() {
    let build = |world: &mut World| add_all(world, &[1, 1]);
    check(build, async |world| {
        world.federate(&[0, 1]).await;
        world.kill_site(1);
        world.start_sites(&[1]);
        assert_eq!(world.gateways(&[1])[0].mirror.nearest(), std::slice::from_ref(&world.sites[0].name));
    });
}

#[test]
fn a_working_link_outranks_a_report_that_its_peer_has_left() {
    let build = |world: &mut World| add_all(world, &[1, 1, 1]);
    check(build, async |world| {
        world.federate(&[0, 1, 2]).await;
        let [hub, site] = [0, 2].map(|site| world.gateways(&[site]).remove(0));
        let live = &world.sites[1].name;
        let is_listed = |gateway: &Alive| gateway.links.entry(live).unwrap().current_servers().count() == 1;
        isolate(world, 2);
        sleep(MINUTE).await;
        site.links.edit_servers(live, |entry| {
            for (name, server) in entry.servers.clone() {
                entry.update_server(&name, WanServer { status: WanServerStatus::Left, ..server });
            }
        });
        assert!(!is_listed(&site));
        assert_eq!(world.fetch(&site, 1).await, (500, UNREACHABLE.to_owned()));

        // The report and its refutation must both pass through the hub.
        repair_all(world);
        cut_all(world, &world.addresses(1), &world.addresses(2), true);
        cut_all(world, &world.addresses(2), &world.addresses(1), true);
        let deadline = Instant::now() + MINUTE;
        while !is_listed(&site) {
            assert!(is_listed(&hub) && hub.states()[live] == LinkState::Direct);
            assert!(Instant::now() < deadline, "the report was not refuted");
            sleep(SECOND / 100).await;
        }
    });
}

#[test]
fn a_drain_reaches_the_log_of_another_spoke_and_a_forged_one_is_refuted() {
    let build = |world: &mut World| add_star(world, 2, true);
    check(build, async |world| {
        world.federate(&[0, 1, 2]).await;
        let name = &world.sites[1].name;
        let drained_in = || world.sites.iter().filter(|site| site.newest().federation().is_drained(name)).count();
        for (author, is_drained, expected) in [(1, true, 3), (1, false, 0), (0, true, 0)] {
            world.sites[author].record(FederationChange::Drain { datacenter: name.clone(), is_drained });
            world.within(RECOVERY_MAX, "drain", async || drained_in() == expected).await;
        }
    });
}
