//! The cost of following other datacenters: WAN bytes and disk writes per change, and the traffic of an idle watcher.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::deployment::{ChangingService, Deployment, READER};
use super::meter::SocketMeter;
use super::watchers::Watchers;
use crate::dataset::INSTANCES_PER_SERVICE;
use crate::figure::Readings;
use crate::figure::cluster::written;
use crate::record::Measure;
use crate::server::Program;

/// Number of changes to the service with one node per instance, during which disk writes are counted too.
const SPREAD_CHANGES: u16 = 20;
/// Number of changes to the service on one node.
const DENSE_CHANGES: u16 = 5;
/// Minimum interval between changes, so that they span several saves of the cache.
const CHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a server has saved its cache, which it does every five seconds.
const SAVE_TIME: Duration = Duration::from_secs(6);
/// The time for which idle traffic is counted: one heartbeat on each link among 20 datacenters.
const IDLE: Duration = Duration::from_secs(30);
/// Time for the traffic of joining, or of a first lookup, to pass.
const SETTLE: Duration = Duration::from_secs(5);

const SPREAD: Measure = Measure::lower("WAN, one change, per receiving server: one node per instance", "kB");
const DENSE: Measure = Measure::lower("WAN, one change, per receiving server: all on one node", "kB");
const DISK: Measure = Measure::lower("WAN, 20 changes, per receiving server: written to disk", "kB");
const LINKS_IDLE: Measure = Measure::lower("WAN traffic of an idle server", "kB/min");
const WATCHER_ADDS: Measure = Measure::lower("WAN traffic added by an idle watcher of _all", "kB/min");

/// Measures three servers that cache two services of another datacenter.
pub(super) fn change(program: &Program, size: usize) -> Result<Readings> {
    let deployment = Deployment::start(program, &[1, 3], 0)?;
    let local = deployment.local();
    for service in [ChangingService::SPREAD, ChangingService::DENSE] {
        deployment.load(service, size)?;
        service.wait_cached(&deployment, 0)?;
    }
    sleep(SAVE_TIME);

    let written_before = written(local)?;
    let spread = bytes_per_change(&deployment, ChangingService::SPREAD, SPREAD_CHANGES)?;
    sleep(SAVE_TIME);
    let disk = (written(local)? - written_before) as f64 / local.servers().len() as f64;
    let dense = bytes_per_change(&deployment, ChangingService::DENSE, DENSE_CHANGES)?;
    Ok(vec![(SPREAD, spread / 1000.0), (DENSE, dense / 1000.0), (DISK, disk / 1000.0)])
}

/// Measures the last of `datacenters` single servers, before and after a client starts watching `_all` there.
pub(super) fn all_watcher(program: &Program, datacenters: usize) -> Result<Readings> {
    let service = ChangingService::SPREAD;
    let deployment = Deployment::start(program, &vec![1; datacenters], 0)?;
    for cluster in deployment.federation.dcs() {
        for number in 0..INSTANCES_PER_SERVICE {
            cluster.node(0).put("/v1/catalog/register", &service.instance(number, 0))?;
        }
    }

    let idle = idle_kb_per_minute(&deployment)?;
    let watchers = Watchers::start(&service.health("dc=_all"), [(deployment.local().http(0), READER.to_owned())])?;
    let watched = idle_kb_per_minute(&deployment)?;
    ensure!(watchers.errors() == 0, "the watcher got an error");
    Ok(vec![(LINKS_IDLE, idle), (WATCHER_ADDS, watched - idle)])
}

fn bytes_per_change(deployment: &Deployment, service: ChangingService, changes: u16) -> Result<f64> {
    let mut meter = meter(deployment)?;
    let mut bytes = 0.0;
    for revision in 1..=changes {
        let started = Instant::now();
        deployment.change(service, revision)?;
        sleep(CHANGE_INTERVAL.saturating_sub(started.elapsed()));
        service.wait_cached(deployment, revision)?;
        bytes += meter.sample()?;
    }
    Ok(bytes / f64::from(changes))
}

fn idle_kb_per_minute(deployment: &Deployment) -> Result<f64> {
    sleep(SETTLE);
    let [bytes] = SocketMeter::sample_for([&mut meter(deployment)?], IDLE)?;
    Ok(bytes / 1000.0 * 60.0 / IDLE.as_secs_f64())
}

/// Starts counting between the local servers and those of all other datacenters.
fn meter(deployment: &Deployment) -> Result<SocketMeter> {
    let all = deployment.federation.dcs();
    SocketMeter::start(deployment.local(), deployment.local().servers(), &all[..all.len() - 1])
}
