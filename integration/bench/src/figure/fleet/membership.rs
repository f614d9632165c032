//! The cost of many members: real agents that start at once, and reads and failures in a large simulated pool.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::{ClusterSettings, Request, TestCluster, merge_json};

use super::block_on;
use super::deployment::{Deployment, SOURCE, settings};
use super::simulated_members::SimulatedMembers;
use crate::figure::Readings;
use crate::load::{self, LoadProfile};
use crate::process;
use crate::record::{Measure, median};
use crate::server::Program;
use crate::wire::{self, TOKEN};

/// The real members of a large pool: one server and one client agent.
const REAL_MEMBERS: usize = 2;
/// The service that each starting agent has in its configuration.
const SERVICE: &str = "started";
/// The interval between reads of the catalog, which are large and cost the server CPU time.
const COUNT_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a wait for the catalog is abandoned.
const COUNT_LIMIT: Duration = Duration::from_secs(120);
/// Time for the gossip about new members to subside.
const SETTLE: Duration = Duration::from_secs(5);
/// Keys are always read on a server.
const KEY: &str = "/v1/kv/forwarded";
const READ_ROUNDS: usize = 5;
const READ_PROFILE: LoadProfile = LoadProfile { clients: 16, duration: Duration::from_secs(2), rate: None };

const START_TIME: Measure = Measure::lower("agents start at once: until all are healthy", "s");
const START_MISSING: Measure = Measure::lower("agents start at once: not healthy after 120 s", "agents");
const START_ELECTIONS: Measure = Measure::lower("agents start at once: elections", "terms");
const READ_SMALL: Measure = Measure::lower("forwarded read, 2 members: agent CPU time", "µs/request");
const READ_LARGE: Measure = Measure::lower("forwarded read, large pool: agent CPU time", "µs/request");
const READ_RATIO: Measure = Measure::lower("forwarded read: agent CPU time, large pool ÷ 2 members", "ratio");
const FAILURE_TIME: Measure = Measure::lower("a third of the members fail: until all are critical", "s");
const FAILURE_CPU: Measure = Measure::lower("a third of the members fail: server CPU time", "s");

/// Starts `count` client agents at once, next to three running servers.
pub(super) fn agent_start(program: &Program, count: usize) -> Result<Readings> {
    let mut settings = settings(program, &[3], 0);
    // The defaults of the settings that the harness changes.
    let limits = json!({"http_max_conns_per_client": 200, "rpc_max_conns_per_client": 100});
    let defaults = json!({"performance": {"raft_multiplier": 5}, "retry_interval": "30s", "limits": limits});
    merge_json(&mut settings.configuration, &defaults);
    let mut agents = ClusterSettings {
        program: program.under_test(),
        servers: 0,
        clients: count,
        configuration: settings.configuration.clone(),
        ..ClusterSettings::default()
    };
    let deployment = Deployment::start_with(settings)?;
    let servers = deployment.local();
    let gossip_address = |server| (servers.http(server).ip(), servers.location(server).ports.serf_lan);
    let join: Vec<_> = servers.servers().map(gossip_address).map(|(host, port)| format!("{host}:{port}")).collect();
    merge_json(&mut agents.configuration, &json!({"retry_join": join, "services": [{"name": SERVICE, "port": 80}]}));
    let credentials = (0..count).map(|number| create_credentials(&deployment, number)).collect::<Result<Vec<_>>>()?;
    let locations = agents.locations()?;

    let term = servers.term(servers.wait_leader()?)?;
    let started = Instant::now();
    let agents = TestCluster::launch(agents, locations, &credentials)?;
    // A read fails during an election.
    let missing = count_down(started, || Ok(count - healthy_agents(servers).unwrap_or(0)))?;
    let elapsed = started.elapsed();
    drop(agents);

    let elections = servers.term(servers.wait_leader()?)? - term;
    let mut readings = vec![(START_MISSING, missing as f64), (START_ELECTIONS, elections as f64)];
    readings.extend((missing == 0).then_some((START_TIME, elapsed.as_secs_f64())));
    Ok(readings)
}

/// Alternates between a pool of two members and one of `members`.
pub(super) fn forwarded_read(program: &Program, members: usize) -> Result<Readings> {
    let small = Deployment::start(program, &[1], 1)?;
    let large = Deployment::start(program, &[1], 1)?;
    let _simulated = grow_pool(&large, members)?;
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..READ_ROUNDS {
        times[0].push(read_time(&small)?);
        times[1].push(read_time(&large)?);
    }
    let [small, large] = times.map(|times| median(&times));
    Ok(vec![(READ_SMALL, small), (READ_LARGE, large), (READ_RATIO, large / small)])
}

