//! Durable KV puts that each change the value, with one client and with many.

use std::net::SocketAddr;

use anyhow::Result;
use bytes::Bytes;

use super::register::{MANY, run, salt};
use super::{LoadOptions, Readings};
use crate::dataset;
use crate::load::LoadProfile;
use crate::record::Measure;
use crate::server::Server;
use crate::wire::request;

/// Number of keys per client, written and read round-robin.
pub(super) const KEYS: u64 = 16;

const PUT_ONE: Measure = Measure::higher("KV put, 1 client", "puts/s");
const PUT_MANY: Measure = Measure::higher("KV put, 64 clients", "puts/s");

pub(super) async fn round(server: &Server, options: &LoadOptions) -> Result<Readings> {
    let mut readings = Readings::new();
    for (measure, clients) in [(PUT_ONE, 1), (PUT_MANY, MANY)] {
        let profile = LoadProfile { clients, duration: options.duration, rate: None };
        let salt = salt()?;
        readings
            .push((measure, run(server.http(), profile, move |client, iteration| put(client, iteration, salt)).await?));
    }
    Ok(readings)
}

/// Writes every key of every client, so that they can be read.
pub(super) async fn fill(address: SocketAddr) -> Result<()> {
    let write = |number: usize| put(number % MANY, (number / MANY) as u64, 0);
    dataset::send_all(address, 0..MANY * KEYS as usize, write).await.map(drop)
}

pub(super) fn put(client: usize, iteration: u64, salt: u64) -> Bytes {
    let body = format!("value {iteration} of client {client} since {salt}");
    request("PUT", &format!("/v1/kv/bench/{client}/{}", iteration % KEYS), &body)
}
