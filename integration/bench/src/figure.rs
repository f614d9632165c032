//! The available benchmarks, named as `--only` accepts them.

mod backup;
mod cluster;
#[cfg(target_os = "linux")]
mod delay_line;
mod directory;
mod dns;
mod failover;
mod fleet;
mod http;
mod install;
mod keys;
mod kv;
mod memory;
mod nacos;
mod production;
mod register;
mod renew;
mod restart;
mod wan;
mod wan_idle;
mod wan_lossy;
mod wan_read;
mod watch;
mod wide;

use std::time::Duration;

use anyhow::Result;
use tokio::runtime::Handle;
use tribune_integration::TestCluster;

pub(crate) use backup::BackedUpServer;
pub(crate) use directory::{AppliedSites, KEYS as APPLIED_KEYS};
pub(crate) use dns::question as srv_question;
pub(crate) use fleet::{FleetArguments, FleetFigure, ReadRates};
pub(crate) use keys::{KEY_CASES, KeyStore};
pub(crate) use memory::{Baseline, PER_INSTANCE, RAW};
pub(crate) use nacos::run as nacos;
pub(crate) use production::{ProductionLoad, ProductionShape};
pub(crate) use register::{CATALOG_MANY, LOAD_BYTES, LOAD_RATE};
pub(crate) use restart::{LIMIT as RESTART_LIMIT, SERVING, once as restart};
pub(crate) use wan::{Distance, INSTANCES as WAN_INSTANCES, round as wan};
pub(crate) use wan_idle::{IdleArguments, once as wan_idle};
pub(crate) use wan_lossy::{DistantSites, TRIP_CASES, TripCase, TripPause};
pub(crate) use wan_read::LossyFederation;
pub(crate) use watch::parked;
pub(crate) use wide::{LimitServer, Measurement, WideRow, WideSite, WideSize};

use crate::record::Measure;
use crate::server::Server;

/// One benchmark in the table. Each yields several measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Figure {
    /// SRV queries with ten answers over UDP.
    Dns,
    /// Health of ten instances over HTTP, default and stale.
    Http,
    /// Durable registrations with one client and with 64.
    Register,
    /// Durable KV puts with one client and with 64.
    Kv,
    /// Time until the last of many blocked watchers receives a change.
    Watch,
    /// Resident memory per instance.
    Memory,
    /// Resident memory per blocked watcher.
    Parked,
    /// Nacos: the cost of idle gRPC clients, and pushes compared with HTTP watchers.
    Nacos,
    /// Time from `kill -9` and restart to the first correct response.
    Restart,
    /// Three servers: registrations, KV puts, consistent reads at the leader and at a follower.
    Cluster,
    /// Three servers: time from `kill -9` of the leader to the next acknowledged write.
    Failover,
    /// Three servers: time for a server with an empty disk to catch up, at the largest size.
    Install,
    /// Three servers: check and session renewals, and the disk writes they cause.
    Renew,
    /// Two datacenters: plain and cached `?dc=` reads, remote DNS, remote watches, and a remote outage.
    Wan,
    /// Three servers, TLS, ACLs and a second datacenter: reads, writes and DNS through a client agent.
    Production,
    /// Many idle datacenters: WAN traffic, connections and CPU time per server. Needs root.
    WanIdle,
    /// Two datacenters at 100 ms and 1% loss: the round trips and bytes of a `?dc=` read. Needs root.
    WanRead,
    /// The production shape at 100 ms and 1% loss: remote requests, a hung leader and a cut line. Needs root.
    WanLossy,
    /// TLS, ACLs and client agents: the bytes and CPU time that a change costs. See `--figures`.
    Fleet,
    /// One server: the time and memory of saving, verifying and restoring a backup. See `--backup-megabytes`.
    Backup,
    /// Three datacenters at 100 ms: `tribune apply` and `export` with 5,000 keys in each and 200 policies.
    Apply,
    /// Three members: keys, locks and watches. See `--etcd`.
    Keys,
    /// Every feature through every interface, in a large catalog. See `--names`, `--knot` and `--nginx`.
    Wide,
    /// The production shape at 100 ms without loss: the round trips and bytes of each path. Needs root.
    WanTrips,
}

