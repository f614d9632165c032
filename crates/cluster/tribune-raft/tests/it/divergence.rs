//! Tests that state divergence between servers is always detected, without false positives. Runs on one thread with a
//! paused clock, so comparisons happen immediately.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use parking_lot::Mutex;
use tokio::time::Instant;
use tribune_core::NodeName;
use tribune_raft::simulated_network::SimulatedNetwork;
use tribune_raft::simulation::{SimulatedDisk, seed_randomness};
use tribune_raft::{ClusterAdminError, Config, Replica, ReplicaStorage, ServerInfo};

use crate::harness::{eventually, propose, register};

const SERVERS: usize = 3;
/// Entries between two states that are compared.
const INTERVAL: u64 = 4;
/// Several comparisons.
const COMPARISON_TIME: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(60);

/// The log lines and counters captured on this thread.
#[derive(Clone, Default)]
struct CapturedAlarms {
    log: Arc<Mutex<Vec<u8>>>,
    counted: Arc<AtomicU64>,
}

impl CapturedAlarms {
    fn logged(&self) -> Vec<String> {
        let log = String::from_utf8(self.log.lock().clone()).unwrap();
        log.lines().filter(|line| line.contains("differ")).map(str::to_owned).collect()
    }

    fn counted(&self) -> u64 {
        self.counted.load(Ordering::SeqCst)
    }
}

impl Write for CapturedAlarms {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.log.lock().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Recorder for CapturedAlarms {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match key.name() {
            "raft.state.diverged" => Counter::from_arc(self.counted.clone()),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

struct Datacenter {
    network: SimulatedNetwork,
    /// Of each server that was ever started.
    disks: Vec<SimulatedDisk>,
    /// With their numbers.
    numbers: Vec<usize>,
    replicas: Vec<Replica>,
}

fn info(number: usize) -> ServerInfo {
    let name = NodeName::new(format!("server-{number}")).unwrap();
    ServerInfo { id: format!("id-{number}"), name, address: ([127, 0, 0, 1], 8300 + number as u16).into() }
}

impl Datacenter {
    async fn bootstrap() -> Self {
        seed_randomness(1);
        let disks = Vec::new();
        let replicas = Vec::new();
        let mut datacenter =
            Self { network: SimulatedNetwork::new(1), disks, numbers: (0..SERVERS).collect(), replicas };
        for number in 0..SERVERS {
            datacenter.disks.push(SimulatedDisk::new(number as u64));
            let replica = datacenter.start(number).await;
            datacenter.replicas.push(replica);
        }

        let servers: Vec<_> = (0..SERVERS).map(info).collect();
        for replica in &datacenter.replicas {
            let bootstrapped = replica.admin().bootstrap(&servers, 0).await;
            assert!(matches!(bootstrapped, Ok(()) | Err(ClusterAdminError::Initialised)), "{bootstrapped:?}");
        }
        datacenter.leader().await;
        datacenter
    }

    /// Starts a server from its disk.
    async fn start(&self, number: usize) -> Replica {
        let storage = ReplicaStorage::Simulated(self.disks[number].clone());
        let transport = self.network.transport(&info(number).id);
        let config = Config { transport, hash_interval: INTERVAL, ..Config::new(storage, info(number)) };
        let replica = Replica::start(config).await.unwrap();
        self.network.connect_server(&info(number).id, &replica);
        replica
    }

