//! Checks that client histories are linearizable while servers are killed, paused and partitioned. Writes without a
//! definite response have an unknown outcome.
//!
//! `TRIBUNE_CHAOS_SECONDS` sets the duration of each run. Consul's default reads are not linearizable when a leader is
//! paused or partitioned, so only consistent reads are used against it. A run that substitutes stale reads verifies
//! that the checks detect violations.

mod faults;
mod kv;
mod locks;
mod registrations;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::json;
use tribune_integration::linear::{Event, Model, Verdict, check};
use tribune_integration::{ClusterSettings, Network, Program, Request, Response, SetOnDrop, SmallDisk, TestCluster};

use faults::FaultInjector;

const SERVERS: usize = 3;
const CLIENTS: usize = 6;
const SECONDS: u64 = 15;
/// Objects that clients use at one time.
const OBJECTS: u64 = 4;
/// After this time clients switch to fresh objects, so that no history grows too long to check.
const EPOCH: Duration = Duration::from_secs(4);
/// A request that takes longer has an unknown outcome. Shorter than a fault, so that many have.
const REQUEST_LIMIT: Duration = Duration::from_secs(2);
/// Pause of a client between two requests, at most; ten times that after a failure.
const PAUSE_MS_MAX: u64 = 12;
/// Share of histories that may be too complex to judge.
const UNDECIDED_MAX: f64 = 0.1;

/// The outcome reported to a client.
enum CallOutcome<C> {
    /// This, for certain.
    Known(C),
    /// Nothing certain about a call that may change something.
    Unknown(C),
    /// Nothing, and nothing can have changed.
    NoEffect,
}

/// One server as a client sees it for one request.
struct ChaosEndpoint {
    server: SocketAddr,
    /// The ways to read, one of which is chosen each time.
    reads: &'static [&'static str],
}

const CONSISTENT: &[&str] = &["?consistent"];
const DEFAULT_TOO: &[&str] = &["?consistent", ""];
/// Not linearizable: for the test of these tests.
const STALE: &[&str] = &["?stale"];

/// The histories of all objects, by name.
type Histories<C> = BTreeMap<String, Vec<Event<C>>>;

/// Three servers, in namespaces and on small disks. The servers end before those do.
struct ChaosCluster {
    cluster: TestCluster,
    network: Network,
    disks: Vec<SmallDisk>,
    /// Runs so far: each has objects of its own.
    count: usize,
}

/// State shared by the clients of one run.
struct ChaosRun {
    number: usize,
    servers: Vec<SocketAddr>,
    reads: &'static [&'static str],
    started: Instant,
    stopped: AtomicBool,
}

impl ChaosCluster {
    fn start() -> Self {
        let network = Network::create(SERVERS).unwrap();
        let hosts = network.hosts().to_vec();
        let disks: Vec<_> = (0..SERVERS).map(|_| SmallDisk::mount().unwrap()).collect();
        let settings = ClusterSettings {
            servers: SERVERS,
            hosts,
            data_dirs: disks.iter().map(SmallDisk::data_dir).collect(),
            // Make servers restart from snapshots and install those of their peers.
            configuration: json!({
                "raft_snapshot_threshold": 50, "raft_trailing_logs": 20, "raft_snapshot_interval": "1s",
            }),
            ..ClusterSettings::default()
        };
        Self { cluster: TestCluster::start_with(settings).unwrap(), network, disks, count: 0 }
    }

    /// Runs clients under fault injection and checks that their history is linearizable.
    fn check_linearizable<M, C>(&mut self, new_client: impl Fn(usize) -> C + Sync)
    where
        M: Model,
        M::Call: Debug + Clone + Send,
        C: FnMut(&ChaosEndpoint, &str) -> CallOutcome<M::Call>,
    {
        let reads = if Program::under_test().is_consul() { CONSISTENT } else { DEFAULT_TOO };
        match self.check_with_reads::<M, C>(reads, new_client) {
            Ok(summary) => println!("{summary}"),
            Err(violation) => panic!("{violation}"),
        }
    }

    /// Like `check_linearizable`, with the given reads. Returns the history or the violation.
    fn check_with_reads<M, C>(
        &mut self,
        reads: &'static [&'static str],
        new_client: impl Fn(usize) -> C + Sync,
    ) -> Result<String, String>
    where
        M: Model,
        M::Call: Debug + Clone + Send,
        C: FnMut(&ChaosEndpoint, &str) -> CallOutcome<M::Call>,
    {
        let seconds = std::env::var("TRIBUNE_CHAOS_SECONDS").map_or(SECONDS, |text| text.parse().unwrap());
        self.count += 1;
        let run = ChaosRun {
            number: self.count,
            servers: self.cluster.server_addresses(),
            reads,
            started: Instant::now(),
            stopped: AtomicBool::new(false),
        };

        let histories = Mutex::new(Histories::new());
        let events = thread::scope(|scope| {
            for client in 0..CLIENTS {
                let run = &run;
                let histories = &histories;
                let new_client = &new_client;
                scope.spawn(move || run_client::<M, C>(new_client(client), run, histories));
            }
            let _until = SetOnDrop(&run.stopped);
            tribune_integration::eventually("all servers have a snapshot", crate::LIMIT, || Ok(self.has_snapshots()))
                .unwrap();
            let mut faults = FaultInjector::new(&mut self.cluster, &self.network, &self.disks);
            faults.inject_for(Duration::from_secs(seconds));
            faults.events().to_owned()
        });

        assert!(self.has_snapshots(), "a server has no snapshot, so restarting from one was not tested");
        let histories = histories.into_inner().unwrap();
        check_histories::<M>(&histories, &events)
    }

    fn has_snapshots(&self) -> bool {
        self.cluster.servers().all(|server| {
            let agent_info = self.cluster.node(server).json("/v1/agent/self").unwrap();
            agent_info["Stats"]["raft"]["last_snapshot_index"].as_str().is_some_and(|index| index != "0")
        })
    }
}

