//! The cost of 5,000 external checks every ten seconds, a tenth of which hang.
//!
//! The limits on CPU and memory apply only with `TRIBUNE_TEST_OPTIMIZED=1`, which says that `TRIBUNE_PROGRAM` is a release
//! build. The servers then have the default election timeout too.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tribune_integration::agent::Agent;
use tribune_integration::eventually;
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, report_measurement, step, wait};

const CHECKS: usize = 5_000;
/// The instances of each service. The first of them hangs.
const INSTANCES: usize = 10;
const HANGING: usize = CHECKS / INSTANCES;
/// With three operations each, this many instances fit into a transaction.
const BATCH: usize = 40;
const OBSERVATION_SECONDS: u64 = 60;
/// Time allowed for the first result of every check to be written.
const SETTLING_MAX: Duration = Duration::from_secs(300);

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn five_thousand_external_checks_cause_no_election_and_no_log_entry() {
    let is_optimized = std::env::var_os("TRIBUNE_TEST_OPTIMIZED").is_some();
    let servers = start_servers(is_optimized);
    let token = servers[0].management_token();
    let address = servers[0].operator().get("/v1/status/leader").unwrap().json().unwrap();
    let leader = servers.iter().find(|server| address == server.rpc().to_string()).unwrap();
    let operator = leader.with_token(&token);
    let (term, _) = step("read the term", || raft_position(&operator));

    // The baseline has an empty catalog, so the extra memory includes the records of the checks.
    let idle_cores = observe(&operator, OBSERVATION_SECONDS / 3);
    let idle_bytes = step("read the memory", || metric(&operator, "process_resident_memory_bytes"));

    let runtime = Runtime::new().unwrap();
    let targets = runtime.block_on(CheckTargets::start());
    for first in (0..CHECKS).step_by(BATCH) {
        let operations: Vec<Value> = (first..first + BATCH).flat_map(|number| targets.registration(number)).collect();
        step("register", || operator.ok("PUT", "/v1/txn", &json!(operations)));
    }
    eventually("every check has its first result", SETTLING_MAX, || {
        // The list is large, and reading it all the time would compete with the probes.
        hold("the leader stays", 2, || operator.get("/v1/status/leader").map(drop));
        let critical = operator.get("/v1/health/state/critical")?.json()?;
        let critical = critical.as_array().context("no list")?;
        Ok(critical.len() == HANGING && critical.iter().all(|check| check["Output"] != ""))
    })
    .unwrap();

    let position = step("read the log's end", || raft_position(&operator));
    assert_eq!(position.0, term, "the registrations or the first results caused an election");
    targets.answered.store(0, Ordering::Relaxed);
    targets.held.store(0, Ordering::Relaxed);
    let busy_cores = observe(&operator, OBSERVATION_SECONDS);
    let answered = targets.answered.load(Ordering::Relaxed);
    let held = targets.held.load(Ordering::Relaxed);
    let cores = busy_cores - idle_cores;
    let megabytes = ((leader.peak_resident_mib() << 20) as f64 - idle_bytes) / 1e6;

    report_measurement("answered probes in a minute", answered, "about 27,000");
    report_measurement("extra CPU of the leader", format!("{cores:.3} cores above {idle_cores:.3}"), "< 0.25");
    report_measurement("extra peak memory", format!("{megabytes:.0} MB above {:.0}", idle_bytes / 1e6), "< 100");
    for server in &servers {
        let now = step("read the log's end", || raft_position(&server.with_token(&token)));
        assert_eq!(now, position, "the term and the last index on {}", server.name);
    }
    // A quiet log proves nothing unless the checks ran. The interval starts when a probe ends, so those that hang for
    // five seconds run four times a minute, and the others six.
    assert!(answered >= 5 * (CHECKS - HANGING), "{answered} probes were answered");
    assert!(held >= 3 * HANGING / 2, "{held} probes were held");
    if is_optimized {
        assert!(cores < 0.25 && megabytes < 100.0, "{cores} cores, {megabytes} MB");
    }
}

fn start_servers(is_optimized: bool) -> [Machine; 3] {
    // Coordinates are the only thing that an idle datacenter writes.
    let mut configuration = json!({"external_checks": {"networks": ["127.0.0.1/32"]}, "disable_coordinates": true});
    if is_optimized {
        configuration["performance"] = json!({"raft_multiplier": 5});
    }
    let machine = |name| Machine::new(name).configured(&configuration);
    let first = machine("server1").initialized();
    let [second, third] = ["server2", "server3"].map(|name| machine(name).joined(&first.invite("-server")));
    wait("all servers vote", || first.has_voters(3));
    [first, second, third]
}

