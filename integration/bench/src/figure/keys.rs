//! Keys, locks and watches on three durable members, without TLS and ACLs, beside etcd and a peer.
//!
//! Each workload is written once, for a [`KeyClient`]. Every client has its own connection, as separate programs do.

mod consul_api;
mod etcd;
mod workloads;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tribune_integration::{ClusterSettings, TestCluster};

use self::consul_api::ConsulKeyClient;
use self::etcd::{EtcdClient, EtcdCluster};
use super::block_on;
use crate::record::Measure;
use crate::server::Program;

/// The rows of the benchmark.
pub(crate) const KEY_CASES: [KeyCase; 12] = [
    KeyCase::at_leader(Measure::higher("keys: 64 writers", "puts/s"), KeyWorkload::Write { clients: 64 }),
    KeyCase::at_leader(Measure::higher("keys: 64 linearizable readers", "reads/s"), KeyWorkload::Read),
    KeyCase::at_leader(Measure::higher("keys: one writer at the leader", "puts/s"), KeyWorkload::Write { clients: 1 }),
    KeyCase::at_follower(
        Measure::higher("keys: one writer at a follower", "puts/s"),
        KeyWorkload::Write { clients: 1 },
    ),
    KeyCase::at_follower(
        Measure::higher("keys: stale reads that see the write at their follower", "%"),
        KeyWorkload::ReadOwnWrites,
    ),
    KeyCase::watchers("keys: one watcher", 1, Watched::Key),
    KeyCase::watchers("keys: 1,000 watchers of one key", 1000, Watched::Key),
    KeyCase::contenders("keys: 32 contenders for one lock, Consul's recipe", LockRecipe::Race),
    KeyCase::contenders("keys: 32 contenders for one lock, ?contender", LockRecipe::Queue),
    KeyCase::watchers("keys: 50 watchers of a prefix of 1,000, ?recurse", 50, Watched::Prefix),
    KeyCase::watchers("keys: 50 watchers of a prefix of 1,000, ?changes", 50, Watched::PrefixChanges),
    KeyCase::watchers("keys: 50 watchers of a prefix of 1,000, change feed", 50, Watched::PrefixFeed),
];

/// The key that is watched alone.
const WATCHED_KEY: &str = "bench/watched";
/// The watched prefix, and the number of its keys.
const PREFIX: &str = "bench/prefix/";
const PREFIX_KEYS: usize = 1000;

/// One row of the benchmark.
pub(crate) struct KeyCase {
    pub(crate) measure: Measure,
    role: MemberRole,
    workload: KeyWorkload,
}

/// The three members of one product.
pub(crate) enum KeyStore {
    Tribune(TestCluster),
    Consul(TestCluster),
    Etcd(EtcdCluster),
}

/// The member to which the clients connect.
#[derive(Debug, Clone, Copy)]
enum MemberRole {
    Leader,
    Follower,
}

#[derive(Debug, Clone, Copy)]
enum KeyWorkload {
    Write { clients: usize },
    Read,
    ReadOwnWrites,
    Lock(LockRecipe),
    Watch { clients: usize, subject: Watched },
}

/// What a watcher follows. etcd sends only the changes of a prefix in every case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Watched {
    Key,
    /// Blocking queries, which return all keys.
    Prefix,
    /// Blocking queries that return only the changed keys.
    PrefixChanges,
    /// The stream of the history.
    PrefixFeed,
}

/// How contenders wait for a lock through Consul's API. etcd always queues them.
#[derive(Debug, Clone, Copy)]
enum LockRecipe {
    /// Each release wakes all of them.
    Race,
    /// Tribune wakes only the next one. Consul ignores the parameter.
    Queue,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Consistency {
    Linearizable,
    Stale,
}

/// One connection to a member. Each call fails unless the member reports success.
trait KeyClient: Sized + Send + 'static {
    fn connect(address: SocketAddr) -> impl Future<Output = Result<Self>> + Send;

    fn put(&mut self, key: &str, value: &str) -> impl Future<Output = Result<()>> + Send;

