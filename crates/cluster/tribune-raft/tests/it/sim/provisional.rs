//! The provisional catalog of each simulated server, and a watcher of the agents' service that outlives its restarts.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tribune_core::membership::{Liveness, Member, REACHABLE_PREFIX};
use tribune_core::state::InstanceView;
use tribune_core::{Authority, Catalog, FoldedName, Index, State, Topic};
use tribune_raft::Replica;

use crate::sim::agents::{AGENTS, SERVICE, node_record};
use crate::sim::oracle::Violation;
use crate::sim::simulation::Simulation;

/// Longer than a seed lasts, so that the timeout cannot mask a missed wakeup.
const WAIT: Duration = Duration::from_secs(300);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The oracle for the results of stale discovery reads.
#[derive(Debug, Default)]
pub(crate) struct DiscoveryOracle {
    /// The last index that the watcher of each server has received.
    seen: BTreeMap<usize, Index>,
    /// The results by cache version.
    results: BTreeMap<u64, String>,
    pub(crate) provisional_results: usize,
}

impl DiscoveryOracle {
    /// Invariants: an index never decreases on a running server, and a cache version means the same on all servers.
    fn record(&mut self, server: usize, state: &State) -> Result<(), Violation> {
        let index = state.index_of(&topic());
        let before = self.seen.insert(server, index).unwrap_or_default();
        if index < before {
            return Err(format!("BROKEN: the discovery index fell from {before} to {index} on server {server}"));
        }
        let view = state.view(&Authority::Unrestricted);
        let describe = |it: InstanceView<'_>| format!("{:?} {:?}", it.service, it.own_checks().collect::<Vec<_>>());
        let result: String = view.instances(SERVICE).map(describe).collect();
        let version = state.cache_version(index);
        self.provisional_results += usize::from(version != index.0);
        match self.results.insert(version, result.clone()) {
            Some(other) if other != result => Err(format!("BROKEN: index {index} means {other} and {result}")),
            _ => Ok(()),
        }
    }
}

fn topic() -> Topic {
    Topic::Service(FoldedName::new(SERVICE))
}

/// Invariant: nothing provisional enters the log.
fn check_log(log: &State) -> Result<(), Violation> {
    let mut checks = log.view(&Authority::Unrestricted).checks().map(|it| it.check);
    let has_provisional_check =
        checks.any(|it| it.value.id.as_str().starts_with(REACHABLE_PREFIX) || it.modified > log.index());
    if log.is_provisional() || has_provisional_check {
        Err(format!("BROKEN: the log's state at {} has provisional data", log.index()))
    } else {
        Ok(())
    }
}

/// Maintains and watches the provisional catalogs of one server whenever it runs.
pub(crate) async fn run_server(simulation: Rc<Simulation>, server: usize) {
    let started = Instant::now();
    // While faults last, each server loses sight of another agent every two seconds.
    let member = |agent: u32| {
        let turn = started.elapsed().as_secs() / 2 + server as u64;
        let has_failed = !simulation.are_faults_over() && turn % u64::from(AGENTS + 1) == u64::from(agent);
        let liveness = if has_failed { Liveness::Failed } else { Liveness::Alive };
        Member { node: node_record(agent), liveness, server: None }
    };

    let gossip = || (0..AGENTS).map(member).collect::<Vec<_>>();
    loop {
        if let Some(replica) = simulation.server(server) {
            let mut leadership = replica.watch_leadership();
            let stopped = async { while leadership.next_role().await.is_some() {} };
            tokio::select! {
                () = stopped => {}
                () = replica.maintain_provisional(gossip) => {}
                () = watch(&simulation, server, &replica) => {}
            }
            // After a power cut, a server replays its log only as far as it knows it to be committed.
            simulation.discovery.borrow_mut().seen.remove(&server);
        }
        sleep(RETRY_PAUSE).await;
    }
}

async fn watch(simulation: &Simulation, server: usize, replica: &Replica) {
    let catalog = replica.discovery();
    let topic = topic();
    let all = Authority::Unrestricted;
    while catalog.cached(&topic, &all).is_none() {
        // It has lost its disk, or was no voter.
        simulation.discovery.borrow_mut().seen.remove(&server);
        sleep(RETRY_PAUSE).await;
    }

    let mut state = catalog.state();
    loop {
        simulation.expect(simulation.discovery.borrow_mut().record(server, &state));
        simulation.expect(check_log(&replica.state()));
        let seen = state.index_of(&topic);
        state = catalog.wait_for_change(&topic, seen, WAIT, &all).await.unwrap();
        simulation.note(&format!("discovery is at {} on {server}", state.index_of(&topic)));
        if state.index_of(&topic) == seen {
            // A stopping server ends waits immediately.
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Invariant: after the faults, every server returns to the log, and its watcher has the last change.
pub(crate) async fn check_ended(simulation: &Simulation, servers: &[usize], deadline: Instant) {
    for server in servers {
        let replica = simulation.server(*server).unwrap();
        let seen = || simulation.discovery.borrow().seen.get(server).copied();
        while replica.provisional_status().is_some() || seen() != Some(replica.state().index_of(&topic())) {
            let status = replica.provisional_status();
            let seen = seen();
            assert!(Instant::now() < deadline, "BROKEN: server {server} has {status:?}, and its watcher {seen:?}");
            sleep(RETRY_PAUSE).await;
        }
    }
}
