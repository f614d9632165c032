//! Resident memory per instance, compared with the size of the registration itself.

use std::time::Duration;

use anyhow::Result;

use crate::dataset::{registration, service_of};
use crate::process;
use crate::record::Measure;
use crate::server::Server;

/// Growth of resident memory since the server was empty, divided by the instances.
pub(crate) const PER_INSTANCE: Measure = Measure::lower("memory per instance", "bytes");
/// The compact JSON of one registration, for comparison.
pub(crate) const RAW: Measure = Measure::lower("one registration as compact JSON", "bytes");

/// Number of readings to take the median of, because garbage collection makes the resident size fluctuate.
const READINGS: usize = 5;
const BETWEEN: Duration = Duration::from_millis(600);

/// The resident memory of an empty server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Baseline(f64);

impl Baseline {
    pub(crate) async fn take(server: &Server) -> Result<Self> {
        Ok(Self(resident(server).await?))
    }

    /// Returns the bytes above this baseline, divided by `count` instances or watchers.
    pub(crate) async fn growth_per(self, server: &Server, count: usize) -> Result<f64> {
        Ok((resident(server).await? - self.0) / count as f64)
    }

    /// Returns the size of one registration in the data set, in bytes.
    pub(crate) fn raw() -> f64 {
        registration(&service_of(0), 0, 20_000).len() as f64
    }
}

async fn resident(server: &Server) -> Result<f64> {
    let mut readings = Vec::new();
    for _ in 0..READINGS {
        tokio::time::sleep(BETWEEN).await;
        readings.push(process::resident_bytes(server.pid())?);
    }
    readings.sort_unstable();
    Ok(readings[READINGS / 2] as f64)
}
