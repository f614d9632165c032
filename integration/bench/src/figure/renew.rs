//! Renewal benchmark: 64 clients each renew their own TTL check, without changing it, and their own session.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use serde_json::{Value, json};
use tribune_integration::TestCluster;

use super::cluster::written;
use super::{LoadOptions, Readings};
use crate::load::{self, LoadProfile};
use crate::record::Measure;
use crate::wire::{Connection, request};

const CLIENTS: usize = 64;

const CHECKS: [Measure; 2] = [
    Measure::higher("3 servers: renewals of TTL checks, 64 clients", "renewals/s"),
    Measure::lower("3 servers: total written to disk, TTL checks", "bytes/renewal"),
];
const SESSIONS: [Measure; 2] = [
    Measure::higher("3 servers: renewals of sessions, 64 clients", "renewals/s"),
    Measure::lower("3 servers: total written to disk, sessions", "bytes/renewal"),
];

pub(super) async fn round(cluster: &TestCluster, options: &LoadOptions) -> Result<Readings> {
    let leader = cluster.http(cluster.leader()?);
    let mut connection = Connection::open(leader).await?;
    let mut sessions = Vec::new();
    for client in 0..CLIENTS {
        let check = json!({"Name": format!("renewed-{client}"), "Check": {"TTL": "1h", "Status": "passing"}});
        put(&mut connection, "/v1/agent/service/register", &check).await?;
        let session = json!({"TTL": "86400s", "LockDelay": "0s"});
        let created = put(&mut connection, "/v1/session/create", &session).await?;
        sessions.push(created["ID"].as_str().context("session response has no ID")?.to_owned());
    }

    let check = |client: usize, _: u64| {
        request("PUT", &format!("/v1/agent/check/pass/service:renewed-{client}?note=alive"), "")
    };
    let mut readings = one(cluster, leader, options, CHECKS, check).await?;
    let of = sessions.clone();
    let session = move |client: usize, _: u64| request("PUT", &format!("/v1/session/renew/{}", of[client]), "");
    readings.extend(one(cluster, leader, options, SESSIONS, session).await?);
    for session in sessions {
        put(&mut connection, &format!("/v1/session/destroy/{session}"), &Value::Null).await?;
    }
    Ok(readings)
}

async fn one<R>(
    cluster: &TestCluster,
    address: SocketAddr,
    options: &LoadOptions,
    [rate, bytes]: [Measure; 2],
    renew: R,
) -> Result<Readings>
where
    R: Fn(usize, u64) -> Bytes + Send + Sync + 'static,
{
    let before = written(cluster)?;
    let profile = LoadProfile { clients: CLIENTS, duration: options.duration, rate: None };
    let stats = load::run(address, profile, renew, |response| response.status == 200).await?;
    ensure!(stats.wrong == 0, "{} of {} renewals were rejected", stats.wrong, stats.responses);
    let written = written(cluster)? - before;
    Ok(vec![(rate, stats.per_second()), (bytes, written as f64 / stats.responses as f64)])
}

async fn put(connection: &mut Connection, path: &str, body: &Value) -> Result<Value> {
    let response = connection.send(&request("PUT", path, &body.to_string())).await?;
    ensure!(response.status == 200, "PUT {path}: {} {}", response.status, String::from_utf8_lossy(&response.body));
    Ok(serde_json::from_slice(&response.body).unwrap_or_default())
}
