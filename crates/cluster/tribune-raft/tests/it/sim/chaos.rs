//! Random fault injection.

use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::Instant;

use crate::sim::simulation::{SERVERS, Simulation, id, info};

/// Does one bad thing after the other until `end`.
pub(crate) async fn inject_faults(simulation: &Rc<Simulation>, rng: &mut StdRng, end: Instant) {
    while Instant::now() < end {
        simulation.pause(rng, 10..900).await;
        match rng.random_range(0..20) {
            0..3 => cut_links(simulation, rng),
            3 => isolate(simulation, any(rng)),
            4..7 => {
                simulation.note("links are restored");
                simulation.network.clear_faults();
                set_link_quality(simulation, rng);
            }
            7..9 => set_link_quality(simulation, rng),
            9..11 => simulation.crash(any(rng)).await,
            11 => cut_all_power(simulation).await,
            12 => simulation.stop(any(rng)).await,
            13..16 => restart_some(simulation, rng).await,
            16..19 => change_members(simulation, rng).await,
            _ => transfer_leader(simulation, rng).await,
        }
    }
}

fn any(rng: &mut StdRng) -> usize {
    rng.random_range(1..=SERVERS)
}

fn cut_links(simulation: &Simulation, rng: &mut StdRng) {
    for _ in 0..rng.random_range(1..4) {
        let from = id(any(rng));
        let to = id(any(rng));
        if rng.random() {
            simulation.note(&format!("cut {from} -> {to}"));
            simulation.network.cut_one_way(&from, &to);
        } else {
            simulation.note(&format!("cut {from} - {to}"));
            simulation.network.cut_link(&from, &to);
        }
    }
}

pub(crate) fn isolate(simulation: &Simulation, alone: usize) {
    simulation.note(&format!("server {alone} is isolated"));
    for other in (1..=SERVERS).filter(|other| *other != alone) {
        simulation.network.cut_link(&id(alone), &id(other));
    }
}

fn set_link_quality(simulation: &Simulation, rng: &mut StdRng) {
    let limit = [0, 2, 10, 60][rng.random_range(0..4)];
    let lost = [0, 0, 20, 150][rng.random_range(0..4)];
    simulation.note(&format!("delay up to {limit} ms, {lost} of a thousand lost"));
    simulation.network.set_delay(Duration::ZERO..Duration::from_millis(limit));
    simulation.network.set_loss(lost);
}

async fn cut_all_power(simulation: &Simulation) {
    simulation.note("the power fails everywhere");
    simulation.crash_all().await;
    for number in 1..=SERVERS {
        simulation.start(number).await;
    }
}

async fn restart_some(simulation: &Simulation, rng: &mut StdRng) {
    for number in 1..=SERVERS {
        if simulation.server(number).is_none() && rng.random_range(0..4) > 0 {
            simulation.start(number).await;
        }
    }
}

/// Requests a membership change from any server. A rejection is acceptable.
async fn change_members(simulation: &Rc<Simulation>, rng: &mut StdRng) {
    let server = any(rng);
    let subject = any(rng);
    let step = rng.random_range(0..6);
    let Some(replica) = simulation.server(server) else { return };
    let admin = replica.admin();
    let target = id(subject);
    let timeout = Duration::from_secs(4);
    let change = async {
        match step {
            0..2 => admin.add_learner(info(subject)).await,
            2..4 => admin.promote_learner(&target).await,
            4 => admin.demote_voter(&target).await,
            _ => admin.remove_server(&target).await,
        }
    };
    let outcome = tokio::time::timeout(timeout, change).await;
    simulation.note(&format!("step {step} for {target} sent to {server}: {outcome:?}"));
}

async fn transfer_leader(simulation: &Simulation, rng: &mut StdRng) {
    let Some(replica) = simulation.server(any(rng)) else { return };
    let admin = replica.admin();
    let outcome = tokio::time::timeout(Duration::from_secs(4), admin.transfer_leader(None)).await;
    simulation.note(&format!("leading is handed over: {outcome:?}"));
}

/// Makes everything good again.
pub(crate) async fn repair(simulation: &Simulation) {
    simulation.network.clear_faults();
    for number in 1..=SERVERS {
        if simulation.server(number).is_none() {
            simulation.start(number).await;
        }
    }
}
