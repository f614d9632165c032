//! Catch-up benchmark: time from starting a server with an empty data directory until it holds all data, and the impact
//! on concurrent writers.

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

const FILLED: Measure = Measure::lower("3 servers: catch-up of a follower with an empty disk", "s");
const WRITES: Measure = Measure::higher("3 servers: registrations during catch-up, 64 clients", "% of baseline");
/// Timeout for the catch-up.
const LIMIT: Duration = Duration::from_secs(240);

/// Wipes and restarts a follower twice, first while idle and then under write load. Leaves the cluster fully formed.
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

/// Restarts a follower without its data and returns its index.
fn wipe_follower(cluster: &mut TestCluster) -> Result<usize> {
    tokio::task::block_in_place(|| {
        let follower = *cluster.followers()?.first().context("no follower found")?;
        cluster.kill(follower)?;
        std::fs::remove_dir_all(cluster.node(follower).data_dir())?;
        cluster.node_mut(follower).relaunch()?;
        Ok(follower)
    })
}

/// Measures the time until the follower reaches the leader's current applied index. Returns once it is a voter again.
async fn wait_until_filled(cluster: &mut TestCluster, leader: SocketAddr, follower: usize) -> Result<Duration> {
    let started = Instant::now();
    let all = applied(leader).await?;
    // Requests fail while the follower is starting.
    while applied(cluster.http(follower)).await.unwrap_or_default() < all {
        if started.elapsed() > LIMIT {
            bail!("follower did not catch up within {LIMIT:?}; {}", cluster.node(follower).log_tail());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let took = started.elapsed();
    tokio::task::block_in_place(|| cluster.wait_formed().and_then(|_| cluster.wait_voting(follower, LIMIT)))?;
    Ok(took)
}

async fn registrations_per_second(leader: SocketAddr, duration: Duration) -> Result<f64> {
    let profile = LoadProfile { clients: MANY, duration, rate: None };
    let salt = salt()?;
    run(leader, profile, move |client, iteration| catalog(client, iteration, salt)).await
}

/// Returns the server's applied log index. Ordinary reads cannot show progress, because Consul forwards them to the
/// leader while it has no data.
async fn applied(server: SocketAddr) -> Result<u64> {
    let response = Connection::open(server).await?.send(&request("GET", "/v1/agent/self", "")).await?;
    let agent_info: Value = serde_json::from_slice(&response.body)?;
    let applied = agent_info["Stats"]["raft"]["applied_index"].as_str().context("no applied_index")?;
    Ok(applied.parse()?)
}
