//! Measures the disks of the servers and the links between them, so that an operator hears of a slow one before it
//! causes an election. No decision of Raft depends on these latencies.
//!
//! Each server times an fsync of a small file, because an idle log writes nothing. The leader collects the results, and
//! times that call. The same rounds keep the quotas current.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::pin::pin;
use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tribune_core::WritePriority;
use tribune_core::autopilot::ServerVitals;

use super::{ErasedReplica, Replica};
use crate::config::ServerInfo;
use crate::transport::RaftMethod;
use crate::wire::VitalsCall;

/// Time between two measurements, and the longest wait for one.
const INTERVAL: Duration = Duration::from_secs(3);
/// The file next to the log whose fsync is timed. Its content is never read.
const PROBE_FILE: &str = "fsync-probe";

/// The latest measurements.
#[derive(Debug, Default)]
pub(super) struct VitalsTable {
    fsync: Mutex<SustainedLatency>,
    /// The report of each follower that responded in the last round, and the round trip to it, by server ID.
    followers: Mutex<BTreeMap<String, (ServerVitals, SustainedLatency)>>,
}

/// The last samples of a latency. Only their minimum is reported, so a single pause raises no alarm.
#[derive(Debug, Clone, Copy, Default)]
struct SustainedLatency([Duration; 3]);

impl SustainedLatency {
    fn record(&mut self, sample: Duration) {
        self.0.rotate_right(1);
        self.0[0] = sample;
    }

    fn minimum(self) -> Duration {
        self.0.into_iter().min().unwrap_or_default()
    }
}

/// Measures until the replica is dropped.
pub(super) async fn measure_vitals(inner: Weak<dyn ErasedReplica>) {
    let disk = async {
        while let Some(replica) = next_round(&inner).await {
            replica.measure_disk().await;
        }
    };
    let quota = async {
        while let Some(replica) = inner.upgrade().map(Replica) {
            replica.measure_quota().await;
            replica.export_size();
            drop(replica);
            sleep(INTERVAL).await;
        }
    };
    let followers = async {
        let Some(mut servers) = inner.upgrade().map(|inner| inner.raft.server_metrics()) else { return };
        while let Some(replica) = inner.upgrade().map(Replica) {
            replica.poll_followers().await;
            drop(replica);
            // A new leader, or one with a new follower, must learn of a smaller quota before writes exceed it.
            if let Ok(Err(_stopped)) = timeout(INTERVAL, servers.changed()).await {
                return;
            }
        }
    };
    tokio::join!(disk, quota, followers);
}

async fn next_round(inner: &Weak<dyn ErasedReplica>) -> Option<Replica> {
    sleep(INTERVAL).await;
    inner.upgrade().map(Replica)
}

impl Replica {
    /// Returns whether this server's disk has no room for registrations.
    pub fn is_disk_full(&self) -> bool {
        self.lacks_disk_space(WritePriority::Discovery)
    }

    /// Returns what this server knows about its own disk and clock.
    pub(crate) fn own_vitals(&self) -> ServerVitals {
        ServerVitals {
            fsync: self.0.vitals.fsync.lock().minimum(),
            clock: tribune_clock::own_reading(),
            is_tie_breaker: self.0.config.is_tie_breaker,
            is_disk_full: self.is_disk_full(),
            state_bytes: self.state().size().total(),
            quota: Some(self.0.quotas.own()),
            ..ServerVitals::default()
        }
    }

    /// Returns what the leader knows about a server.
    pub(crate) fn vitals_of(&self, id: &str) -> ServerVitals {
        let (reported, round_trip) = if id == self.0.config.server.id {
            (self.own_vitals(), SustainedLatency::default())
        } else {
            self.0.vitals.followers.lock().get(id).copied().unwrap_or_default()
        };
        let has_diverged = self.0.diverged.load().iter().any(|server| server.id == id);
        let quota = reported.quota.or_else(|| self.0.quotas.of_follower(id));
        ServerVitals { round_trip: round_trip.minimum(), has_diverged, quota, ..reported }
    }

    /// Returns a server's own report, or `None` if it does not respond.
    pub(crate) async fn fetch_vitals(&self, server: &ServerInfo) -> Option<ServerVitals> {
        self.0.client.call(server, RaftMethod::Vitals, VitalsCall, Instant::now() + INTERVAL).await.ok()
    }

    async fn measure_disk(&self) {
        let Some(space) = &self.0.space else { return };
        let path = space.directory().join(PROBE_FILE);
        let started = Instant::now();
        let mut probe = pin!(tokio::task::spawn_blocking(move || write_probe(&path)));
        // A disk that hangs yields growing samples. An error is left to the log to report.
        loop {
            let has_ended = timeout(INTERVAL, &mut probe).await.is_ok();
            self.0.vitals.fsync.lock().record(started.elapsed());
            metrics::gauge!("tribune.raft.fsync_seconds").set(started.elapsed().as_secs_f64());
            if has_ended {
                return;
            }
        }
    }

    async fn poll_followers(&self) {
        let poll = |server: ServerInfo| async move {
            let started = Instant::now();
            let reported = self.fetch_vitals(&server).await?;
            self.0.quotas.record_follower(&server, reported.quota);
            let (_, mut round_trip) = self.0.vitals.followers.lock().get(&server.id).copied().unwrap_or_default();
            round_trip.record(started.elapsed());
            Some((server.id, (reported, round_trip)))
        };
        let followers = self.followers();
        self.0.quotas.retain_followers(&followers);
        let reports = join_all(followers.into_iter().map(poll)).await;
        *self.0.vitals.followers.lock() = reports.into_iter().flatten().collect();
    }
}

fn write_probe(path: &Path) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.write_all(&[0])?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_three_slow_samples_in_a_row_are_reported() {
        let mut latency = SustainedLatency::default();
        let reported = [900, 1, 400, 300, 500, 2].map(|sample| {
            latency.record(Duration::from_millis(sample));
            latency.minimum().as_millis()
        });
        assert_eq!(reported, [0, 0, 1, 1, 300, 2]);
    }
}
