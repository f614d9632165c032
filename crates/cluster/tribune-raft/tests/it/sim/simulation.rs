//! The simulated datacenter for one seed: servers on simulated disks, clients and checkers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::Instant;
use tribune_core::{Authority, NodeName, ReadConsistency, State};
use tribune_raft::simulated_network::SimulatedNetwork;
use tribune_raft::simulation::{SimulatedDisk, seed_randomness};
use tribune_raft::{
    ClusterAdminError, Config, Error, LogRecoveryStage, RaftRole, Replica, ReplicaStartError, ReplicaStorage,
    ServerInfo,
};

use crate::harness;
use crate::sim::agents::{self, Agents};
use crate::sim::chain::{self, ChainOracle};
use crate::sim::incidents::Incident;
use crate::sim::latency::{self, SeedLatencies};
use crate::sim::lock::{self, LockOracle};
use crate::sim::oracle::{Oracle, Violation};
use crate::sim::provisional::{self, DiscoveryOracle};
use crate::sim::watchers::{self, WatcherOracle};
use crate::sim::{chaos, incidents, undo};

/// Duration of the fault injection, in simulated time.
const CHAOS: Duration = Duration::from_secs(10);
/// Timeout for the servers to recover afterward.
pub(crate) const RECOVERY: Duration = Duration::from_secs(60);
/// The clients that register and verify services, append to the chain, and compete for the lock.
const CLIENTS: u64 = 6;
const CHAIN_CLIENTS: u64 = 3;
const LOCK_CLIENTS: u64 = 3;
/// Servers that there may be; the first of them found the cluster.
pub(crate) const SERVERS: usize = 5;

/// The servers that run.
pub(crate) type Servers = Arc<Mutex<BTreeMap<usize, Replica>>>;

pub(crate) struct Simulation {
    pub(crate) network: SimulatedNetwork,
    pub(crate) disks: BTreeMap<usize, SimulatedDisk>,
    pub(crate) latencies: SeedLatencies,
    running: Servers,
    oracle: RefCell<Oracle>,
    pub(crate) chain: RefCell<ChainOracle>,
    pub(crate) lock: RefCell<LockOracle>,
    pub(crate) watchers: RefCell<WatcherOracle>,
    pub(crate) discovery: RefCell<DiscoveryOracle>,
    pub(crate) only_incident: Option<Incident>,
    faults_ended: Cell<bool>,
    are_clients_paused: Cell<bool>,
    /// The server whose clock is suspended.
    suspended: Cell<Option<usize>>,
    starts: RefCell<BTreeMap<usize, u64>>,
    started: Instant,
    trace: RefCell<DefaultHasher>,
    verbose: bool,
}

pub(crate) fn id(number: usize) -> String {
    format!("server-{number}")
}

pub(crate) fn info(number: usize) -> ServerInfo {
    let name = NodeName::new(id(number)).unwrap();
    ServerInfo { id: id(number), name, address: ([127, 0, 0, 1], 8300 + number as u16).into() }
}

/// Runs a seed and returns a hash of its trace. If the seed runs incidents, `only_incident` restricts their kind, and
/// the seed ends with the last of them.
pub(crate) fn run(seed: u64, only_incident: Option<Incident>) -> String {
    seed_randomness(seed);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    // Without this, tokio wakes waiters in a nondeterministic order.
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    builder.build().unwrap().block_on(LocalSet::new().run_until(async move {
        let simulation = Rc::new(Simulation::new(seed, only_incident));
        simulate(&simulation, seed).await;
        format!("{:016x}", simulation.trace.borrow().finish())
    }))
}

