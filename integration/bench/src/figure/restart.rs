//! Restart benchmark: time from `kill -9` and restart on the same data to the first correct response.

use std::time::Duration;

use anyhow::Result;

use crate::dataset::{INSTANCES_PER_SERVICE, service_of};
use crate::record::Measure;
use crate::server::Server;

/// Seconds until a query for an existing service returns all of its instances.
pub(crate) const SERVING: Measure = Measure::lower("restart to first correct response", "s");
/// Timeout for the restart. A timeout is recorded as this value.
pub(crate) const LIMIT: Duration = Duration::from_secs(240);

/// Restarts `server` once and returns the elapsed seconds, or [`LIMIT`] on timeout.
pub(crate) async fn once(server: &mut Server, instances: usize) -> Result<f64> {
    server.restart()?;
    let path = format!("/v1/health/service/{}?passing", service_of(instances - 1));
    let whole = |body: &[u8]| {
        serde_json::from_slice::<Vec<serde_json::Value>>(body).is_ok_and(|found| found.len() == INSTANCES_PER_SERVICE)
    };
    let waited = server.wait_until("a complete response", LIMIT, &path, |response| whole(&response.body)).await;
    Ok(waited.unwrap_or(LIMIT).as_secs_f64())
}
