//! Enforces the [quota](tribune_core::quota) on the leader, and measures this server's own.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::{debug, info, warn};
use tribune_core::format_bytes;
use tribune_core::quota::{DatacenterQuota, QuotaSource, ServerQuota, StateSize};

use super::Replica;
use crate::config::{Config, ReplicaStorage, ServerInfo};
use crate::disk_space::{HISTORY_DISK_DIVISOR, usable_bytes};
use crate::error::Error;
use crate::types::LogProposal;

/// Number of measurements of which the largest counts. A snapshot that is being removed is neither free space nor a
/// file, and must not lower the quota for that moment.
const MEASUREMENTS_KEPT: usize = 4;

/// The percentage of the quota up to which the outputs of checks may grow. A mass failure must leave room for the
/// registrations of the replacements.
const OUTPUT_PERCENT_MAX: u64 = 90;

/// The quotas of the servers, and the growth that the leader has admitted but not applied.
#[derive(Debug)]
pub(super) struct QuotaTable {
    probe: QuotaProbe,
    /// This server's last measurements, newest first.
    own: Mutex<[ServerQuota; MEASUREMENTS_KEPT]>,
    /// The last report of each follower, by server ID. It outlasts a failure, which a shortage may have caused.
    followers: Mutex<BTreeMap<String, DatacenterQuota>>,
    pending: Arc<Mutex<StateSize>>,
}

/// The inputs from which a server derives its quota.
#[derive(Debug, Clone)]
enum QuotaProbe {
    /// The operator has set it, or the server is simulated.
    Fixed(ServerQuota),
    Memory,
    MemoryAndDisk {
        directory: PathBuf,
        history_bytes: u64,
    },
}

/// Growth that counts toward the quota until this is dropped, when the state has it or never will.
#[derive(Debug)]
pub(crate) struct GrowthReservation {
    growth: StateSize,
    pending: Arc<Mutex<StateSize>>,
}

impl Drop for GrowthReservation {
    fn drop(&mut self) {
        let mut pending = self.pending.lock();
        *pending = pending.saturating_sub(self.growth);
    }
}

impl QuotaTable {
    /// Takes the first measurement. Blocks.
    pub(super) fn new(config: &Config) -> Self {
        let probe = match (config.state_bytes_max, &config.storage) {
            (Some(bytes), _) => QuotaProbe::Fixed(ServerQuota { bytes, source: QuotaSource::Setting }),
            (None, ReplicaStorage::Memory) => QuotaProbe::Memory,
            (None, ReplicaStorage::Directory(directory)) => {
                QuotaProbe::MemoryAndDisk { directory: directory.clone(), history_bytes: config.history.bytes_max }
            }
            #[cfg(feature = "testing")]
            (None, ReplicaStorage::Simulated(_)) => QuotaProbe::Fixed(ServerQuota::derive(None, None)),
        };
        let own = probe.measure();
        info!(bytes = own.bytes, source = ?own.source, "determined the largest state that this server can hold");
        Self { probe, own: Mutex::new([own; MEASUREMENTS_KEPT]), followers: Mutex::default(), pending: Arc::default() }
    }

    /// Returns this server's quota.
    pub(super) fn own(&self) -> ServerQuota {
        let measurements = *self.own.lock();
        match measurements[0].source {
            QuotaSource::Disk => measurements.into_iter().max_by_key(|quota| quota.bytes).unwrap_or(measurements[0]),
            _ => measurements[0],
        }
    }

    /// Returns the last quota that a follower has reported.
    pub(super) fn of_follower(&self, id: &str) -> Option<ServerQuota> {
        self.followers.lock().get(id).map(|reported| reported.quota)
    }

    /// Records a follower's report. An older version reports none.
    pub(super) fn record_follower(&self, server: &ServerInfo, quota: Option<ServerQuota>) {
        let mut followers = self.followers.lock();
        match quota {
            Some(quota) => {
                followers.insert(server.id.clone(), DatacenterQuota { server: server.name.as_str().into(), quota })
            }
            None => followers.remove(&server.id),
        };
    }

    /// Forgets all servers but these.
    pub(super) fn retain_followers(&self, servers: &[ServerInfo]) {
        self.followers.lock().retain(|id, _| servers.iter().any(|server| server.id == *id));
    }
}

impl QuotaProbe {
    /// Blocks.
    fn measure(&self) -> ServerQuota {
        match self {
            Self::Fixed(quota) => *quota,
            Self::Memory => ServerQuota::derive(tribune_os::memory_limit().ok(), None),
            Self::MemoryAndDisk { directory, history_bytes } => {
                let disk = usable_bytes(directory).map(|usable| usable.saturating_sub(*history_bytes));
                ServerQuota::derive(tribune_os::memory_limit().ok(), disk)
            }
        }
    }
}

