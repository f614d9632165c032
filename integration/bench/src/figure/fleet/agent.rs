//! The traffic between a client agent and its servers: per change of one instance, and while nothing changes.

use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio::time::timeout;
use tribune_integration::{DnsProbe, Request, XDS_PORT, XdsSubscription};

use super::deployment::{ChangingService, Deployment, PORT, READER, WAIT_LIMIT, poll, read, settings};
use super::meter::SocketMeter;
use super::{block_on, join};
use crate::figure::{Readings, srv_question};
use crate::record::Measure;
use crate::server::Program;

const SERVICE: ChangingService = ChangingService::SPREAD;
/// Number of changes per kind of lookup. The mean is reported.
const CHANGES: u16 = 3;
/// Time for a blocking query to reach a server, or for the rest of a lookup's traffic to pass.
const SETTLE: Duration = Duration::from_millis(500);
/// The idle time: longer than the 30 seconds after which blocking queries between agents are commonly renewed.
const IDLE: Duration = Duration::from_secs(35);

const DNS: Measure = Measure::lower("client agent, one change: DNS", "kB");
const BLOCKING: Measure = Measure::lower("client agent, one change: blocking query", "kB");
const BLOCKING_GZIP: Measure = Measure::lower("client agent, one change: blocking query with gzip", "kB");
const XDS: Measure = Measure::lower("client agent, one change: xDS", "kB");
const AFTER_LOOKUP: Measure = Measure::lower("client agent, 35 idle seconds after one lookup", "kB");
const IDLE_RATE: Measure = Measure::lower("client agent, idle RPC traffic", "bytes/s");

/// Measures each kind of lookup at its own client agent, because an agent may keep following the service.
pub(super) fn change(program: &Program, size: usize) -> Result<Readings> {
    let serves_xds = !program.under_test().is_consul();
    let mut settings = settings(program, &[3], 4);
    if serves_xds {
        settings.configuration["ports"] = json!({"xds": XDS_PORT});
    }
    let deployment = Deployment::start_with(settings)?;
    deployment.load(SERVICE, size)?;
    let first = deployment.local().clients().start;
    let mut readings = vec![
        (BLOCKING, blocking_bytes(&deployment, first, "identity")? / 1000.0),
        (BLOCKING_GZIP, blocking_bytes(&deployment, first + 1, "gzip")? / 1000.0),
        (DNS, dns_bytes(&deployment, first + 2)? / 1000.0),
    ];
    if serves_xds {
        readings.push((XDS, xds_bytes(&deployment, first + 3)? / 1000.0));
    }
    Ok(readings)
}

/// Measures two client agents at once, of which one has looked the service up.
pub(super) fn idle(program: &Program, size: usize) -> Result<Readings> {
    let deployment = Deployment::start(program, &[3], 2)?;
    deployment.load(SERVICE, size)?;
    let first = deployment.local().clients().start;
    look_up(&deployment, first, SERVICE.name)?;
    sleep(SETTLE);

    let meters = [&mut meter(&deployment, first)?, &mut meter(&deployment, first + 1)?];
    let [after_lookup, unused] = SocketMeter::sample_for(meters, IDLE)?;
    Ok(vec![(AFTER_LOOKUP, after_lookup / 1000.0), (IDLE_RATE, unused / IDLE.as_secs_f64())])
}

fn blocking_bytes(deployment: &Deployment, client: usize, encoding: &str) -> Result<f64> {
    let agent = deployment.local().http(client);
    let index_of = |request: Request| {
        let response = request.header("Accept-Encoding", encoding).send_within(agent, WAIT_LIMIT)?;
        ensure!(response.status == 200, "health read returned {}: {}", response.status, response.text());
        ensure!(response.header("Content-Encoding").unwrap_or("identity") == encoding, "response is not {encoding}");
        Ok(response.header("X-Consul-Index").context("response has no X-Consul-Index")?.to_owned())
    };
    let mut index = index_of(read(&SERVICE.health("")))?;
    bytes_per_change(deployment, client, |revision| {
        let request = read(&SERVICE.health(&format!("index={index}")));
        index = thread::scope(|scope| {
            let watcher = scope.spawn(|| index_of(request));
            sleep(SETTLE);
            deployment.change(SERVICE, revision)?;
            join(watcher)
        })?;
        Ok(())
    })
}

/// Tags the changed instance, because an answer for the whole service is truncated and may omit it.
fn dns_bytes(deployment: &Deployment, client: usize) -> Result<f64> {
    bytes_per_change(deployment, client, |revision| {
        let mut instance = SERVICE.instance(0, revision);
        instance["Service"]["Tags"] = json!([format!("r{revision}")]);
        deployment.put("/v1/catalog/register", &instance)?;
        look_up(deployment, client, &format!("r{revision}.{}", SERVICE.name))?;
        look_up(deployment, client, SERVICE.name)
    })
}

fn xds_bytes(deployment: &Deployment, client: usize) -> Result<f64> {
    let open = XdsSubscription::open(deployment.local().http(client), READER, SERVICE.name);
    let mut subscription = block_on(timeout(WAIT_LIMIT, open))??;
    bytes_per_change(deployment, client, |revision| {
        deployment.change(SERVICE, revision)?;
        while !block_on(timeout(WAIT_LIMIT, subscription.next_ports()))??.contains(&(PORT + revision)) {}
        // The agent renews its request to the server after it has responded.
        sleep(SETTLE);
        Ok(())
    })
}

/// Returns the mean traffic of `deliver`, which changes the service to a revision and waits until the agent has it.
/// The first delivery does not count, because it may transfer the whole service.
fn bytes_per_change(deployment: &Deployment, client: usize, mut deliver: impl FnMut(u16) -> Result<()>) -> Result<f64> {
    deliver(1)?;
    sleep(SETTLE);
    let mut meter = meter(deployment, client)?;
    let mut bytes = 0.0;
    for revision in 2..2 + CHANGES {
        deliver(revision)?;
        bytes += meter.sample()?;
    }
    Ok(bytes / f64::from(CHANGES))
}

/// Queries the SRV records of `NAME.service.consul` until there are any.
fn look_up(deployment: &Deployment, client: usize, name: &str) -> Result<()> {
    /// The position of the number of answers in a DNS header.
    const ANSWER_COUNT: std::ops::Range<usize> = 6..8;
    let probe = DnsProbe::new(deployment.local().node(client).dns());
    poll(&format!("DNS has an answer for {name}"), || {
        let answer = probe.datagram(&srv_question(name, None), WAIT_LIMIT)?;
        Ok(answer.is_some_and(|answer| answer.get(ANSWER_COUNT).is_some_and(|count| count != [0, 0])))
    })
}

fn meter(deployment: &Deployment, client: usize) -> Result<SocketMeter> {
    SocketMeter::start(deployment.local(), [client], deployment.federation.dcs())
}