async fn simulate(simulation: &Rc<Simulation>, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed ^ 0xc1a5);
    let agents = Agents::start(&simulation.running, seed).await;
    let initial_servers = if rng.random() { 3 } else { 5 };
    println!("{:?}", simulation.latencies);
    simulation.network.set_round_trip(simulation.latencies.round_trip);
    for number in 1..=SERVERS {
        simulation.disks[&number].set_fsync_latency(simulation.latencies.fsyncs[number - 1]);
        simulation.start(number).await;
    }

    let servers: Vec<_> = (1..=initial_servers).map(info).collect();
    for number in 1..=initial_servers {
        let bootstrapped = simulation.server(number).unwrap().admin().bootstrap(&servers, 0).await;
        assert!(matches!(bootstrapped, Ok(()) | Err(ClusterAdminError::Initialised)), "{bootstrapped:?}");
    }

    let mut watching = JoinSet::new();
    watching.spawn_local(watch(simulation.clone()));
    watching.spawn_local(watchers::check_wake_ups(simulation.clone()));
    (1..=SERVERS).for_each(|number| drop(watching.spawn_local(watchers::watch(simulation.clone(), number))));
    (1..=SERVERS).for_each(|number| drop(watching.spawn_local(provisional::run_server(simulation.clone(), number))));
    watching.spawn_local(agents.follow_provisional_catalogs(simulation.running.clone()));

    let clients = start_clients(simulation, &agents, seed);
    tokio::select! {
        () = run_phases(simulation, seed, &mut rng, clients, &agents) => {}
        ended = watching.join_next() => panic!("a watcher exited: {ended:?}"),
    }

    watching.shutdown().await;
    println!(
        "{} writes, {} of unknown outcome, {} links, {} turns, {} provisional results",
        simulation.oracle.borrow().writes(),
        simulation.oracle.borrow().unknown,
        simulation.chain.borrow().length(),
        simulation.lock.borrow().turns,
        simulation.discovery.borrow().provisional_results
    );

    let running: Vec<_> = simulation.running.lock().values().cloned().collect();
    for replica in running {
        replica.kill().await;
    }
}

/// Injects faults for a while, then ends them and checks that the cluster recovers.
async fn run_phases(simulation: &Rc<Simulation>, seed: u64, rng: &mut StdRng, clients: JoinSet<()>, agents: &Agents) {
    let end = Instant::now() + CHAOS * simulation.latencies.stretch;
    if seed % 2 == 1 {
        chaos::inject_faults(simulation, rng, end).await;
    }

    while Instant::now() < end {
        incidents::run_incident(simulation, rng).await;
    }
    if simulation.only_incident.is_some() {
        return;
    }

    simulation.note("the chaos ends");
    simulation.faults_ended.set(true);
    clients.join_all().await;
    chaos::repair(simulation).await;
    check_progress(simulation).await;
    agents.check_listed(simulation).await;

    let deadline = Instant::now() + RECOVERY;
    let members = members(simulation, deadline).await;
    provisional::check_ended(simulation, &members, deadline).await;
    watchers::check_notified(simulation, &members, deadline).await;
    latency::check_liveness(simulation).await;
}

/// Starts the clients, which run until the chaos ends. Can be restricted to one kind.
fn start_clients(simulation: &Rc<Simulation>, agents: &Agents, seed: u64) -> JoinSet<()> {
    let mut clients = JoinSet::new();
    let mut rng = StdRng::seed_from_u64(!seed);
    let mut next = || StdRng::seed_from_u64(rng.random());
    let only = std::env::var("TRIBUNE_SIM_CLIENTS").ok();
    let is_wanted = |kind: &str| only.as_deref().is_none_or(|only| only == kind);
    if is_wanted("catalog") {
        for client in 0..CLIENTS {
            clients.spawn_local(run_catalog_client(simulation.clone(), seed * CLIENTS + client));
        }
    }

    if is_wanted("chain") {
        (0..CHAIN_CLIENTS).for_each(|_| drop(clients.spawn_local(chain::run_client(simulation.clone(), next()))));
    }
    if is_wanted("lock") {
        (0..LOCK_CLIENTS).for_each(|_| drop(clients.spawn_local(lock::run_client(simulation.clone(), next()))));
        clients.spawn_local(lock::end_held_sessions(simulation.clone(), next()));
    }
    if is_wanted("undo") {
        clients.spawn_local(undo::run_client(simulation.clone()));
    }

    // Agents cannot be paused, and take most of a seed's time.
    if is_wanted("agents") && simulation.only_incident.is_none() {
        for agent in agents.programs() {
            clients.spawn_local(agents::run_programs(simulation.clone(), agent, next()));
        }
    }
    clients
}