/// Lowers the limit of the history on a small disk, which it would otherwise fill. Blocks.
pub(super) fn fit_history_to_disk(config: &mut Config) {
    let ReplicaStorage::Directory(directory) = &config.storage else { return };
    let Some(usable) = usable_bytes(directory) else { return };
    let bytes_max = usable / HISTORY_DISK_DIVISOR;
    if bytes_max < config.history.bytes_max {
        warn!(size = format_bytes(bytes_max), "limiting the history to less than history_max_bytes to fit the disk");
        config.history.bytes_max = bytes_max;
    }
}

impl Replica {
    /// Returns the smallest quota among this server and, if it leads, its followers.
    pub fn quota(&self) -> DatacenterQuota {
        let own = self.0.quotas.own();
        let followers = self.0.quotas.followers.lock();
        match followers.values().min_by_key(|reported| reported.quota.bytes) {
            Some(smallest) if smallest.quota.bytes < own.bytes => smallest.clone(),
            _ => DatacenterQuota { server: self.0.config.server.name.as_str().into(), quota: own },
        }
    }

    /// Returns the proposal to write, and reserves its growth. Fails if the quota has no room for it.
    pub(super) fn admit_growth(
        &self,
        proposal: LogProposal,
    ) -> Result<(LogProposal, Option<GrowthReservation>), Error> {
        let LogProposal::Command(command, author) = &proposal else { return Ok((proposal, None)) };
        let state = self.state();
        let growth_max = state.growth_max(command);
        if growth_max.total() == 0 {
            return Ok((proposal, None));
        }

        let quota = self.quota();
        let bytes_max = (state.size() + *self.0.quotas.pending.lock() + growth_max).total();
        let mut command = command.clone();
        if bytes_max > quota.quota.bytes / 100 * OUTPUT_PERCENT_MAX
            && let Some(shortened) = command.with_short_outputs()
            && state.growth(&command).total() > 0
        {
            debug!("shortening the output of a check because the state is near its quota");
            command = Arc::new(shortened);
        }

        // Far from the quota, the upper bound is precise enough.
        let mut reservation = self.reserve_growth(quota.quota, growth_max);
        if reservation.is_none() {
            reservation = self.reserve_growth(quota.quota, state.growth(&command));
        }
        if reservation.is_some() {
            return Ok((LogProposal::Command(command, author.clone()), reservation));
        }

        debug!(%quota, "rejecting a write because the state has reached its quota");
        metrics::counter!("tribune.state.refused_writes").increment(1);
        Err(Error::OverQuota(quota))
    }

    fn reserve_growth(&self, quota: ServerQuota, growth: StateSize) -> Option<GrowthReservation> {
        let mut pending = self.0.quotas.pending.lock();
        // A reservation ends after its command is published, so the state must be read under the lock to miss neither.
        if !quota.admits(self.state().size() + *pending, growth) {
            return None;
        }
        *pending = *pending + growth;
        Some(GrowthReservation { growth, pending: self.0.quotas.pending.clone() })
    }

    /// Fails if a server's memory could not hold `bytes` of a restore beside its state. It would then fail again at each
    /// start, when it replays the log. The quota itself does not apply, so that a larger state can be restored and shrunk.
    pub(crate) async fn check_memory_for_restore(&self, bytes: u64) -> Result<(), String> {
        let mut smallest = self.quota();
        if let QuotaProbe::MemoryAndDisk { .. } = self.0.quotas.probe
            && smallest.quota.source != QuotaSource::Memory
        {
            let own = self.0.offload.run_blocking(|| QuotaProbe::Memory.measure()).await;
            let quota = own.map_err(|error| error.to_string())?;
            smallest = DatacenterQuota { server: self.0.config.server.name.as_str().into(), quota };
        }
        let needed = bytes + self.state().size().total();
        match smallest.quota.memory_bytes() {
            Some(memory) if memory < needed => Err(format!(
                "nothing was restored: the restore needs {} of memory, and {} has {} for it; {}",
                format_bytes(needed),
                smallest.server,
                format_bytes(memory),
                smallest.remedy()
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Measures this server's quota again, because disks and cgroups are resized while it runs.
    pub(super) async fn measure_quota(&self) {
        let probe = self.0.quotas.probe.clone();
        // The measurement cannot panic.
        let Ok(measured) = self.0.offload.run_blocking(move || probe.measure()).await else { return };
        let mut own = self.0.quotas.own.lock();
        own.rotate_right(1);
        own[0] = measured;
    }

    pub(super) fn export_size(&self) {
        let StateSize { catalog, keys, sessions, acls, other } = self.state().size();
        for (part, bytes) in
            [("catalog", catalog), ("keys", keys), ("sessions", sessions), ("acls", acls), ("other", other)]
        {
            metrics::gauge!("tribune.state.bytes", "part" => part).set(bytes as f64);
        }
        metrics::gauge!("tribune.state.quota_bytes").set(self.quota().quota.bytes as f64);
    }
}