/// One client until the run is over.
fn run_client<M, C>(mut client: C, run: &ChaosRun, histories: &Mutex<Histories<M::Call>>)
where
    M: Model,
    C: FnMut(&ChaosEndpoint, &str) -> CallOutcome<M::Call>,
{
    let ChaosRun { number, servers, reads, started, stopped } = run;
    let mut random = rand::rng();
    let clock = || u64::try_from(started.elapsed().as_nanos()).unwrap();
    while !stopped.load(Ordering::Relaxed) {
        let epoch = started.elapsed().as_nanos() / EPOCH.as_nanos();
        let object = format!("chaos-{number}-{epoch}-{}", random.random_range(0..OBJECTS));
        let endpoint = ChaosEndpoint { server: *servers.choose(&mut random).unwrap(), reads };
        let sent = clock();
        let outcome = client(&endpoint, &object);
        let event = match outcome {
            CallOutcome::Known(call) => Some(Event { call, sent, completed: Some(clock()) }),
            CallOutcome::Unknown(call) => Some(Event { call, sent, completed: None }),
            CallOutcome::NoEffect => None,
        };
        let failed = event.as_ref().is_none_or(|event| event.completed.is_none());
        if let Some(event) = event {
            histories.lock().unwrap().entry(object).or_default().push(event);
        }
        let pause = random.random_range(0..=PAUSE_MS_MAX) * if failed { 10 } else { 1 };
        thread::sleep(Duration::from_millis(pause));
    }
}

fn check_histories<M>(histories: &Histories<M::Call>, faults: &[String]) -> Result<String, String>
where
    M: Model,
    M::Call: Debug + Clone,
{
    let known = |event: &&Event<M::Call>| event.completed.is_some();
    let (all, completed): (usize, usize) = histories.values().fold((0, 0), |(all, completed), history| {
        (all + history.len(), completed + history.iter().filter(known).count())
    });
    let mut undecided = 0;
    for (object, history) in histories {
        match check::<M>(history) {
            Verdict::Linearizable => {}
            Verdict::Undecided => undecided += 1,
            Verdict::Violated(call) => {
                let call = &history[call];
                let lines = format_history(history);
                return Err(format!(
                    "{object} is not linearizable, look at {call:#?} in\n{lines}\nfaults: {faults:#?}"
                ));
            }
        }
    }

    let summary = format!(
        "{} objects, {all} calls, {completed} answered, {undecided} objects undecided, faults: {faults:#?}",
        histories.len()
    );
    if completed <= all / 4 {
        return Err(format!("too few answers, the run tests nothing: {summary}"));
    }
    if undecided as f64 > histories.len() as f64 * UNDECIDED_MAX {
        return Err(format!("too many histories are too complex to judge: {summary}"));
    }
    Ok(summary)
}

/// A history as lines, in the order of sending.
fn format_history<C: Debug + Clone>(history: &[Event<C>]) -> String {
    let mut sorted = history.to_vec();
    sorted.sort_by_key(|event| event.sent);
    let micros = |nanos: u64| nanos / 1000;
    let lines = sorted.iter().map(|Event { call, sent, completed }| {
        let completed = completed.map_or("?".to_owned(), |completed| micros(completed).to_string());
        format!("{:>10} – {completed:>10} {call:?}\n", micros(*sent))
    });
    lines.collect()
}

impl ChaosEndpoint {
    /// Sends a read. Returns `None` without a successful response.
    fn read(&self, target: &str) -> Option<Response> {
        let consistency = self.reads.choose(&mut rand::rng())?;
        let request = Request::new("GET", &format!("{target}{consistency}"));
        let response = request.send_within(self.server, REQUEST_LIMIT).ok()?;
        matches!(response.status, 200 | 404).then_some(response)
    }

    /// Sends a write. The outcome is its successful response, unknown, or definitely not applied.
    fn write(&self, method: &str, target: &str, body: &str) -> WriteOutcome {
        match Request::new(method, target).body(body).send_within(self.server, REQUEST_LIMIT) {
            Ok(response) if response.status == 200 => WriteOutcome::Completed(response.text().trim() == "true"),
            Ok(_) => WriteOutcome::Unknown,
            Err(error) if format!("{error:#}").contains("Connection refused") => WriteOutcome::NotSent,
            Err(_) => WriteOutcome::Unknown,
        }
    }
}

enum WriteOutcome {
    Completed(bool),
    Unknown,
    NotSent,
}
