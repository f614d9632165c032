//! The cost of an idle federation per server: WAN traffic, open connections and CPU time.

mod meter;

use std::collections::BTreeMap;
use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tribune_integration::{Federation, FederationSettings, Member, TestCluster, eventually};

use self::meter::WanMeter;
use super::Readings;
use crate::process;
use crate::record::Measure;
use crate::server::Program;

/// The name of the first datacenter, which all others join.
const HUB: &str = "hub";
/// Federations up to this size have three servers per datacenter by default. Larger ones would overload two cores.
const SMALL_FEDERATION_MAX: usize = 5;
/// Time allowed for all datacenters to discover each other. Gossip can take minutes.
const DISCOVERY_LIMIT: Duration = Duration::from_secs(300);
/// The interval between reads of the member lists: shorter than any failure detection.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(1);
/// The status code for `alive`.
const ALIVE: u64 = 1;

const DISCOVERY: Measure = Measure::lower("idle federation: discovery of all datacenters", "s");
const STATE_CHANGES: Measure = Measure::lower("idle hub and spoke: member state changes", "changes");
const NOT_ALIVE: Measure = Measure::lower("idle hub and spoke: members not alive at the end", "members");
const MESH: [Measure; 3] = [
    Measure::lower("idle server: WAN traffic sent", "kB/min"),
    Measure::lower("idle server: open WAN connections", "connections"),
    Measure::lower("idle server: CPU time", "ms/min"),
];
const HUB_SERVER: [Measure; 3] = [
    Measure::lower("idle hub server: WAN traffic sent", "kB/min"),
    Measure::lower("idle hub server: open WAN connections", "connections"),
    Measure::lower("idle hub server: CPU time", "ms/min"),
];
const SPOKE_SERVER: [Measure; 3] = [
    Measure::lower("idle spoke server: WAN traffic sent", "kB/min"),
    Measure::lower("idle spoke server: open WAN connections", "connections"),
    Measure::lower("idle spoke server: CPU time", "ms/min"),
];

/// Options for the `wan-idle` benchmark.
#[derive(Debug, clap::Args)]
pub(crate) struct IdleArguments {
    /// Numbers of datacenters at which wan-idle measures
    #[arg(long, value_delimiter = ',', default_value = "5,20,50", value_parser = clap::value_parser!(u8).range(2..))]
    pub(crate) datacenters: Vec<u8>,
    /// Servers per datacenter in wan-idle (default: 3 with up to 5 datacenters, otherwise 1)
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..))]
    datacenter_servers: Option<u8>,
    /// Which datacenters reach each other in wan-idle
    #[arg(long, default_value = "mesh")]
    topology: Topology,
    /// Seconds that wan-idle waits between discovery and the measurement
    #[arg(long, default_value_t = 20)]
    settle_seconds: u64,
    /// Seconds for which wan-idle measures
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    idle_seconds: u64,
}

/// Which datacenters reach each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Topology {
    /// Every datacenter reaches every other.
    Mesh,
    /// The others reach only the first, and set `federation.via`.
    Hub,
}

/// The status codes of the WAN members, by observing datacenter and member name.
type MemberStates = BTreeMap<(String, String), u64>;

/// Starts a federation of `size` datacenters and measures it while it is idle.
pub(crate) fn once(program: &Program, size: usize, arguments: &IdleArguments) -> Result<Readings> {
    let has_hub = arguments.topology == Topology::Hub;
    ensure!(!(has_hub && program.under_test().is_consul()), "Consul needs every server to reach every other");
    let servers = arguments.datacenter_servers.map_or(if size <= SMALL_FEDERATION_MAX { 3 } else { 1 }, usize::from);
    let meter = WanMeter::create(size, servers, arguments.topology)?;
    let mut federation = launch(program, &meter, arguments.topology)?;
    let mut readings = vec![(DISCOVERY, wait_for_discovery(&federation)?.as_secs_f64())];
    for number in 0..size {
        federation.dc_mut(number).wait_formed()?;
    }
    sleep(Duration::from_secs(arguments.settle_seconds));

    let bytes_before = meter.sent_bytes()?;
    let cpu_before = cpu_ms(&federation)?;
    let started = Instant::now();
    let duration = Duration::from_secs(arguments.idle_seconds);
    if has_hub {
        readings.extend(watch_members([federation.dc(0), federation.dc(size - 1)], duration)?);
    } else {
        sleep(duration);
    }
    let bytes = meter.sent_bytes()?;
    let cpu = cpu_ms(&federation)?;
    let connections = meter.connections()?;
    let minutes = started.elapsed().as_secs_f64() / 60.0;

    let all = size * servers;
    let groups =
        if has_hub { vec![(HUB_SERVER, 0..servers), (SPOKE_SERVER, servers..all)] } else { vec![(MESH, 0..all)] };
    for (measures, group) in groups {
        let per_minute = |after: &[f64], before: &[f64]| (mean(after, &group) - mean(before, &group)) / minutes;
        let values =
            [per_minute(&bytes, &bytes_before) / 1000.0, mean(&connections, &group), per_minute(&cpu, &cpu_before)];
        readings.extend(measures.into_iter().zip(values));
    }
    Ok(readings)
}