/// Returns the cores that an agent uses over some seconds.
fn observe(agent: &Agent, seconds: u64) -> f64 {
    let cpu_seconds = || step("read the CPU time", || metric(agent, "process_cpu_seconds_total"));
    let before = cpu_seconds();
    let start = Instant::now();
    hold("there is a leader", seconds, || {
        ensure!(agent.get("/v1/status/leader")?.json()? != "", "no leader");
        Ok(())
    });
    (cpu_seconds() - before) / start.elapsed().as_secs_f64()
}

fn metric(agent: &Agent, name: &str) -> Result<f64> {
    let text = agent.get("/v1/agent/metrics?format=prometheus")?.text();
    Ok(text.lines().find_map(|line| line.strip_prefix(name)).context("no such metric")?.trim().parse()?)
}

/// Returns a server's term and the index of its last log entry.
fn raft_position(agent: &Agent) -> Result<(u64, u64)> {
    let own = agent.get("/v1/agent/self")?.json()?;
    let read = |name: &str| anyhow::Ok(own["Stats"]["raft"][name].as_str().context("no such field")?.parse()?);
    Ok((read("term")?, read("last_log_index")?))
}

/// The listeners that the checks probe.
struct CheckTargets {
    /// Several, so that the connections of a minute do not use up the ports.
    healthy: Vec<SocketAddr>,
    /// Accepts connections and never responds.
    mute: SocketAddr,
    /// Has a full accept queue, so that connecting hangs as with a host that is down.
    unreachable: SocketAddr,
    _full_queue: (tokio::net::TcpListener, TcpStream),
    answered: Arc<AtomicUsize>,
    held: Arc<AtomicUsize>,
}

impl CheckTargets {
    async fn start() -> Self {
        let answered = Arc::default();
        let held = Arc::default();
        let response = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
        let healthy = (0..INSTANCES).map(|_| serve(response, &answered)).collect();
        let full = listen(0);
        let unreachable = full.local_addr().unwrap();
        let queued = TcpStream::connect(unreachable).await.unwrap();
        Self { healthy, mute: serve("", &held), unreachable, _full_queue: (full, queued), answered, held }
    }

    /// Returns the operations that register an instance on a node of its own. Half of the checks are HTTP checks.
    fn registration(&self, number: usize) -> [Value; 3] {
        let service = number / INSTANCES;
        let mut definition = match (number % INSTANCES, service % 2) {
            (0, 0) => json!({"HTTP": format!("http://{}/", self.mute)}),
            (0, _) => json!({"TCP": self.unreachable}),
            (instance, 0) => json!({"HTTP": format!("http://{}/", self.healthy[instance])}),
            (instance, _) => json!({"TCP": self.healthy[instance]}),
        };
        definition["Interval"] = json!("10s");
        definition["Timeout"] = json!("5s");
        let node = format!("host-{number}");
        let record = json!({"Node": node, "Address": "127.0.0.1", "Meta": {"external-node": "true"}});
        let instance = json!({"ID": "app", "Service": format!("service-{service}"), "Port": 80});
        let check = json!({"Node": node, "Name": "probe", "ServiceID": "app", "Definition": definition});
        [
            json!({"Node": {"Verb": "set", "Node": record}}),
            json!({"Service": {"Verb": "set", "Node": node, "Service": instance}}),
            json!({"Check": {"Verb": "set", "Check": check}}),
        ]
    }
}

fn listen(backlog: u32) -> tokio::net::TcpListener {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket.listen(backlog).unwrap()
}

/// Counts connections, sends `response` to each request, and keeps a connection until the server closes it.
fn serve(response: &'static str, connections: &Arc<AtomicUsize>) -> SocketAddr {
    let listener = listen(1024);
    let address = listener.local_addr().unwrap();
    let connections = connections.clone();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            connections.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                while let Ok(1..) = stream.read(&mut [0; 1024]).await {
                    // A server that has closed the connection has ended its probe.
                    let _ = stream.write_all(response.as_bytes()).await;
                }
            });
        }
    });
    address
}
