//! HTTP benchmark: health queries for a service of ten instances, in default and stale mode.

use std::collections::HashMap;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use bytes::Bytes;

use super::{LoadOptions, Readings};
use crate::ceiling::BareHyper;
use crate::dataset::{INSTANCES_PER_SERVICE, service_of};
use crate::load::{self, LoadProfile};
use crate::process;
use crate::record::Measure;
use crate::server::Server;
use crate::wire::{Connection, request};

/// Number of concurrent connections, each sending requests sequentially.
const CLIENTS: usize = 16;
/// Number of services queried round-robin. More would only measure the generator's memory.
const SERVICES: usize = 1000;
/// Minimum size of a response with ten instances. A shorter response is wrong.
const BODY_BYTES_MIN: usize = 3000;

const DEFAULT: [Measure; 3] = [
    Measure::higher("HTTP health of 10, default", "requests/s"),
    Measure::lower("HTTP health of 10, default: CPU time", "µs/request"),
    Measure::lower("HTTP health of 10, default: p99 at fixed rate", "ms"),
];
const STALE: [Measure; 3] = [
    Measure::higher("HTTP health of 10, stale", "requests/s"),
    Measure::lower("HTTP health of 10, stale: CPU time", "µs/request"),
    Measure::lower("HTTP health of 10, stale: p99 at fixed rate", "ms"),
];
const OF_HYPER: Measure = Measure::higher("HTTP health of 10, default: relative to bare hyper, same bytes", "%");

pub(super) async fn round(server: &Server, instances: usize, options: &LoadOptions) -> Result<Readings> {
    let ceiling = rate_of_bare_hyper(server, instances, options).await?;
    let default = one_mode(server, instances, options, "").await?;
    let stale = one_mode(server, instances, options, "&stale").await?;
    let of_hyper = (OF_HYPER, 100.0 * default[0] / ceiling);
    Ok(DEFAULT.into_iter().zip(default).chain([of_hyper]).chain(STALE.into_iter().zip(stale)).collect())
}

async fn rate_of_bare_hyper(server: &Server, instances: usize, options: &LoadOptions) -> Result<f64> {
    let requests = requests(instances, "");
    let mut connection = Connection::open(server.http()).await?;
    let mut responses = HashMap::new();
    for (path, request) in paths(instances).zip(&requests) {
        responses.insert(path, connection.record(request).await?);
    }
    let bare = BareHyper::with_responses(responses)?;
    let profile = LoadProfile { clients: CLIENTS, duration: options.duration, rate: None };
    Ok(run(bare.address, profile, requests).await?.per_second())
}

/// Returns the throughput, CPU time per request and p99 latency.
async fn one_mode(server: &Server, instances: usize, options: &LoadOptions, flag: &str) -> Result<[f64; 3]> {
    let requests = requests(instances, flag);
    let first = server.get(&format!("/v1/health/service/{}?passing{flag}", service_of(0))).await?;
    let found = serde_json::from_slice::<Vec<serde_json::Value>>(&first.body)?.len();
    ensure!(found == INSTANCES_PER_SERVICE, "expected {INSTANCES_PER_SERVICE} instances, got {found}");

    let profile = LoadProfile { clients: CLIENTS, duration: options.duration, rate: None };
    let before = process::processor_time(server.pid())?;
    let fast = run(server.http(), profile, requests.clone()).await?;
    let used = process::processor_time(server.pid())? - before;
    let paced = run(server.http(), LoadProfile { rate: Some(options.http_rate), ..profile }, requests).await?;
    let per_request = fast.micros_per_response(used);
    Ok([fast.per_second(), per_request, paced.p99_ms()])
}

async fn run(address: SocketAddr, profile: LoadProfile, requests: Vec<Bytes>) -> Result<load::LoadStats> {
    let count = requests.len();
    let pick = move |client: usize, iteration: u64| requests[(client * 61 + iteration as usize) % count].clone();
    let stats =
        load::run(address, profile, pick, |response| response.status == 200 && response.body.len() >= BODY_BYTES_MIN)
            .await?;
    stats.verified()
}

fn requests(instances: usize, flag: &str) -> Vec<Bytes> {
    paths(instances).map(|path| request("GET", &format!("{path}?passing{flag}"), "")).collect()
}

fn paths(instances: usize) -> impl Iterator<Item = String> {
    let services = (instances / INSTANCES_PER_SERVICE).min(SERVICES);
    (0..services).map(|service| format!("/v1/health/service/{}", service_of(service * INSTANCES_PER_SERVICE)))
}
