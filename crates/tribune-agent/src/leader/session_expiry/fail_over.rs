//! Tests of sessions across leader changes, and of the injected faults that only these tests detect. A fault applies to
//! a whole process, so each scenario runs in a child process.

use std::process::{Command as Child, Output};

use tokio_util::sync::CancellationToken;
use tribune_core::{Authority, KvChange, KvKey, KvPut, KvPutMode, Node, NodeName, Registration, Session};
use tribune_raft::faults::FaultFinder;
use tribune_raft::simulated_network::SimulatedNetwork;
use tribune_raft::simulation::{SimulatedDisk, seed_randomness};
use tribune_raft::{Config, RaftMethod, ReplicaStorage, ServerInfo};

use super::*;
use crate::leader::spawn_duty;

const FAULT: &str = "TRIBUNE_PLANTED_FAULT";
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const TTL: Duration = Duration::from_secs(10);
const RENEWAL_PAUSE: Duration = Duration::from_secs(1);

struct ScenarioResult {
    passed: bool,
    text: String,
}

fn run_scenario(scenario: &str, fault: Option<Fault>) -> ScenarioResult {
    let mut child = Child::new(std::env::current_exe().unwrap());
    child.args([
        "--include-ignored",
        "--exact",
        &format!("leader::session_expiry::fail_over::{scenario}"),
        "--nocapture",
    ]);
    child.env(FAULT, fault.map_or_else(|| "none".to_owned(), |fault| format!("{fault:?}")));
    let Output { status, stdout, stderr } = child.output().unwrap();
    assert!(String::from_utf8_lossy(&stdout).contains("running 1 test"), "there is no {scenario}");
    ScenarioResult { passed: status.success(), text: String::from_utf8_lossy(&stderr).into_owned() }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn planted_faults_are_found_in_their_scenarios() {
    if std::env::var(FAULT).is_ok() {
        return;
    }
    let mut checked = 0;
    for fault in Fault::ALL {
        let FaultFinder::LeaderTasks(scenario) = fault.found_by() else { continue };
        let ScenarioResult { passed, text } = run_scenario(scenario, None);
        assert!(passed, "{text}");
        let ScenarioResult { passed, text } = run_scenario(scenario, Some(fault));
        assert!(!passed, "{fault:?} was not found by {scenario}");
        assert!(text.contains("FOUND"), "{scenario} fails for another reason: {text}");
        checked += 1;
    }
    assert!(checked > 0);
}

fn server_info(number: usize) -> ServerInfo {
    let name = NodeName::new(format!("server-{number}")).unwrap();
    ServerInfo { id: format!("id-{number}"), name, address: ([127, 0, 0, 1], 8300 + number as u16).into() }
}

/// Three servers that keep sessions, on simulated disks and a clock that jumps.
struct SimulatedDatacenter {
    fabric: SimulatedNetwork,
    replicas: Vec<Replica>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
    stop: CancellationToken,
}

impl SimulatedDatacenter {
    async fn bootstrap() -> Self {
        seed_randomness(1);
        let fabric = SimulatedNetwork::new(1);
        let stop = CancellationToken::new();
        let mut replicas = Vec::new();
        let mut tasks = Vec::new();
        for number in 0..3 {
            let transport = fabric.transport(&server_info(number).id);
            let storage = ReplicaStorage::Simulated(SimulatedDisk::new(number as u64));
            let config = Config { transport, ..Config::new(storage, server_info(number)) };
            let replica = Replica::start(config).await.unwrap();
            fabric.connect_server(&server_info(number).id, &replica);
            tasks.push(spawn_duty(&replica, SessionLeases::new(replica.clone()), &stop));
            replicas.push(replica);
        }

        let servers: Vec<_> = (0..3).map(server_info).collect();
        replicas[0].admin().bootstrap(&servers, 0).await.unwrap();
        Self { fabric, replicas, tasks, stop }
    }

    /// Returns whether something changed.
    async fn propose(&self, command: Command) -> bool {
        self.replicas[0].propose(&Authority::unrestricted(), command).await.unwrap().is_change()
    }

    async fn create_session(&self, number: u32, ttl: Option<Duration>) -> SessionId {
        let name = NodeName::new("n").unwrap();
        let node = Node::new(name.clone(), "1.1.1.1");
        self.propose(Command::from(Registration::new(node))).await;
        let id = SessionId::new(&format!("00000000-0000-0000-0000-{number:012}")).unwrap();
        let session = Session { ttl, ..Session::new(id.clone(), name) };
        assert!(self.propose(Command::Session(Box::new(SessionChange::Create(session)))).await);
        id
    }

    async fn acquire(&self, session: &SessionId) -> bool {
        let key = KvKey::new("leader").unwrap();
        let mode = KvPutMode::Acquire(session.clone());
        let put = KvPut { key, value: Default::default(), flags: 0, mode };
        self.propose(Command::Kv(Box::new(KvChange::Put(put)))).await
    }

    /// Transfers leadership to this server.
    async fn make_leader(&self, number: usize) {
        let started = Instant::now();
        while !self.replicas[number].cluster().is_leader {
            assert!(started.elapsed() < TEST_TIMEOUT, "server {number} does not lead");
            // The server may already be the leader by now.
            let _ = self.replicas[0].admin().transfer_leader(Some(&server_info(number).id)).await;
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Renews a session repeatedly for the given duration, asserting that it still exists.
    async fn renew_session(&self, id: &SessionId, span: Duration) {
        let started = Instant::now();
        let mut renewed = started;
        while started.elapsed() < span {
            let response = self.replicas[0].call_leader(SessionRenewal::encode_request(id).into()).await;
            match response.as_ref().map(|bytes| SessionRenewal::from_bytes(bytes)) {
                Ok(Some(SessionRenewal::Renewed)) => renewed = Instant::now(),
                Ok(other) => {
                    panic!("FOUND: a session was renewed {:?} ago and now: {other:?}", renewed.elapsed())
                }
                // The leader was just elected; there is time to retry before the session expires.
                Err(_) => assert!(renewed.elapsed() < TTL, "no renewal got a response"),
            }
            let state = self.replicas[0].read(ReadConsistency::Default).await.unwrap();
            let exists = state.view(&Authority::unrestricted()).session(id).is_some();
            assert!(exists, "FOUND: a session ended {:?} after its renewal", renewed.elapsed());
            sleep(RENEWAL_PAUSE).await;
        }
    }

    async fn stop_servers(self) {
        self.stop.cancel();
        for task in self.tasks {
            task.await.unwrap();
        }
        for replica in &self.replicas {
            replica.kill().await;
        }
    }
}

/// The leases that a server kept when it led before are out of date: another leader has renewed sessions since.
#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn sessions_survive_reelection_of_a_former_leader() {
    if let Ok(name) = std::env::var(FAULT)
        && let Some(fault) = Fault::from_name(&name)
    {
        fault.plant();
    }
    let datacenter = SimulatedDatacenter::bootstrap().await;
    datacenter.make_leader(0).await;
    let id = datacenter.create_session(1, Some(TTL)).await;
    datacenter.renew_session(&id, TTL).await;
    for leader in [1, 2, 0, 2] {
        datacenter.make_leader(leader).await;
        datacenter.renew_session(&id, TTL * 3).await;
    }
    datacenter.stop_servers().await;
}

/// All links are down for longer than a session lasts. When they return the leader resumes, unless another server
/// starts an election first; the test then retries at a different point in the election cycle.
#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn sessions_survive_quorum_loss() {
    let datacenter = SimulatedDatacenter::bootstrap().await;
    datacenter.make_leader(0).await;
    let id = datacenter.create_session(1, Some(TTL)).await;
    let ids = [0, 1, 2].map(|number| server_info(number).id);
    let term = || datacenter.replicas[0].cluster().term;
    for attempt in 0.. {
        datacenter.renew_session(&id, TTL).await;
        let before = term();
        for (one, other) in [(0, 1), (1, 2), (2, 0)] {
            datacenter.fabric.cut_link(&ids[one], &ids[other]);
        }
        sleep(TTL * 3 + RENEWAL_PAUSE / 10 * attempt).await;
        datacenter.fabric.clear_faults();
        datacenter.renew_session(&id, TTL * 2).await;
        if term() == before {
            break;
        }
        assert!(attempt < 20, "the leader never resumes");
    }
    datacenter.stop_servers().await;
}

/// Models a Patroni primary, which requests a TTL of half the time within which it stops when it cannot renew. A
/// waiting contender must get the key neither earlier nor much later, even across leader changes.
#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn a_primary_that_cannot_renew_has_stopped_before_the_next_one_starts() {
    const STOPPED_AFTER: Duration = Duration::from_secs(30);
    const LOOP_WAIT: Duration = Duration::from_secs(10);
    const LATE_MAX: Duration = Duration::from_secs(5);
    let datacenter = SimulatedDatacenter::bootstrap().await;
    datacenter.make_leader(0).await;
    for (number, next_leader, after) in [(1, 0, 0), (3, 1, 1), (5, 2, 16), (7, 0, 29)] {
        let standby = datacenter.create_session(number + 1, None).await;
        let primary = datacenter.create_session(number, Some(STOPPED_AFTER / 2)).await;
        assert!(datacenter.acquire(&primary).await);
        sleep(LOOP_WAIT).await;
        let renewed = Instant::now();
        let response =
            datacenter.replicas[0].call_leader(SessionRenewal::encode_request(&primary).into()).await.unwrap();
        assert_eq!(SessionRenewal::from_bytes(&response), Some(SessionRenewal::Renewed));

        // From now on the primary is unreachable.
        sleep(Duration::from_secs(after)).await;
        datacenter.make_leader(next_leader).await;
        let led = renewed.elapsed();
        while !datacenter.acquire(&standby).await {
            sleep(RENEWAL_PAUSE / 10).await;
        }

        let waited = renewed.elapsed();
        assert!(waited >= STOPPED_AFTER, "two primaries: the next one started after {waited:?}");
        assert!(waited <= led + STOPPED_AFTER + LATE_MAX, "there was no primary for {waited:?}");
        assert!(datacenter.propose(Command::Session(Box::new(SessionChange::Destroy(standby)))).await);
    }
    datacenter.stop_servers().await;
}

/// If the leader fails before an expiry is committed, the session survives, so it must not be reported as gone earlier.
#[tokio::test(start_paused = true)]
async fn a_session_is_not_reported_as_expired_before_that_is_committed() {
    let datacenter = SimulatedDatacenter::bootstrap().await;
    datacenter.make_leader(0).await;
    let leader = &datacenter.replicas[0];
    let id = datacenter.create_session(1, Some(TTL)).await;
    datacenter.renew_session(&id, RENEWAL_PAUSE).await;

    // No entry can be committed, while heartbeats are still acknowledged.
    let last_log = leader.cluster().last_log;
    datacenter.fabric.drop_responses(RaftMethod::AppendEntries, u32::MAX);
    while leader.cluster().last_log == last_log {
        sleep(Duration::from_millis(10)).await;
    }

    let response = leader.call_leader(SessionRenewal::encode_request(&id).into()).await;
    assert!(response.is_err(), "{response:?} for a session that still exists");
    datacenter.fabric.clear_faults();
    let response = leader.call_leader(SessionRenewal::encode_request(&id).into()).await.unwrap();
    assert_eq!(SessionRenewal::from_bytes(&response), Some(SessionRenewal::Unknown));
    datacenter.stop_servers().await;
}
