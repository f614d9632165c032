//! Tests of elections under partial partitions, in simulated time and over many seeds: how soon a new leader is
//! elected, and that no needless elections occur.
//!
//! A follower starts an election at most `election_timeout_max` after the last contact. That is the target, and each
//! exception has a comment with its reason.
//! `TRIBUNE_SIM_SEEDS` sets the number of seeds.

use std::ops::Range;
use std::thread;
use std::time::Duration;

use crate::harness::cluster::{id, server};
use crate::harness::with_multiplier;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout};
use tribune_raft::simulated_network::SimulatedNetwork;
use tribune_raft::simulation::{SimulatedDisk, seed_randomness};
use tribune_raft::{Config, RaftRole, Replica, ReplicaStorage};

/// Seeds of a usual test run.
const SEEDS: u64 = 5;
/// One way between two servers, as in one building.
const DELAY: Range<Duration> = Duration::from_micros(100)..Duration::from_millis(2);
/// Between two looks for a leader.
const LEADER_POLL: Duration = Duration::from_millis(5);
/// How long a leader must lead on after each fault, in longest silences.
const SILENCES: u32 = 2;
/// Number of network flaps.
const FLAPS: u32 = 3;
/// Of a hundred elections so many may be split between two candidates that stand within the time of one vote.
const SPLIT_PERCENT_MAX: u64 = 10;
/// Allowance for random split votes when there are few elections.
const SPLIT_BY_CHANCE: u64 = 5;

/// Servers of which one leads when a scenario begins.
struct ElectionCluster {
    network: SimulatedNetwork,
    replicas: Vec<Replica>,
    rng: StdRng,
    heartbeat: Duration,
    /// The longest silence.
    silence_max: Duration,
    /// Number of leader replacements, and the number of terms they took.
    elections: u64,
    terms: u64,
}

impl ElectionCluster {
    async fn bootstrap(count: usize, seed: u64) -> Self {
        let network = SimulatedNetwork::new(seed);
        network.set_delay(DELAY);
        let mut replicas = Vec::new();
        let mut times = Default::default();
        for number in 0..count {
            let transport = network.transport(&id(number));
            let storage = ReplicaStorage::Simulated(SimulatedDisk::new(seed * 10 + number as u64));
            let config = with_multiplier(Config { transport, ..Config::new(storage, server(number)) }, 2);
            times = (config.heartbeat_interval, config.election_timeout_max);
            let replica = Replica::start(config).await.unwrap();
            network.connect_server(&id(number), &replica);
            replicas.push(replica);
        }

        let (heartbeat, silence_max) = times;
        replicas[0].admin().bootstrap(&(0..count).map(server).collect::<Vec<_>>(), 0).await.unwrap();
        let rng = StdRng::seed_from_u64(seed);
        Self { network, replicas, rng, heartbeat, silence_max, elections: 0, terms: 0 }
    }

    /// The server that leads in a term after this one, once there is one.
    async fn leader_after(&self, term: u64) -> usize {
        let leads = |replica: &Replica| match replica.watch_leadership().current_role() {
            RaftRole::Leader { term: now } => now > term,
            RaftRole::Other => false,
        };
        loop {
            if let Some(leader) = self.replicas.iter().position(leads) {
                return leader;
            }
            sleep(LEADER_POLL).await;
        }
    }

    /// Returns the highest term of any server.
    fn term(&self) -> u64 {
        self.replicas.iter().map(|replica| replica.cluster().term).max().unwrap()
    }

    fn others(&self, number: usize) -> Vec<usize> {
        (0..self.replicas.len()).filter(|other| *other != number).collect()
    }

    fn cut(&self, from: &[usize], to: &[usize]) {
        for (from, to) in from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))) {
            self.network.cut_one_way(&id(from), &id(to));
        }
    }

    fn heal(&self) {
        self.network.clear_faults();
        self.network.set_delay(DELAY);
    }

    /// Cuts all links but those between neighbours.
    fn chain(&self, order: &[usize]) {
        for (position, one) in order.iter().enumerate() {
            let beyond = order.get(position + 2..).unwrap_or_default();
            self.cut(&[*one], beyond);
            self.cut(beyond, &[*one]);
        }
    }

    /// Asserts that a leader that reaches a quorum stays leader and that no new term starts.
    async fn assert_leader_stays(&self, leader: usize) {
        let term = self.term();
        sleep(self.silence_max * SILENCES).await;
        assert_eq!(self.term(), term, "an unnecessary election took place");
        assert_eq!(self.replicas[leader].watch_leadership().current_role(), RaftRole::Leader { term });
    }

    /// Waits for a stable new leader. `unnoticed` extends the timeout by the time that followers need to notice.
    async fn wait_until_replaced(&mut self, unnoticed: Duration) -> usize {
        let term = self.term();
        let started = Instant::now();
        let leader = timeout(self.silence_max * 20, self.leader_after(term)).await.expect("a leader is elected");
        let elapsed = started.elapsed();
        let terms = self.term() - term;
        // Two rounds of votes, each written to disks, take less than the time between two signs of life. Candidates
        // that have split the votes wait again.
        let round = self.silence_max + self.heartbeat;
        let limit = unnoticed + round * u32::try_from(terms).unwrap();
        assert!(elapsed <= limit, "no leader for {elapsed:?} and {terms} terms, more than {limit:?}");
        self.elections += 1;
        self.terms += terms;
        self.assert_leader_stays(leader).await;
        leader
    }
}