impl Simulation {
    fn new(seed: u64, only_incident: Option<Incident>) -> Self {
        Self {
            network: SimulatedNetwork::new(seed),
            disks: (1..=SERVERS).map(|number| (number, SimulatedDisk::new(seed * 100 + number as u64))).collect(),
            latencies: SeedLatencies::draw(seed),
            running: Servers::default(),
            oracle: RefCell::default(),
            chain: RefCell::default(),
            lock: RefCell::default(),
            watchers: RefCell::default(),
            discovery: RefCell::default(),
            only_incident,
            faults_ended: Cell::new(false),
            are_clients_paused: Cell::new(false),
            suspended: Cell::new(None),
            starts: RefCell::default(),
            started: Instant::now(),
            trace: RefCell::default(),
            verbose: std::env::var("TRIBUNE_SIM_LOUD").is_ok(),
        }
    }

    /// Notes an event in the trace.
    pub(crate) fn note(&self, event: &str) {
        let at = self.started.elapsed().as_micros();
        (at, event).hash(&mut *self.trace.borrow_mut());
        if self.verbose {
            println!("{:>10.3} {event}", at as f64 / 1e3);
        }
    }

    pub(crate) fn expect(&self, checked: Result<(), Violation>) {
        if let Err(violation) = checked {
            self.note(&violation);
            eprintln!("{violation}");
            std::process::exit(1);
        }
    }

    pub(crate) fn server(&self, number: usize) -> Option<Replica> {
        self.running.lock().get(&number).cloned()
    }

    pub(crate) fn has_complete_log(&self, number: usize) -> bool {
        self.server(number).is_some_and(|replica| *replica.watch_log_recovery().borrow() == LogRecoveryStage::Complete)
    }

    /// Waits for a random time between two faults.
    pub(crate) async fn pause(&self, rng: &mut StdRng, millis: std::ops::Range<u64>) {
        tokio::time::sleep(Duration::from_millis(rng.random_range(millis)) * self.latencies.stretch).await;
    }

    fn config(&self, number: usize) -> Config {
        let storage = ReplicaStorage::Simulated(self.disks[&number].clone());
        let transport = self.network.transport(&id(number));
        Config {
            transport,
            snapshot_threshold: 30,
            snapshot_interval: Duration::ZERO,
            trailing_logs: 4,
            rpc_hold_timeout: self.latencies.hold_timeout,
            hash_interval: 4,
            provisional_catalog: true,
            ..harness::with_multiplier(Config::new(storage, info(number)), self.latencies.multipliers[number - 1])
        }
    }

    /// Starts a server from its disk contents.
    pub(crate) async fn start(&self, number: usize) {
        self.try_start(number).await.expect("a server starts from its disk");
    }

    /// Starts a server whose disk may be damaged.
    pub(crate) async fn try_start(&self, number: usize) -> Result<(), ReplicaStartError> {
        let replica = Replica::start(self.config(number)).await?;
        self.network.connect_server(&id(number), &replica);
        *self.starts.borrow_mut().entry(number).or_default() += 1;
        self.running.lock().insert(number, replica);
        self.note(&format!("server {number} runs"));
        Ok(())
    }

    /// The servers that consider themselves the leader, ordered by term.
    pub(crate) fn leaders(&self) -> Vec<usize> {
        let term = |replica: &Replica| match replica.watch_leadership().current_role() {
            RaftRole::Leader { term } => Some(term),
            RaftRole::Other => None,
        };
        let running = self.running.lock();
        let by_term: BTreeMap<_, _> =
            running.iter().filter_map(|(number, replica)| Some((term(replica)?, *number))).collect();
        by_term.into_values().collect()
    }

    /// Suspends the clock of one server, or resumes it with `None`.
    pub(crate) fn suspend(&self, suspended: Option<usize>) {
        self.suspended.set(suspended);
        for (number, replica) in self.running.lock().iter() {
            replica.suspend_lease_clock(suspended == Some(*number));
        }
    }

    pub(crate) fn is_suspended(&self, number: usize) -> bool {
        self.suspended.get() == Some(number)
    }

    /// While clients are paused, [`Self::choose_server`] returns no server.
    pub(crate) fn pause_clients(&self, are_paused: bool) {
        self.are_clients_paused.set(are_paused);
    }

    /// Ends a server by a power cut.
    pub(crate) async fn crash(&self, number: usize) {
        let Some(replica) = self.running.lock().remove(&number) else { return };
        self.note(&format!("server {number} loses its power"));
        self.disks[&number].cut_power();
        self.network.disconnect_server(&id(number));
        replica.kill().await;
    }

