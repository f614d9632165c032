//! Durable registrations that each change an instance, with one client and with many.
//!
//! Clients cycle through a fixed ring of instances and change the port each time, so that the catalog does not grow
//! during the measurement. The effect of growth is measured by running at several sizes, and during loading.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;
use bytes::Bytes;
use serde_json::json;
use tokio::task::block_in_place;

use super::{LoadOptions, Readings};
use crate::ceiling::{BareHyper, durable_appends_per_second};
use crate::dataset::registration;
use crate::load::{self, LoadProfile};
use crate::record::Measure;
use crate::server::Server;
use crate::wire::request;

/// New instances per second while the data set is loaded by 64 clients.
pub(crate) const LOAD_RATE: Measure = Measure::higher("load: new instances, 64 clients", "registrations/s");
/// Bytes written to disk per loaded instance.
pub(crate) const LOAD_BYTES: Measure = Measure::lower("load: written to disk", "bytes/registration");

pub(super) const MANY: usize = 64;
/// Number of instances that each catalog client cycles through.
const CATALOG_RING: u64 = 16;
/// Number of instances that each agent client cycles through. A real agent has dozens, not thousands.
const AGENT_RING: u64 = 2;

const CATALOG_ONE: Measure = Measure::higher("catalog register, 1 client", "registrations/s");
const OF_DISK: Measure = Measure::higher("catalog register, 1 client: relative to the disk's fsync rate", "%");
const HYPER_ONE: Measure = Measure::higher("bare hyper with a durable append, 1 client", "requests/s");
const HYPER_OF_DISK: Measure = Measure::higher("bare hyper, 1 client: relative to the disk's fsync rate", "%");
pub(crate) const CATALOG_MANY: Measure = Measure::higher("catalog register, 64 clients", "registrations/s");
const AGENT_ONE: Measure = Measure::higher("agent register, 1 client", "registrations/s");
const AGENT_MANY: Measure = Measure::higher("agent register, 64 clients", "registrations/s");

pub(super) async fn round(server: &Server, options: &LoadOptions) -> Result<Readings> {
    let salt = salt()?;
    let profile = |clients| LoadProfile { clients, duration: options.duration, rate: None };
    let register =
        |address, clients| run(address, profile(clients), move |client, iteration| catalog(client, iteration, salt));
    let disk = block_in_place(|| durable_appends_per_second(options.duration))?;
    let bare = block_in_place(BareHyper::appending)?;
    let hyper = register(bare.address, 1).await?;
    let one = register(server.http(), 1).await?;
    let many = register(server.http(), MANY).await?;
    let mut readings = vec![
        (CATALOG_ONE, one),
        (OF_DISK, 100.0 * one / disk),
        (HYPER_ONE, hyper),
        (HYPER_OF_DISK, 100.0 * hyper / disk),
        (CATALOG_MANY, many),
    ];
    for (measure, clients) in [(AGENT_ONE, 1), (AGENT_MANY, MANY)] {
        let rate =
            run(server.http(), profile(clients), move |client, iteration| agent(client, iteration, salt)).await?;
        readings.push((measure, rate));
    }
    Ok(readings)
}

/// Returns a port offset that differs from the previous round's, so that every write is a change.
pub(super) fn salt() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64)
}

pub(super) async fn run<R>(address: SocketAddr, profile: LoadProfile, request: R) -> Result<f64>
where
    R: Fn(usize, u64) -> Bytes + Send + Sync + 'static,
{
    let stats = load::run(address, profile, request, |response| response.status == 200).await?;
    Ok(stats.verified()?.per_second())
}

fn port(iteration: u64, ring: u64, salt: u64) -> u16 {
    1024 + ((iteration / ring + salt) % 60_000) as u16
}

pub(super) fn catalog(client: usize, iteration: u64, salt: u64) -> Bytes {
    let number = client * CATALOG_RING as usize + (iteration % CATALOG_RING) as usize;
    let service = format!("ring-{:04}", number / 10);
    request("PUT", "/v1/catalog/register", &registration(&service, number, port(iteration, CATALOG_RING, salt)))
}

fn agent(client: usize, iteration: u64, salt: u64) -> Bytes {
    let id = format!("own-{client:02}-{}", iteration % AGENT_RING);
    let body = json!({
        "Name": format!("own-{client:02}"), "ID": id, "Port": port(iteration, AGENT_RING, salt),
        "Tags": ["v1", "primary"], "Meta": {"version": "1.4.2"},
        "Check": {"TTL": "1h", "Status": "passing"},
    });
    request("PUT", "/v1/agent/service/register", &body.to_string())
}
