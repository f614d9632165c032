//! The figures that can be measured, by the names that `--only` takes.

mod cluster;
mod dns;
mod failover;
mod http;
mod install;
mod kv;
mod memory;
mod register;
mod renew;
mod restart;
mod wan;
mod watch;

use std::time::Duration;

use anyhow::Result;
use tribune_integration::TestCluster;

pub(crate) use dns::question as srv_question;
pub(crate) use memory::{Baseline, PER_INSTANCE, RAW};
pub(crate) use register::{CATALOG_MANY, LOAD_BYTES, LOAD_RATE};
pub(crate) use restart::{LIMIT as RESTART_LIMIT, SERVING, once as restart};
pub(crate) use wan::{Distance, INSTANCES as WAN_INSTANCES, round as wan};
pub(crate) use watch::parked;

use crate::record::Measure;
use crate::server::Server;

/// One figure of the table; each is a few measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Figure {
    /// SRV questions with ten answers over UDP.
    Dns,
    /// Health of ten instances over HTTP, default and stale.
    Http,
    /// Durable registrations with one client and with 64.
    Register,
    /// Durable KV puts with one client and with 64.
    Kv,
    /// The time until the last of many blocked watchers has the new answer.
    Watch,
    /// Resident memory per instance.
    Memory,
    /// Resident memory per blocked watcher.
    Parked,
    /// From `kill -9` and start to the first correct answer.
    Restart,
    /// Three servers: registrations, KV puts, consistent reads at the leader and at a follower.
    Cluster,
    /// Three servers: from `kill -9` of the leader to the next acknowledged write.
    Failover,
    /// Three servers: from the start of one that lost its disk until it has all data of the largest size.
    Install,
    /// Three servers: renewals of checks and sessions, and what they write to disk.
    Renew,
    /// Two datacenters: `?dc=` plain and cached, DNS of the other one, watching it, living without it.
    Wan,
}

/// What the command line says about how long and how hard to measure.
#[derive(Debug, Clone)]
pub(crate) struct LoadOptions {
    pub(crate) duration: Duration,
    /// DNS questions per second when latency is looked at.
    pub(crate) dns_rate: u32,
    /// HTTP requests per second when latency is looked at.
    pub(crate) http_rate: u32,
    /// Numbers of blocked watchers.
    pub(crate) watchers: Vec<usize>,
}

/// Readings of one round.
pub(crate) type Readings = Vec<(Measure, f64)>;

impl Figure {
    /// The figures that are taken round by round while the servers run.
    pub(crate) const ROUNDS: [Self; 5] = [Self::Dns, Self::Http, Self::Register, Self::Kv, Self::Watch];

    /// Measures one round of this figure on a server that holds `instances`.
    pub(crate) async fn round(self, server: &Server, instances: usize, options: &LoadOptions) -> Result<Readings> {
        match self {
            Self::Dns => dns::round(server, instances, options).await,
            Self::Http => http::round(server, instances, options).await,
            Self::Register => register::round(server, options).await,
            Self::Kv => kv::round(server, options).await,
            Self::Watch => watch::round(server, options).await,
            // These two change the server's life and are taken between the rounds.
            Self::Memory | Self::Restart => Ok(Readings::new()),
            // These have servers of their own.
            Self::Parked | Self::Cluster | Self::Renew | Self::Failover | Self::Install | Self::Wan => {
                Ok(Readings::new())
            }
        }
    }

    /// The figures that are taken on three servers, in this order: the last ones kill some.
    pub(crate) const CLUSTERED: [Self; 4] = [Self::Cluster, Self::Renew, Self::Failover, Self::Install];

    /// Whether it is taken on the single servers.
    pub(crate) fn is_single(self) -> bool {
        !matches!(self, Self::Parked | Self::Wan) && !Self::CLUSTERED.contains(&self)
    }

    /// Measures one round of this figure on three servers; one that lost its disk is given `instances`.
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