    /// Ends all servers by a power cut. None counts as running while the others end: it would be taken for one whose
    /// disk has failed.
    pub(crate) async fn crash_all(&self) {
        let running = std::mem::take(&mut *self.running.lock());
        for disk in self.disks.values() {
            disk.cut_power();
        }
        for (number, replica) in running {
            self.note(&format!("server {number} loses its power"));
            self.network.disconnect_server(&id(number));
            replica.kill().await;
        }
    }

    /// Ends a server in good order.
    pub(crate) async fn stop(&self, number: usize) {
        let Some(replica) = self.running.lock().remove(&number) else { return };
        self.note(&format!("server {number} is stopped"));
        replica.shutdown().await;
        self.network.disconnect_server(&id(number));
    }

    /// Picks the server for a client. A server without a leader makes clients wait, so most of them pick another.
    pub(crate) fn choose_server(&self, rng: &mut StdRng) -> Option<(usize, Replica)> {
        let running = self.running.lock();
        let at = rng.random_range(0..running.len().max(1));
        let (number, replica) = running.iter().nth(at)?;
        let waits = replica.leader_status().known_leader || rng.random_range(0..8) == 0;
        // Default reads assume a running clock.
        (waits && !self.are_clients_paused.get() && !self.is_suspended(*number)).then(|| (*number, replica.clone()))
    }

    /// Whether the chaos is over; clients end then.
    pub(crate) fn are_faults_over(&self) -> bool {
        self.faults_ended.get()
    }

    /// Reads the state from any server that responds.
    pub(crate) async fn read(&self) -> Option<Arc<State>> {
        for number in 1..=SERVERS {
            let Some(replica) = self.server(number) else { continue };
            if let Ok(state) = replica.read(ReadConsistency::Default).await {
                return Some(state);
            }
        }
        None
    }
}

/// A client that writes and reads anywhere.
async fn run_catalog_client(simulation: Rc<Simulation>, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    while !simulation.are_faults_over() {
        let pause = Duration::from_millis(rng.random_range(1..120));
        tokio::time::sleep(pause).await;
        let Some((number, replica)) = simulation.choose_server(&mut rng) else { continue };
        match rng.random_range(0..10) {
            0..6 => write(&simulation, number, &replica).await,
            6..8 => drop(read(&simulation, number, &replica, ReadConsistency::Default).await),
            _ => drop(read(&simulation, number, &replica, ReadConsistency::Consistent).await),
        }
    }
}

async fn write(simulation: &Simulation, server: usize, replica: &Replica) {
    let number = simulation.oracle.borrow_mut().next_write();
    let outcome = replica.propose(&Authority::unrestricted(), harness::register(number, "web")).await;
    simulation.note(&format!("write {number} on {server}: {outcome:?}"));
    let mut oracle = simulation.oracle.borrow_mut();
    match outcome {
        Ok(_) => oracle.acknowledged(number),
        Err(Error::Unknown(_)) => oracle.unknown += 1,
        Err(_) => oracle.refused(number),
    }
}

async fn read(simulation: &Simulation, server: usize, replica: &Replica, consistency: ReadConsistency) -> bool {
    let before = simulation.oracle.borrow().before();
    let Ok(state) = replica.read(consistency).await else { return false };
    simulation.note(&format!("{consistency:?} read on {server}: {}", state.index()));
    let checked = simulation.oracle.borrow_mut().check_read(&format!("server {server}"), before, &state);
    simulation.expect(checked);
    true
}

