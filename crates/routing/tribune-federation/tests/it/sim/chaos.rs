//! Random fault injection.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use crate::sim::random_run::datacenters;
use crate::sim::world::World;

/// Does one bad thing after the other until `end`, or until a promise is broken.
pub(crate) async fn inject_faults(world: &Arc<World>, rng: &mut StdRng, end: Instant) {
    while Instant::now() < end && world.oracle.broken().is_none() {
        sleep(Duration::from_millis(rng.random_range(100..2_500))).await;
        match rng.random_range(0..24) {
            0..4 => cut_datacenters(world, rng),
            4..6 => cut_gateways(world, rng),
            6..9 => isolate(world, any(world, rng)),
            9..11 => repair_some(world, rng),
            11 => kill(world, rng),
            // Some runs never repair all links, so that failures last long enough to be detected.
            12 => {
                if world.seed.is_multiple_of(2) {
                    repair_all(world)
                }
            }
            13..15 => break_lines(world, rng),
            15..17 => kill(world, rng),
            17..20 => restart_some(world, rng),
            20 => degrade(world, rng),
            21..23 => be_slow(world, rng),
            _ => lose_leader(world, rng),
        }
    }
}

fn any(world: &World, rng: &mut StdRng) -> usize {
    rng.random_range(0..datacenters(world))
}

/// Cuts everything from one datacenter to another, or both ways.
fn cut_datacenters(world: &World, rng: &mut StdRng) {
    let one = any(world, rng);
    let other = any(world, rng);
    let is_one_way = rng.random();
    world.oracle.note(&format!("cut dc{one} {} dc{other}", if is_one_way { "->" } else { "-" }));
    let ones = world.addresses(one);
    let others = world.addresses(other);
    cut_all(world, &ones, &others, is_one_way);
}

pub(crate) fn cut_all(world: &World, ones: &[SocketAddr], others: &[SocketAddr], is_one_way: bool) {
    world.network.cut(|cuts| {
        for one in ones {
            for other in others.iter().filter(|other| *other != one) {
                cuts.insert((*one, *other));
                if !is_one_way {
                    cuts.insert((*other, *one));
                }
            }
        }
    });
}

fn cut_gateways(world: &World, rng: &mut StdRng) {
    let plans = &world.plans;
    let one = rng.random_range(0..plans.len());
    let other = rng.random_range(0..plans.len());
    let is_one_way = rng.random();
    world.oracle.note(&format!("cut gateway {one} from {other}, one way: {is_one_way}"));
    cut_all(world, &[plans[one].address], &[plans[other].address], is_one_way);
}

/// Cuts a datacenter off from all others.
pub(crate) fn isolate(world: &World, alone: usize) {
    world.oracle.note(&format!("dc{alone} is alone"));
    let inside = world.addresses(alone);
    let others: Vec<_> = world.plans.iter().map(|plan| plan.address).filter(|it| !inside.contains(it)).collect();
    cut_all(world, &inside, &others, false);
}

fn repair_some(world: &World, rng: &mut StdRng) {
    let healed = any(world, rng);
    world.oracle.note(&format!("the links of dc{healed} are mended"));
    let inside: BTreeSet<SocketAddr> = world.addresses(healed).into_iter().collect();
    world.network.cut(|cuts| cuts.retain(|(from, to)| !inside.contains(from) && !inside.contains(to)));
}

pub(crate) fn repair_all(world: &World) {
    world.oracle.note("all links are mended");
    world.network.cut(BTreeSet::clear);
}

fn break_lines(world: &World, rng: &mut StdRng) {
    let one = any(world, rng);
    let other = any(world, rng);
    world.oracle.note(&format!("connections between dc{one} and dc{other} break"));
    for one in world.addresses(one) {
        for other in world.addresses(other) {
            world.network.break_lines(one, other);
        }
    }
}

fn kill(world: &World, rng: &mut StdRng) {
    world.kill(rng.random_range(0..world.plans.len()), rng.random());
}

fn restart_some(world: &World, rng: &mut StdRng) {
    for number in 0..world.plans.len() {
        if !world.is_alive(number) && rng.random_range(0..4) > 0 {
            world.start(number);
        }
    }
}

fn degrade(world: &World, rng: &mut StdRng) {
    let chunked = [0, 100, 400][rng.random_range(0..3)];
    world.oracle.note(&format!("{chunked} of 1000 responses are chunked"));
    world.network.split_responses(chunked);
}

fn be_slow(world: &World, rng: &mut StdRng) {
    let number = any(world, rng);
    let is_slow = rng.random();
    world.oracle.note(&format!("dc{number} is slow: {is_slow}"));
    world.sites[number].set_slow(is_slow);
}

fn lose_leader(world: &World, rng: &mut StdRng) {
    let number = any(world, rng);
    let is_leaderless = rng.random();
    world.oracle.note(&format!("dc{number} has no leader: {is_leaderless}"));
    world.sites[number].set_leaderless(is_leaderless);
}

/// Makes everything good again.
pub(crate) fn repair(world: &World) {
    repair_all(world);
    world.network.split_responses(0);
    for site in &world.sites {
        site.set_slow(false);
        site.set_leaderless(false);
    }
    for number in 0..world.plans.len() {
        if !world.is_alive(number) {
            world.start(number);
        }
    }
}