/// Duration and load settings from the command line.
#[derive(Debug, Clone)]
pub(crate) struct LoadOptions {
    pub(crate) duration: Duration,
    /// DNS queries per second while measuring latency.
    pub(crate) dns_rate: u32,
    /// HTTP requests per second while measuring latency.
    pub(crate) http_rate: u32,
    /// Numbers of blocked watchers.
    pub(crate) watchers: Vec<usize>,
}

/// Readings of one round.
pub(crate) type Readings = Vec<(Measure, f64)>;

impl Figure {
    /// The benchmarks that run in rounds against the running servers.
    pub(crate) const ROUNDS: [Self; 5] = [Self::Dns, Self::Http, Self::Register, Self::Kv, Self::Watch];

    /// Runs one round of this benchmark on a server that holds `instances`.
    pub(crate) async fn round(self, server: &Server, instances: usize, options: &LoadOptions) -> Result<Readings> {
        match self {
            Self::Dns => dns::round(server, instances, options).await,
            Self::Http => http::round(server, instances, options).await,
            Self::Register => register::round(server, options).await,
            Self::Kv => kv::round(server, options).await,
            Self::Watch => watch::round(server, options).await,
            // These two depend on the server's life cycle and run between the rounds.
            Self::Memory | Self::Restart => Ok(Readings::new()),
            // These start their own servers.
            Self::Parked
            | Self::Nacos
            | Self::Cluster
            | Self::Renew
            | Self::Failover
            | Self::Install
            | Self::Wan
            | Self::Production
            | Self::WanIdle
            | Self::WanRead
            | Self::WanLossy
            | Self::Fleet
            | Self::Backup
            | Self::Apply
            | Self::Keys
            | Self::Wide
            | Self::WanTrips => Ok(Readings::new()),
        }
    }

    /// The benchmarks that need three servers, in execution order: the last ones kill servers.
    pub(crate) const CLUSTERED: [Self; 4] = [Self::Cluster, Self::Renew, Self::Failover, Self::Install];

    /// Returns whether this benchmark runs on the single servers.
    pub(crate) fn is_single(self) -> bool {
        !matches!(
            self,
            Self::Parked
                | Self::Nacos
                | Self::Wan
                | Self::Production
                | Self::WanIdle
                | Self::WanRead
                | Self::WanLossy
                | Self::Fleet
                | Self::Backup
                | Self::Apply
        ) && !Self::CLUSTERED.contains(&self)
            && !self.is_ranked()
    }

    /// Returns whether this benchmark ends in the table of ratios to the best peer.
    pub(crate) fn is_ranked(self) -> bool {
        matches!(self, Self::Keys | Self::Wide | Self::WanTrips)
    }

    /// Runs one round of this benchmark on three servers. `instances` is the size of the data set that a wiped server
    /// must catch up on.
    pub(crate) async fn clustered(
        self,
        cluster: &mut TestCluster,
        instances: usize,
        options: &LoadOptions,
    ) -> Result<Readings> {
        match self {
            Self::Cluster => cluster::round(cluster, options).await,
            Self::Renew => renew::round(cluster, options).await,
            Self::Failover => failover::round(cluster).await,
            Self::Install => install::round(cluster, instances).await,
            _ => Ok(Readings::new()),
        }
    }
}

/// Runs a load from blocking code.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    Handle::current().block_on(future)
}

/// Other systems have no packet sockets.
#[cfg(not(target_os = "linux"))]
mod delay_line {
    pub(super) enum DelayLine {}

    impl DelayLine {
        pub(super) fn open(_: std::time::Duration) -> anyhow::Result<Self> {
            anyhow::bail!("a line with packet loss needs Linux")
        }

        pub(super) fn hosts(&self, _: usize) -> Vec<tribune_integration::Host> {
            match *self {}
        }

        pub(super) fn set_congestion_control(&self, _: &str) -> anyhow::Result<()> {
            match *self {}
        }

        pub(super) fn lose(&self, _: u8) {
            match *self {}
        }

        pub(super) fn bytes(&self) -> u64 {
            match *self {}
        }
    }
}