/// Looks at all servers all the time.
async fn watch(simulation: Rc<Simulation>) {
    // Of each server: its start and the last index seen since.
    let mut indexes: BTreeMap<usize, (u64, u64)> = BTreeMap::new();
    loop {
        tokio::time::sleep(Duration::from_millis(7) * simulation.latencies.stretch).await;
        let running: Vec<_> = simulation.running.lock().iter().map(|(n, r)| (*n, r.clone())).collect();
        indexes.retain(|number, _| running.iter().any(|(running, _)| running == number));
        for (number, replica) in running {
            let name = format!("server {number}");
            let cluster = replica.cluster();
            if let RaftRole::Leader { term } = replica.watch_leadership().current_role() {
                let checked = simulation.oracle.borrow_mut().check_leader(term, &name);
                simulation.expect(checked);
            }

            for (index, hash) in replica.state_hashes() {
                let checked = simulation.oracle.borrow_mut().check_hash(index, hash, &name);
                simulation.expect(checked);
            }

            let index = replica.state().index().0;
            let start = simulation.starts.borrow().get(&number).copied().unwrap_or_default();
            let (start_before, before) = indexes.insert(number, (start, index)).unwrap_or_default();
            if start == start_before && index < before {
                simulation.expect(Err(format!("BROKEN: the index of {name} fell from {before} to {index}")));
            }
            if let Some(reason) = cluster.stopped
                && simulation.running.lock().contains_key(&number)
            {
                simulation.expect(Err(format!("BROKEN: {name} has stopped: {reason}")));
            }
        }
    }
}

/// Checks recovery: each server accepts a write, and all converge on one state.
async fn check_progress(simulation: &Rc<Simulation>) {
    let deadline = Instant::now() + RECOVERY;
    for number in members(simulation, deadline).await {
        while !takes_write(simulation, number).await && members(simulation, deadline).await.contains(&number) {
            assert!(Instant::now() < deadline, "BROKEN: server {number} takes no write after the faults ended");
        }
    }

    check_turns(simulation, deadline).await;
    for number in members(simulation, deadline).await {
        let replica = simulation.server(number).unwrap();
        for consistency in [ReadConsistency::Default, ReadConsistency::Consistent] {
            while !read(simulation, number, &replica, consistency).await
                && members(simulation, deadline).await.contains(&number)
            {
                assert!(Instant::now() < deadline, "BROKEN: server {number} gives no read");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    let members = members(simulation, deadline).await;
    let equal = || {
        let states: Vec<_> = members.iter().map(|number| simulation.server(*number).unwrap().state()).collect();
        states.windows(2).all(|pair| pair[0] == pair[1])
    };
    while !equal() {
        assert!(Instant::now() < deadline, "BROKEN: the states do not become equal");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Checks that the chain grows again and that every contender gets the lock.
async fn check_turns(simulation: &Rc<Simulation>, deadline: Instant) {
    let mut rng = StdRng::seed_from_u64(0);
    let mut grows = false;
    let mut turns = false;
    while !grows || !turns {
        assert!(Instant::now() < deadline, "BROKEN: the chain grows: {grows}; the lock is had: {turns}");
        if let Some((number, replica)) = simulation.choose_server(&mut rng) {
            grows = grows || chain::add(simulation, number, &replica).await;
            turns = turns || lock::acquire_once(simulation, number, &replica, &mut rng).await;
        }
        // An attempt that fails at once takes no simulated time, and would be repeated for ever.
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// The voters of the cluster. A change that started before the faults ended may still complete.
async fn members(simulation: &Rc<Simulation>, deadline: Instant) -> Vec<usize> {
    let mut server = 0;
    loop {
        // Only a removed server has no leader.
        server = server % SERVERS + 1;
        match simulation.server(server).unwrap().admin().replication_progress().await {
            Ok(progress) => {
                let numbers = progress.iter().map(|one| one.server.id.trim_start_matches("server-").parse());
                return numbers.collect::<Result<Vec<usize>, _>>().unwrap();
            }
            Err(error) => simulation.note(&format!("server {server} reports no progress: {error}")),
        }
        assert!(Instant::now() < deadline, "BROKEN: no progress after the faults ended");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub(crate) async fn takes_write(simulation: &Rc<Simulation>, number: usize) -> bool {
    let replica = simulation.server(number).unwrap();
    let write_number = simulation.oracle.borrow_mut().next_write();
    let outcome = replica.propose(&Authority::unrestricted(), harness::register(write_number, "web")).await;
    simulation.note(&format!("final write {write_number} on {number}: {outcome:?}"));
    match outcome {
        Ok(_) => simulation.oracle.borrow_mut().acknowledged(write_number),
        Err(Error::Unknown(_)) => {}
        Err(_) => simulation.oracle.borrow_mut().refused(write_number),
    }
    if outcome.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    outcome.is_ok()
}
