//! A server that lost its disk: from its start with an empty folder to the first whole answer from its own data,
//! and what that costs those who write meanwhile.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::Value;
use tribune_integration::TestCluster;

use super::Readings;
use super::register::{MANY, catalog, run, salt};
use crate::dataset;
use crate::load::LoadProfile;
use crate::record::Measure;
use crate::wire::{Connection, request};

const FILLED: Measure = Measure::lower("3 servers: a follower with an empty disk has all", "s");
const WRITES: Measure = Measure::higher("3 servers: registrations while it gets them, 64 clients", "% of before");
/// Longest time until it has.
const LIMIT: Duration = Duration::from_secs(240);

/// One follower starts anew, first in quiet and then beside writers. Afterwards the datacenter is whole.
pub(super) async fn round(cluster: &mut TestCluster, instances: usize) -> Result<Readings> {
    let leader = cluster.http(tokio::task::block_in_place(|| cluster.wait_leader())?);
    let last = request("GET", &format!("/v1/catalog/service/{}", dataset::service_of(instances - 1)), "");
    if Connection::open(leader).await?.send(&last).await?.body.starts_with(b"[]") {
        dataset::load(leader, 0, instances).await?;
    }
    let follower = wipe_follower(cluster)?;
    let took = wait_until_filled(cluster, leader, follower).await?;

    let before = registrations_per_second(leader, took).await?;
    let follower = wipe_follower(cluster)?;
    let meanwhile = registrations_per_second(leader, took).await?;
    wait_until_filled(cluster, leader, follower).await?;
    Ok(vec![(FILLED, took.as_secs_f64()), (WRITES, 100.0 * meanwhile / before)])
}

/// Starts a follower again without its data, and says which.
fn wipe_follower(cluster: &mut TestCluster) -> Result<usize> {
    tokio::task::block_in_place(|| {
        let follower = *cluster.followers()?.first().context("there is no follower")?;
        cluster.kill(follower)?;
        std::fs::remove_dir_all(cluster.node(follower).data_dir())?;
        cluster.node_mut(follower).relaunch()?;
        Ok(follower)
    })
}

/// How long it takes until the follower has what the leader has now. Returns when it votes again.
async fn wait_until_filled(cluster: &mut TestCluster, leader: SocketAddr, follower: usize) -> Result<Duration> {
    let (started, all) = (Instant::now(), applied(leader).await?);
    // It does not answer at once.
    while applied(cluster.http(follower)).await.unwrap_or_default() < all {
        if started.elapsed() > LIMIT {
            bail!("it had not all data after {LIMIT:?}; {}", cluster.node(follower).log_tail());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let took = started.elapsed();
    tokio::task::block_in_place(|| cluster.wait_formed().and_then(|_| cluster.wait_voting(follower, LIMIT)))?;
    Ok(took)
}

async fn registrations_per_second(leader: SocketAddr, duration: Duration) -> Result<f64> {
    let (profile, salt) = (LoadProfile { clients: MANY, duration, rate: None }, salt()?);
    run(leader, profile, move |client, turn| catalog(client, turn, salt)).await
}

/// How far the log has been applied at a server. What it answers to others would not tell: Consul has the leader answer
/// while it has no data.
async fn applied(server: SocketAddr) -> Result<u64> {
    let answer = Connection::open(server).await?.send(&request("GET", "/v1/agent/self", "")).await?;
    let about: Value = serde_json::from_slice(&answer.body)?;
    let applied = about["Stats"]["raft"]["applied_index"].as_str().context("no applied_index")?;
    Ok(applied.parse()?)
}