    /// Stops a server and replaces it with one that has an empty disk, as the alarm advises.
    async fn replace(&mut self, position: usize) {
        let old = info(self.numbers[position]);
        let new = self.disks.len();
        self.replicas[position].kill().await;
        self.network.disconnect_server(&old.id);
        self.disks.push(SimulatedDisk::new(new as u64));
        self.numbers[position] = new;
        self.replicas[position] = self.start(new).await;

        let admin = self.replicas[self.leader().await].admin();
        admin.remove_server(&old.id).await.unwrap();
        admin.add_learner(info(new)).await.unwrap();
        let deadline = Instant::now() + TIMEOUT;
        while let Err(error) = admin.promote_learner(&info(new).id).await {
            assert!(Instant::now() < deadline, "{error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn leader(&self) -> usize {
        let leads = |replica: &Replica| replica.cluster().is_leader;
        eventually("a leader", || self.replicas.iter().any(leads)).await;
        self.replicas.iter().position(leads).unwrap()
    }

    /// Writes until all servers have several states to compare.
    async fn write(&self, from: u32) {
        for number in from..from + 4 * INTERVAL as u32 {
            propose(&self.replicas[0], register(number, "web")).await;
        }
        let last = self.replicas[0].cluster().applied;
        eventually("all servers apply the writes", || self.replicas.iter().all(|one| one.cluster().applied >= last))
            .await;
    }

    /// The names of the servers that the leader has found to differ.
    fn diverged(&self) -> Vec<String> {
        let all = self.replicas.iter().flat_map(|replica| replica.cluster().diverged);
        all.map(|server| server.name.to_string()).collect()
    }

    async fn end(self) {
        for replica in &self.replicas {
            replica.kill().await;
        }
    }
}

/// Runs a test on one thread, where all that is logged and counted is seen.
fn run_captured<F: Future<Output = ()>>(test: impl FnOnce(CapturedAlarms) -> F) {
    let alarms = CapturedAlarms::default();
    let sink = alarms.clone();
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(move || sink.clone()).finish();
    let _log = tracing::subscriber::set_default(subscriber);
    // With a single subscriber, tracing caches a callsite as disabled if another thread reaches it first.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default());
    let _metrics = metrics::set_default_local_recorder(&alarms);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().unwrap().block_on(test(alarms.clone()));
}

#[test]
#[ignore = "slow; run .ci/run"]
fn restarts_and_replacements_raise_no_divergence_alarm() {
    run_captured(async |alarms| {
        let mut datacenter = Datacenter::bootstrap().await;
        datacenter.write(0).await;
        tokio::time::sleep(COMPARISON_TIME).await;
        // A restarted server replays its log. A replacement receives the log or a snapshot.
        let leader = datacenter.leader().await;
        datacenter.replicas[leader].kill().await;
        datacenter.replicas[leader] = datacenter.start(datacenter.numbers[leader]).await;
        datacenter.write(100).await;
        let follower = (datacenter.leader().await + 1) % SERVERS;
        datacenter.replicas[datacenter.leader().await].trigger_snapshot().await.unwrap();
        datacenter.replace(follower).await;
        datacenter.write(200).await;
        tokio::time::sleep(COMPARISON_TIME).await;
        let compared = datacenter.replicas.iter().all(|one| one.state_hashes().len() >= 3);
        assert!(compared, "there was nothing to compare");
        assert_eq!((alarms.logged(), alarms.counted(), datacenter.diverged()), (vec![], 0, vec![]));
        datacenter.end().await;
    });
}

#[test]
#[ignore = "slow; run .ci/run"]
fn diverged_follower_is_reported_until_replaced() {
    run_captured(async |alarms| {
        let mut datacenter = Datacenter::bootstrap().await;
        datacenter.write(0).await;
        let diverged = (datacenter.leader().await + 1) % SERVERS;
        datacenter.replicas[diverged].skip_next_command();
        datacenter.write(100).await;
        check_named(&datacenter, &alarms, diverged).await;

        datacenter.replace(diverged).await;
        datacenter.write(200).await;
        eventually("all agree", || datacenter.diverged().is_empty()).await;
        let before = alarms.counted();
        tokio::time::sleep(COMPARISON_TIME).await;
        assert_eq!(alarms.counted(), before, "the alarm went on");
        datacenter.end().await;
    });
}

#[test]
fn diverged_leader_reports_itself() {
    run_captured(async |alarms| {
        let datacenter = Datacenter::bootstrap().await;
        let leader = datacenter.leader().await;
        datacenter.replicas[leader].skip_next_command();
        datacenter.write(0).await;
        assert_eq!(datacenter.leader().await, leader);
        check_named(&datacenter, &alarms, leader).await;
        datacenter.end().await;
    });
}

/// Checks that the log, the counter and the leader's cluster status name only this server.
async fn check_named(datacenter: &Datacenter, alarms: &CapturedAlarms, diverged: usize) {
    let name = info(diverged).name.to_string();
    let deadline = Instant::now() + TIMEOUT;
    while datacenter.diverged().is_empty() {
        assert!(Instant::now() < deadline, "no alarm was raised");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(datacenter.diverged().join(" "), name);
    let logged = alarms.logged();
    assert!(!logged.is_empty() && logged.iter().all(|line| line.contains("ERROR")), "{logged:?}");
    assert!(logged.iter().all(|line| line.contains(&format!("name={name} "))), "{logged:?}");
    assert_eq!(alarms.counted(), logged.len() as u64);
}