/// Runs a scenario once for each seed: how many elections there were, and how many terms they took.
fn run_scenario(count: usize, scenario: impl AsyncFn(&mut ElectionCluster, usize)) -> (u64, u64) {
    let seeds = std::env::var("TRIBUNE_SIM_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let counts = (1..=seeds).map(|seed| {
        seed_randomness(seed);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().start_paused(true).build().unwrap().block_on(async {
            let mut servers = ElectionCluster::bootstrap(count, seed).await;
            let leader = servers.leader_after(0).await;
            // Let all servers observe the result.
            sleep(servers.silence_max).await;
            scenario(&mut servers, leader).await;
            for replica in &servers.replicas {
                replica.kill().await;
            }
            (servers.elections, servers.terms)
        })
    });
    counts.fold((0, 0), sum)
}

fn sum(one: (u64, u64), other: (u64, u64)) -> (u64, u64) {
    (one.0 + other.0, one.1 + other.1)
}

#[test]
#[ignore = "slow; run .ci/run"]
fn partial_partitions_elect_leader_without_needless_elections() {
    let (elections, terms) = thread::scope(|scope| {
        let scenarios = [
            scope.spawn(|| run_scenario(3, one_cut_link)),
            scope.spawn(|| run_scenario(5, chain_topology)),
            scope.spawn(|| run_scenario(3, leader_outbound_cut)),
            scope.spawn(|| run_scenario(3, leader_inbound_cut)),
            scope.spawn(|| run_scenario(3, follower_inbound_cut)),
            scope.spawn(|| run_scenario(3, flapping_link)),
            scope.spawn(|| run_scenario(3, flapping_leader)),
            scope.spawn(|| run_scenario(3, isolated_server_returns)),
            scope.spawn(|| run_scenario(3, isolated_candidate)),
        ];
        scenarios.into_iter().map(|scenario| scenario.join().unwrap()).fold((0, 0), sum)
    });

    let split = terms - elections;
    println!("{elections} elections, {split} of them split");
    let limit = elections * SPLIT_PERCENT_MAX / 100 + SPLIT_BY_CHANCE;
    assert!(split <= limit, "{split} of {elections} elections were split");
}

async fn one_cut_link(servers: &mut ElectionCluster, leader: usize) {
    let others = servers.others(leader);
    for (one, other) in [(others[0], others[1]), (leader, others[0])] {
        servers.cut(&[one], &[other]);
        servers.cut(&[other], &[one]);
        servers.assert_leader_stays(leader).await;
        servers.heal();
    }
}

async fn chain_topology(servers: &mut ElectionCluster, leader: usize) {
    let mut order = servers.others(leader);
    order.insert(1, leader);
    servers.chain(&order);
    servers.assert_leader_stays(leader).await;
    servers.heal();
    servers.assert_leader_stays(leader).await;
    order.swap(0, 1);
    servers.chain(&order);
    servers.wait_until_replaced(Duration::ZERO).await;
}

async fn leader_outbound_cut(servers: &mut ElectionCluster, leader: usize) {
    servers.cut(&[leader], &servers.others(leader));
    servers.wait_until_replaced(Duration::ZERO).await;
}

/// The leader keeps sending heartbeats until its requests have gone unanswered for the longest silence.
async fn leader_inbound_cut(servers: &mut ElectionCluster, leader: usize) {
    servers.cut(&servers.others(leader), &[leader]);
    servers.wait_until_replaced(servers.silence_max).await;
}

async fn follower_inbound_cut(servers: &mut ElectionCluster, leader: usize) {
    let isolated = servers.others(leader)[0];
    servers.cut(&servers.others(isolated), &[isolated]);
    servers.assert_leader_stays(leader).await;
    servers.heal();
    servers.assert_leader_stays(leader).await;
}

async fn flapping_link(servers: &mut ElectionCluster, leader: usize) {
    let term = servers.term();
    let other = servers.others(leader)[0];
    for _ in 0..FLAPS {
        servers.cut(&[leader], &[other]);
        servers.cut(&[other], &[leader]);
        sleep(servers.silence_max.mul_f64(servers.rng.random_range(0.1..4.0))).await;
        servers.heal();
        sleep(servers.silence_max.mul_f64(servers.rng.random_range(0.1..2.0))).await;
    }
    assert_eq!(servers.term(), term, "a link that flaps unseats a leader");
}

/// Each time the leader is partitioned, another server takes over and stays leader after the partition heals.
async fn flapping_leader(servers: &mut ElectionCluster, mut leader: usize) {
    for _ in 0..FLAPS {
        let others = servers.others(leader);
        servers.cut(&[leader], &others);
        servers.cut(&others, &[leader]);
        leader = servers.wait_until_replaced(Duration::ZERO).await;
        servers.heal();
        servers.assert_leader_stays(leader).await;
    }
}

async fn isolated_server_returns(servers: &mut ElectionCluster, leader: usize) {
    let offline = servers.others(leader)[0];
    let others = servers.others(offline);
    servers.cut(&[offline], &others);
    servers.cut(&others, &[offline]);
    servers.assert_leader_stays(leader).await;
    servers.heal();
    servers.assert_leader_stays(leader).await;
}

/// The candidate was the target of a leadership transfer and returns with a term of its own.
async fn isolated_candidate(servers: &mut ElectionCluster, leader: usize) {
    let offline = servers.others(leader)[0];
    servers.cut(&[offline], &servers.others(offline));
    let admin = servers.replicas[leader].admin();
    let handing_over = tokio::spawn(async move { admin.transfer_leader(Some(&id(offline))).await });
    let next = servers.wait_until_replaced(Duration::ZERO).await;
    handing_over.abort();
    servers.heal();
    servers.assert_leader_stays(next).await;
}