    /// Reads a key, and returns whether it has this value.
    fn has(&mut self, key: &str, value: &str, consistency: Consistency) -> impl Future<Output = Result<bool>> + Send;

    /// Creates the session or lease under which this client holds locks.
    fn open_session(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Waits for the lock, by the product's own recipe.
    fn lock(&mut self, name: &str, recipe: LockRecipe) -> impl Future<Output = Result<()>> + Send;

    fn unlock(&mut self, name: &str) -> impl Future<Output = Result<()>> + Send;

    /// Starts to follow the changes from now on.
    fn watch(&mut self, subject: Watched) -> impl Future<Output = Result<()>> + Send;

    /// Waits until the watch delivers this value.
    fn wait_for(&mut self, value: &str) -> impl Future<Output = Result<()>> + Send;
}

impl KeyCase {
    const fn at_leader(measure: Measure, workload: KeyWorkload) -> Self {
        Self { measure, role: MemberRole::Leader, workload }
    }

    const fn at_follower(measure: Measure, workload: KeyWorkload) -> Self {
        Self { measure, role: MemberRole::Follower, workload }
    }

    const fn contenders(name: &'static str, recipe: LockRecipe) -> Self {
        Self::at_leader(Measure::higher(name, "locks/s"), KeyWorkload::Lock(recipe))
    }

    const fn watchers(name: &'static str, clients: usize, subject: Watched) -> Self {
        Self::at_leader(Measure::lower(name, "ms"), KeyWorkload::Watch { clients, subject })
    }
}

impl KeyStore {
    /// Starts three servers of Tribune or Consul, and writes the keys that the workloads read. Blocks.
    pub(crate) fn start(program: &Program) -> Result<Self> {
        let cluster = TestCluster::start_with(ClusterSettings {
            program: program.under_test(),
            // The default of both binaries, which the harness would shorten.
            configuration: json!({"performance": {"raft_multiplier": 5}}),
            ..ClusterSettings::default()
        })?;
        block_on(workloads::fill::<ConsulKeyClient>(cluster.http(cluster.wait_leader()?)))?;
        Ok(if program.under_test().is_consul() { Self::Consul(cluster) } else { Self::Tribune(cluster) })
    }

    /// Like [`KeyStore::start`], for etcd.
    pub(crate) fn start_etcd(path: &Path) -> Result<Self> {
        let cluster = EtcdCluster::start(path)?;
        block_on(workloads::fill::<EtcdClient>(cluster.address(MemberRole::Leader)?))?;
        Ok(Self::Etcd(cluster))
    }

    /// Returns whether the product has the feature that `case` measures.
    pub(crate) fn supports(&self, case: &KeyCase) -> bool {
        let needs_changes =
            matches!(case.workload, KeyWorkload::Watch { subject: Watched::PrefixChanges | Watched::PrefixFeed, .. });
        !(needs_changes && matches!(self, Self::Consul(_)))
    }

    /// Measures one round. Blocks.
    pub(crate) fn round(&self, case: &KeyCase, duration: Duration) -> Result<f64> {
        let leader = self.address(MemberRole::Leader)?;
        let address = self.address(case.role)?;
        let value = match self {
            Self::Tribune(_) | Self::Consul(_) => {
                block_on(workloads::run::<ConsulKeyClient>(case.workload, address, duration))?
            }
            Self::Etcd(_) => block_on(workloads::run::<EtcdClient>(case.workload, address, duration))?,
        };
        ensure!(self.address(MemberRole::Leader)? == leader, "the leader changed during the measurement");
        Ok(value)
    }

    fn address(&self, role: MemberRole) -> Result<SocketAddr> {
        match self {
            Self::Tribune(cluster) | Self::Consul(cluster) => {
                let (leader, followers) = cluster.roles()?;
                Ok(cluster.http(match role {
                    MemberRole::Leader => leader,
                    MemberRole::Follower => *followers.first().context("no follower found")?,
                }))
            }
            Self::Etcd(cluster) => cluster.address(role),
        }
    }
}
