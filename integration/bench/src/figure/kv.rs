//! Durable KV puts that each change the value, with one client and with many.

use anyhow::Result;
use bytes::Bytes;

use super::register::{MANY, run, salt};
use super::{LoadOptions, Readings};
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

pub(super) fn put(client: usize, iteration: u64, salt: u64) -> Bytes {
    let body = format!("value {iteration} of client {client} since {salt}");
    request("PUT", &format!("/v1/kv/bench/{client}/{}", iteration % KEYS), &body)
}