fn launch(program: &Program, meter: &WanMeter, topology: Topology) -> Result<Federation> {
    let members = meter.datacenters().enumerate().map(|(number, hosts)| {
        let name = if number == 0 { HUB.to_owned() } else { format!("dc{number}") };
        let member = Member { hosts: hosts.to_vec(), ..Member::new(&name, hosts.len(), 0) };
        match (number, topology) {
            (0, _) => member.joining(&[]),
            (_, Topology::Mesh) => member.joining(&[0]),
            (_, Topology::Hub) => member.joining(&[0]).configured(&json!({"federation": {"via": [HUB]}})),
        }
    });
    // The default of both binaries, which the harness would shorten.
    let configuration = json!({"performance": {"raft_multiplier": 5}});
    let members = members.collect();
    Federation::launch(FederationSettings { program: program.under_test(), members, configuration, linked: false })
}

/// Returns all servers, in the order of the meter's hosts.
fn servers_of(federation: &Federation) -> impl Iterator<Item = (&TestCluster, usize)> {
    federation.dcs().iter().flat_map(|cluster| cluster.servers().map(move |server| (cluster, server)))
}

/// Returns the time until every server lists every datacenter. Polls one server at a time, to spare the CPU.
fn wait_for_discovery(federation: &Federation) -> Result<Duration> {
    let started = Instant::now();
    for (cluster, server) in servers_of(federation) {
        let description = format!("{} lists all datacenters", cluster.name(server));
        let listed = eventually(&description, DISCOVERY_LIMIT.saturating_sub(started.elapsed()), || {
            let names = cluster.get(server, "/v1/catalog/datacenters").and_then(|response| response.json());
            Ok(names.is_ok_and(|names| names.as_array().map(Vec::len) == Some(federation.dcs().len())))
        });
        listed.with_context(|| cluster.node(server).log_tail())?;
    }
    Ok(started.elapsed())
}

/// Returns the CPU time that each server has used so far.
fn cpu_ms(federation: &Federation) -> Result<Vec<f64>> {
    let times = servers_of(federation).map(|(cluster, server)| process::processor_time(cluster.node(server).pid()));
    times.map(|time| Ok(time?.as_secs_f64() * 1000.0)).collect()
}

/// Counts the changes in the member lists of the observers.
fn watch_members(observers: [&TestCluster; 2], duration: Duration) -> Result<Readings> {
    let started = Instant::now();
    let mut known = member_states(observers)?;
    let mut changes = 0;
    while started.elapsed() < duration {
        sleep(MEMBERS_INTERVAL);
        let states = member_states(observers)?;
        changes += states.iter().filter(|(member, status)| known.get(*member) != Some(*status)).count();
        changes += known.keys().filter(|member| !states.contains_key(*member)).count();
        known = states;
    }
    let not_alive = known.values().filter(|status| **status != ALIVE).count();
    Ok(vec![(STATE_CHANGES, changes as f64), (NOT_ALIVE, not_alive as f64)])
}

fn member_states(observers: [&TestCluster; 2]) -> Result<MemberStates> {
    let mut states = MemberStates::new();
    for observer in observers {
        let members = observer.get(0, "/v1/agent/members?wan=1")?.json()?;
        for member in members.as_array().context("members response is not a list")? {
            let status = member["Status"].as_u64().context("member has no status")?;
            states.insert((observer.datacenter().to_owned(), member["Name"].to_string()), status);
        }
    }
    Ok(states)
}

fn mean(values: &[f64], group: &Range<usize>) -> f64 {
    values[group.clone()].iter().sum::<f64>() / group.len() as f64
}
