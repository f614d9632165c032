//! Three servers: durable writes with one client and with many, consistent reads at the leader and at a follower.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use tribune_integration::TestCluster;

use super::kv::{KEYS, fill, put};
use super::register::{MANY, catalog, run, salt};
use super::{LoadOptions, Readings};
use crate::load::{self, LoadProfile};
use crate::process;
use crate::record::Measure;
use crate::wire::request;

const REGISTER_ONE: Measure = Measure::higher("3 servers: catalog register, 1 client", "registrations/s");
const REGISTER_MANY: Measure = Measure::higher("3 servers: catalog register, 64 clients", "registrations/s");
const REGISTER_BYTES: Measure = Measure::lower("3 servers: total written to disk, 64 clients", "bytes/registration");
const PUT_ONE: Measure = Measure::higher("3 servers: KV put, 1 client", "puts/s");
const PUT_MANY: Measure = Measure::higher("3 servers: KV put, 64 clients", "puts/s");
const READ_LEADER: Measure = Measure::higher("3 servers: consistent KV reads, 64 clients, leader", "reads/s");
const READ_FOLLOWER: Measure = Measure::higher("3 servers: consistent KV reads, 64 clients, follower", "reads/s");

pub(super) async fn round(cluster: &TestCluster, options: &LoadOptions) -> Result<Readings> {
    let leader = cluster.http(cluster.leader()?);
    let follower = cluster.followers()?.first().map(|server| cluster.http(*server));
    let follower = follower.context("no follower found")?;
    let salt = salt()?;
    let profile = |clients| LoadProfile { clients, duration: options.duration, rate: None };
    let mut readings = Readings::new();
    let register = move |client: usize, iteration: u64| catalog(client, iteration, salt);
    readings.push((REGISTER_ONE, run(leader, profile(1), register).await?));

    let before = written(cluster)?;
    let stats = load::run(leader, profile(MANY), register, |response| response.status == 200).await?;
    ensure!(stats.wrong == 0, "{} of {} registrations were rejected", stats.wrong, stats.responses);
    readings.push((REGISTER_MANY, stats.per_second()));
    readings.push((REGISTER_BYTES, (written(cluster)? - before) as f64 / stats.responses as f64));
    for (measure, clients) in [(PUT_ONE, 1), (PUT_MANY, MANY)] {
        let put = move |client: usize, iteration: u64| put(client, iteration, salt);
        readings.push((measure, run(leader, profile(clients), put).await?));
    }

    fill(leader).await?;
    for (measure, address) in [(READ_LEADER, leader), (READ_FOLLOWER, follower)] {
        readings.push((measure, run(address, profile(MANY), read).await?));
    }
    Ok(readings)
}

fn read(client: usize, iteration: u64) -> Bytes {
    request("GET", &format!("/v1/kv/bench/{client}/{}?consistent", iteration % KEYS), "")
}

/// Returns the total bytes that the servers have written to disk so far.
pub(super) fn written(cluster: &TestCluster) -> Result<u64> {
    cluster.servers().map(|server| process::written_bytes(cluster.node(server).pid())).sum()
}
