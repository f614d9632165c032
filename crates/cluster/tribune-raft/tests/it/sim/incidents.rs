//! Incidents: one server is unavailable, and another fault follows before it returns.
//!
//! Independent random faults almost never line up in this way, so each incident fixes the order of events and leaves
//! the servers, the kind of outage and the timing to the seed. An incident starts from a healthy cluster, because no
//! protocol survives the loss of every copy of a write.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::time::{Instant, sleep};
use tribune_raft::simulation::SimulatedFileKind;

use crate::sim::chaos;
use crate::sim::simulation::{SERVERS, Simulation, id};

/// Longest wait for a healthy cluster. Without one, the incident is skipped.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A kind of incident.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Incident {
    /// A follower restarts while the leader relies on it for its lease.
    RestartWithinLease,
    /// The leader's clock stops while the others elect a successor.
    SuspendedClock,
    /// A server returns under its id with an empty disk.
    WipedDisk,
    /// One bit of one file flips while a server is down.
    FlippedBit,
}

impl Incident {
    const ALL: [Self; 4] = [Self::RestartWithinLease, Self::SuspendedClock, Self::WipedDisk, Self::FlippedBit];
}

/// The parts that the voters play in an incident.
struct Roles {
    leader: usize,
    /// The other voters, in random order.
    followers: Vec<usize>,
}

/// Runs one random incident, and repairs the network and restarts all servers afterwards.
pub(crate) async fn run_incident(simulation: &Simulation, rng: &mut StdRng) {
    chaos::repair(simulation).await;
    simulation.network.set_delay(Duration::ZERO..Duration::from_millis(3));
    let Some(roles) = wait_until_healthy(simulation, rng).await else { return };
    match simulation.only_incident.unwrap_or(*Incident::ALL.choose(rng).unwrap()) {
        Incident::RestartWithinLease => restart_within_lease(simulation, rng, &roles).await,
        Incident::SuspendedClock => suspend_leader(simulation, rng, &roles).await,
        fault @ (Incident::WipedDisk | Incident::FlippedBit) => lose_data(simulation, rng, roles, fault).await,
    }
    simulation.note("the incident ends");
    chaos::repair(simulation).await;
}

/// Waits for a leader with at least three voters that are all up to date.
async fn wait_until_healthy(simulation: &Simulation, rng: &mut StdRng) -> Option<Roles> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    while Instant::now() < deadline {
        sleep(Duration::from_millis(100)).await;
        let Some(leader) = simulation.leaders().pop() else { continue };
        let cluster = simulation.server(leader)?.cluster();
        let is_voter = |number: &usize| cluster.servers.iter().any(|one| one.voter && one.server.id == id(*number));
        let mut followers: Vec<usize> = (1..=SERVERS).filter(is_voter).filter(|number| *number != leader).collect();
        let is_current = |number: &usize| {
            simulation.server(*number).is_some_and(|replica| {
                let own = replica.cluster();
                own.term == cluster.term && own.leader.is_some() && simulation.has_complete_log(*number)
            })
        };

        if cluster.is_leader && followers.iter().all(is_current) {
            followers.shuffle(rng);
            return (followers.len() >= 2).then_some(Roles { leader, followers });
        }
    }
    None
}

/// The leader reaches only a bare quorum. One of those followers restarts immediately and is also partitioned from the
/// leader.
async fn restart_within_lease(simulation: &Simulation, rng: &mut StdRng, roles: &Roles) {
    let (restarted, others) = roles.followers.split_first().unwrap();
    let cut_off = &others[..roles.followers.len() / 2];
    simulation.note(&format!("incident: server {restarted} restarts within the lease of {}", roles.leader));
    // The servers that are cut off can only win an election if they miss no entry.
    simulation.pause_clients(true);
    simulation.pause(rng, 200..300).await;
    cut_off.iter().for_each(|other| simulation.network.cut_link(&id(roles.leader), &id(*other)));
    simulation.pause(rng, 900..1500).await;
    simulation.network.cut_link(&id(roles.leader), &id(*restarted));
    simulation.crash(*restarted).await;
    simulation.start(*restarted).await;
    simulation.pause(rng, 1000..1500).await;
    simulation.pause_clients(false);
}

/// The leader's machine is suspended together with its clock, and resumes before its network does.
async fn suspend_leader(simulation: &Simulation, rng: &mut StdRng, roles: &Roles) {
    simulation.note(&format!("incident: server {} is suspended", roles.leader));
    chaos::isolate(simulation, roles.leader);
    simulation.suspend(Some(roles.leader));
    simulation.pause(rng, 1000..2500).await;
    simulation.suspend(None);
}

/// A minority is down while a bare majority acknowledges writes. One server of that majority then loses data, and the
/// rest of the majority fails before the minority returns.
async fn lose_data(simulation: &Simulation, rng: &mut StdRng, roles: Roles, fault: Incident) {
    let mut voters = roles.followers;
    // A leader in the minority does not learn that it was replaced.
    voters.insert(if rng.random() { 0 } else { voters.len() }, roles.leader);
    let (minority, majority) = voters.split_at((voters.len() - 1) / 2);
    let victim = *majority.choose(rng).unwrap();
    simulation.note(&format!("incident: {fault:?} on server {victim} while {minority:?} are down"));
    for number in minority {
        if rng.random() {
            simulation.crash(*number).await;
        } else {
            chaos::isolate(simulation, *number);
        }
    }

    simulation.pause(rng, 500..2500).await;
    let restarts_first = rng.random_range(0..3) == 0;
    simulation.crash(victim).await;
    if restarts_first {
        restart_after_fault(simulation, rng, victim, fault).await;
        simulation.pause(rng, 0..800).await;
    }

    for number in majority.iter().filter(|number| **number != victim) {
        simulation.crash(*number).await;
    }
    simulation.network.clear_faults();
    if !restarts_first {
        restart_after_fault(simulation, rng, victim, fault).await;
    }

    for number in minority.iter().filter(|number| simulation.server(**number).is_none()) {
        simulation.start(*number).await;
    }
    simulation.pause(rng, 1500..3000).await;
}

/// Damages the disk of a stopped server and starts it. If it refuses to start, the operator replaces the disk.
async fn restart_after_fault(simulation: &Simulation, rng: &mut StdRng, number: usize, fault: Incident) {
    let disk = &simulation.disks[&number];
    if let Incident::FlippedBit = fault {
        let file = *SimulatedFileKind::ALL.choose(rng).unwrap();
        simulation.note(&format!("a bit flips in {file:?} at {:?}", disk.flip_bit(file)));
        match simulation.try_start(number).await {
            Ok(()) => return,
            Err(error) => simulation.note(&format!("server {number} refuses to start: {error}")),
        }
    }
    disk.erase();
    simulation.start(number).await;
}
