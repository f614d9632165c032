//! The data set that both servers hold, and the code that loads it.
//!
//! It models small real services: ten instances per service and a hundred per node, each with one passing check, an
//! address, two tags and one metadata pair.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use bytes::Bytes;
use serde_json::{Value, json};

use crate::wire::{Connection, request};

/// Number of instances per service, and so the number of results in each benchmarked response.
pub(crate) const INSTANCES_PER_SERVICE: usize = 10;
/// Number of concurrent clients during loading.
const LOADERS: usize = 64;
/// Timeout for loading, so that a stuck load does not block the remaining benchmarks.
const LOADING_LIMIT: Duration = Duration::from_secs(900);

/// The name of the service that instance `number` belongs to.
pub(crate) fn service_of(number: usize) -> String {
    format!("web-{:05}", number / INSTANCES_PER_SERVICE)
}

/// Returns the body of a catalog registration. Updates change only `port`.
pub(crate) fn registration(service: &str, number: usize, port: u16) -> String {
    registration_on((number / 1000) * 10 + number % 10, service, number, port).to_string()
}

/// Like [`registration`], on the node with this number.
pub(crate) fn registration_on(node: usize, service: &str, number: usize, port: u16) -> Value {
    let id = format!("{service}-{number:06}");
    let host = format!("10.{}.{}.{}", node / 62_500 + 1, (node / 250) % 250, node % 250 + 1);
    json!({
        "Node": format!("node-{node:04}"),
        "Address": host,
        "Service": {
            "ID": id, "Service": service, "Address": host, "Port": port,
            "Tags": ["v1", "primary"], "Meta": {"version": "1.4.2"},
        },
        "Check": {
            "CheckID": format!("service:{id}"), "Name": "Service check", "Status": "passing",
            "Output": "HTTP GET http://10.1.0.1: 200 OK", "ServiceID": id,
        },
    })
}

/// The request that registers instance `number` of the data set.
pub(crate) fn instance(number: usize) -> Bytes {
    let port = 20_000 + (number % 10_000) as u16;
    request("PUT", "/v1/catalog/register", &registration(&service_of(number), number, port))
}

/// Registers instances `from..to` and returns the elapsed time.
pub(crate) async fn load(address: SocketAddr, from: usize, to: usize) -> Result<Duration> {
    send_all(address, from..to, instance).await
}

/// Sends the write for each of `numbers` concurrently and returns the elapsed time.
pub(crate) async fn send_all(
    address: SocketAddr,
    numbers: Range<usize>,
    write: impl Fn(usize) -> Bytes + Copy + Send + 'static,
) -> Result<Duration> {
    let next = Arc::new(AtomicUsize::new(numbers.start));
    let started = Instant::now();
    let mut loaders = tokio::task::JoinSet::new();
    for _ in 0..LOADERS {
        let next = next.clone();
        loaders.spawn(async move {
            let mut connection = Connection::open(address).await?;
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= numbers.end {
                    return Ok(());
                }
                let response = connection.send(&write(number)).await?;
                if response.status != 200 {
                    let text = String::from_utf8_lossy(&response.body).into_owned();
                    bail!("write {number} returned {} {text:.300}", response.status);
                }
            }
        });
    }

    let all = async {
        while let Some(loader) = loaders.join_next().await {
            loader??;
        }
        anyhow::Ok(())
    };
    match tokio::time::timeout(LOADING_LIMIT, all).await {
        Ok(done) => done.map(|()| started.elapsed()),
        Err(_) => bail!("{} writes took longer than {LOADING_LIMIT:?}", numbers.len()),
    }
}