/// Silences a third of `members`, and waits until the catalog shows it.
pub(super) fn mass_failure(program: &Program, members: usize) -> Result<Readings> {
    let deployment = Deployment::start(program, &[1], 1)?;
    let simulated = grow_pool(&deployment, members)?;
    let cluster = deployment.local();
    let before = deployment.server_time()?;
    let started = Instant::now();
    let failed = simulated.fail_third();
    let missing = count_down(started, || Ok(failed.abs_diff(list(cluster, "/v1/health/state/critical")?.len())))?;
    let elapsed = started.elapsed();
    let used = deployment.server_time()? - before;
    ensure!(missing == 0, "the number of critical nodes differs from {failed} by {missing} after {elapsed:?}");
    Ok(vec![(FAILURE_TIME, elapsed.as_secs_f64()), (FAILURE_CPU, used.as_secs_f64())])
}

/// Returns the configuration with the certificate and the token of one starting agent.
fn create_credentials(deployment: &Deployment, number: usize) -> Result<Value> {
    let name = format!("agent-{number}");
    let node = json!({"NodeName": name, "Datacenter": SOURCE});
    let token = json!({"NodeIdentities": [node], "ServiceIdentities": [{"ServiceName": SERVICE}]});
    let secret = deployment.create_token(&token)?;
    let tokens = json!({"agent": secret, "default": secret});
    let mut configuration = deployment.federation.authority().client(SOURCE)?.configuration();
    merge_json(&mut configuration, &json!({"node_name": name, "acl": {"tokens": tokens}}));
    Ok(configuration)
}

/// Returns the number of agents that have registered their service, and whose `serfHealth` passes.
fn healthy_agents(servers: &TestCluster) -> Result<usize> {
    let instances = list(servers, &format!("/v1/health/service/{SERVICE}?passing"))?;
    Ok(instances.iter().filter(|instance| instance["Checks"][0]["CheckID"] == "serfHealth").count())
}

/// Adds simulated members until both real ones and the catalog list `members`.
fn grow_pool(deployment: &Deployment, members: usize) -> Result<SimulatedMembers> {
    let cluster = deployment.local();
    let simulated = block_on(SimulatedMembers::start(members - REAL_MEMBERS))?;
    let join = Request::new("PUT", &format!("/v1/agent/join/{}", simulated.address)).header("X-Consul-Token", TOKEN);
    let started = Instant::now();
    for agent in 0..REAL_MEMBERS {
        cluster.send_until_ok(agent, &join)?;
        let missing = count_down(started, || Ok(members - cluster.alive_members(agent)?.len()))?;
        ensure!(missing == 0, "{} lacks {missing} members", cluster.name(agent));
    }
    let missing = count_down(started, || Ok(members - cluster.passing_nodes()?.len()))?;
    ensure!(missing == 0, "the catalog lacks {missing} members");
    sleep(SETTLE);
    Ok(simulated)
}

/// Returns the client agent's CPU time per read in one round, in microseconds.
fn read_time(deployment: &Deployment) -> Result<f64> {
    deployment.put(KEY, &json!(1))?;
    let agent = deployment.local().node(deployment.local().clients().start);
    let request = wire::request("GET", KEY, "");
    let before = process::processor_time(agent.pid())?;
    let reads = load::run(agent.http(), READ_PROFILE, move |_, _| request.clone(), |response| response.status == 200);
    let stats = block_on(reads)?;
    let used = process::processor_time(agent.pid())? - before;
    ensure!(stats.wrong == 0, "{} of {} reads failed", stats.wrong, stats.responses);
    Ok(stats.micros_per_response(used))
}

fn list(cluster: &TestCluster, target: &str) -> Result<Vec<Value>> {
    serde_json::from_slice(&cluster.get(0, target)?.body).with_context(|| format!("{target} returned no list"))
}

/// Polls `missing` until it is zero or [`COUNT_LIMIT`] has passed since `started`, and returns its last value.
fn count_down(started: Instant, mut missing: impl FnMut() -> Result<usize>) -> Result<usize> {
    loop {
        let count = missing()?;
        if count == 0 || started.elapsed() > COUNT_LIMIT {
            return Ok(count);
        }
        sleep(COUNT_INTERVAL);
    }
}
