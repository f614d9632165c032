//! Replica startup: opening existing data or bootstrapping a new datacenter.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::future::{self, BoxFuture};
use futures::stream;
use openraft::SnapshotPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftStateMachine};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tribune_history::HistoryConfig;

use super::background_tasks::RaftBackgroundTasks;
use super::features::CommonFeatures;
use super::propose::PROPOSALS_MAX;
use super::provisional::ProvisionalSlot;
use super::quota::{QuotaTable, fit_history_to_disk};
use super::startup_gate::StartupGate;
use super::{Replica, ReplicaInner};
use crate::blocking_pool::BlockingPool;
use crate::cluster_identity::{ClusterIdStore, ClusterIdentity, cluster_id};
use crate::config::{Config, ELECTION_TIMEOUT_BASE, ReplicaStorage};
use crate::data_directory::{OpenedDataDirectory, RaftDataDirectory};
use crate::disk_space::DiskSpace;
use crate::error::ReplicaStartError;
use crate::faults::LeaseClock;
use crate::history_feed::{self, HistoryFeed};
use crate::leader_contact::LeaderContact;
use crate::log::{LogDatabase, LogOptions, LogStore, tail};
use crate::network::{NetworkClientFactory, RaftClient};
use crate::random::random_number;
use crate::read_index_batcher::ReadIndexBatcher;
use crate::recovery::log_recovery::LogRecovery;
use crate::snapshot::incoming::IncomingSnapshot;
use crate::snapshot::{SnapshotLocation, SnapshotStore};
use crate::state_hashes::StateHashes;
use crate::state_machine::StateMachine;
use crate::telemetry::raft_calls::ServedCallMetrics;
use crate::telemetry::writes::WriteMetrics;
use crate::types::{LogId, Raft, ServerNode, consensus_id};

/// Maximum number of entries per append. A server that is catching up pays a round trip and an fsync for each batch. It
/// applies one batch while the next arrives, and both fit in its log tail.
pub(crate) const ENTRIES_PER_PAYLOAD: u64 = tail::ENTRIES_MAX as u64 / 2;
/// Number of entries purged per batch, capped at the number of trailing logs.
const PURGE_BATCH: u64 = 4096;
/// Multiple of the trailing logs retained for a lagging server. Beyond that, the server receives a snapshot.
const TRAILING_LOGS_FACTOR: u64 = 4;

impl Replica {
    /// Opens the replica, or creates one if there is no data. A sole voter is the leader and has applied all
    /// acknowledged writes by the time this returns.
    ///
    /// Boxed here instead of at the call site, so that openraft is compiled in this crate.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Self, ReplicaStartError>> {
        Box::pin(async move {
            let consensus = Arc::new(consensus_config(&config)?);
            let parts = open_storage(&config).await?;
            parts.start_log_budget(config.log_budget);
            Self::assemble(config, consensus, parts).await
        })
    }

    /// Builds a replica from its parts and starts it.
    async fn assemble(
        mut config: Config,
        consensus: Arc<openraft::Config>,
        parts: ReplicaParts,
    ) -> Result<Self, ReplicaStartError> {
        let ReplicaParts { log, notes, space, snapshots, history, offload } = parts;
        let measure = move || {
            fit_history_to_disk(&mut config);
            (QuotaTable::new(&config), config)
        };
        let (quotas, config) = offload.run_blocking(measure).await.map_err(consensus_error)?;
        let hashes = Arc::new(StateHashes::new(config.hash_interval, offload));
        let snapshots = Arc::new(snapshots);
        let mut machine = StateMachine::new(snapshots.clone(), hashes.clone(), offload);
        let history = HistoryConfig { directory: history, ..config.history.clone() };
        let history = HistoryFeed::open(history, machine.published.clone(), offload).await.map_err(consensus_error)?;
        machine.history = Some(history.clone());
        machine.leads = log.leads();

        let published = machine.published.clone();
        let watches = machine.watches.clone();
        let staleness = machine.staleness.clone();
        let lapse = machine.lapse.clone();
        let restore_progress = machine.staging.progress.clone();
        let applied_term = machine.applied_term.subscribe();
        let applied = machine.applied_index.subscribe();
        let id = consensus_id(&config.server.id);
        let identity = Arc::new(ClusterIdentity::new(&config, notes));
        let client = RaftClient::new(&config, identity.clone());
        let visible_index = machine.visible_index.clone();
        let network =
            NetworkClientFactory::new(&config, client.clone(), log.clone(), &snapshots, visible_index, offload);
        let recovery = LogRecovery::new(&log);
        let raft = start_raft(id, consensus, network.clone(), &log, machine).await?;
        network.quorum_check.set_metrics(raft.metrics());

        // The stored log has been replayed by now.
        history.begin(&published.load_full(), raft.metrics()).await;
        let is_readable = AtomicBool::new(*applied.borrow() > 0 && recovery.is_complete() && has_vote(&raft, id).await);
        let replica = Self(Arc::new(ReplicaInner {
            space,
            config,
            id,
            metrics: raft.metrics(),
            raft,
            provisional: ProvisionalSlot::default(),
            identity,
            client,
            offload,
            log,
            published,
            watches,
            applied_term,
            applied,
            proposals: Arc::new(Semaphore::new(PROPOSALS_MAX)),
            forwarded_proposals: Arc::new(Semaphore::new(PROPOSALS_MAX)),
            lease_reads: ReadIndexBatcher::new(),
            quorum_reads: ReadIndexBatcher::new(),
            settled_reads: ReadIndexBatcher::new(),
            quorum_reads_for_others: ReadIndexBatcher::new(),
            leader_contact: LeaderContact::new(),
            staleness,
            gate: StartupGate::default(),
            network,
            recovery,
            incoming: IncomingSnapshot::default(),
            hashes,
            snapshots,
            history,
            diverged: ArcSwap::default(),
            vitals: Default::default(),
            quotas,
            restore_progress,
            lapse,
            lease_clock: LeaseClock::default(),
            leader_service: OnceLock::new(),
            command_editor: OnceLock::new(),
            background_tasks: RaftBackgroundTasks::default(),
            write_metrics: WriteMetrics::new(),
            served_calls: ServedCallMetrics::new(),
            features: CommonFeatures::empty(),
            revoked_lease_term: AtomicU64::new(0),
            has_recovered: AtomicBool::new(false),
            is_readable,
        }));

        if let Err(error) = replica.start_consensus().await {
            replica.stop_all().await;
            return Err(error);
        }

        replica.0.background_tasks.spawn_tasks(&replica);
        Ok(replica)
    }

    /// Starts participating in Raft: bootstraps the datacenter if configured, and takes leadership as the sole voter.
    async fn start_consensus(&self) -> Result<(), ReplicaStartError> {
        let raft = &self.0.raft;
        if !self.0.recovery.is_complete() {
            // An incomplete log may end at a time when this server was the only voter.
            return Ok(());
        }

        let initialized = raft.is_initialized().await.map_err(consensus_error)?;
        let creates = !initialized && self.0.config.bootstrap;
        if (initialized || creates) && self.0.identity.cluster().is_empty() {
            // The id is random, so that a server that lost its disk and bootstraps again cannot mix its new log with
            // that of its former cluster.
            let config = &self.0.config;
            let alone =
                cluster_id(config.datacenter.as_str(), &[config.server.id.clone(), random_number().to_string()]);
            self.join_cluster(&alone).await.map_err(consensus_error)?;
        }

        if creates {
            let members = BTreeMap::from([(self.0.id, ServerNode::from(&self.0.config.server))]);
            raft.initialize(members).await.map_err(consensus_error)?;
        }

        let alone = self.is_sole_voter(&self.0.metrics.borrow_watched());
        if alone && initialized {
            raft.trigger().elect(false).await.map_err(consensus_error)?;
        }
        if alone || creates {
            // No timeout: this depends only on the local disk, and a restart would not make that faster.
            raft.wait_for_recovery(None).await.map_err(consensus_error)?;
            self.0.has_recovered.store(true, Ordering::Release);
            self.mark_caught_up();
        }
        Ok(())
    }
}

/// Restores the newest snapshot and applies the committed entries after it. openraft would do the same, but it reads
/// and publishes 64 entries at a time, and published state must be copied on write.
async fn replay_log(log: &mut LogStore, machine: &mut StateMachine) -> Result<(), io::Error> {
    if let Some(newest) = machine.get_current_snapshot().await? {
        machine.install_snapshot(&newest.meta, newest.snapshot).await?;
    }
    let next_index = |last: Option<LogId>| last.map_or(0, |last| last.index + 1);
    let end = next_index(log.read_committed().await?);
    let mut next = next_index(machine.applied_state().await?.0);
    let mut entries = log.limited_get_log_entries(next, end).await?;
    while !entries.is_empty() {
        next += entries.len() as u64;
        let batch = stream::iter(entries.into_iter().map(|entry| Ok((entry, None))));
        // Another thread reads the next batch while this one is applied.
        let (read, applied) = future::join(log.limited_get_log_entries(next, end), machine.apply(batch)).await;
        applied?;
        entries = read?;
    }
    Ok(())
}

async fn start_raft(
    id: u64,
    consensus: Arc<openraft::Config>,
    network: NetworkClientFactory,
    log: &LogStore,
    mut machine: StateMachine,
) -> Result<Raft, ReplicaStartError> {
    let started = match Box::pin(replay_log(&mut log.clone(), &mut machine)).await {
        Ok(()) => Box::pin(Raft::new(id, consensus, network, log.clone(), machine)).await.map_err(consensus_error),
        Err(error) => Err(consensus_error(error)),
    };
    if started.is_err() {
        // Release the files.
        log.close().await;
    }
    started
}

/// The components of a replica.
struct ReplicaParts {
    log: LogStore,
    notes: ClusterIdStore,
    space: Option<DiskSpace>,
    snapshots: SnapshotStore,
    /// The directory of the history, if it has one.
    history: Option<PathBuf>,
    offload: BlockingPool,
}

impl ReplicaParts {
    fn in_memory(log: LogStore, offload: BlockingPool, interval: Duration) -> Self {
        let snapshots = SnapshotStore::new(SnapshotLocation::Nowhere, offload, interval, log.growth(), None);
        Self { log, notes: ClusterIdStore::Nowhere, space: None, snapshots, history: None, offload }
    }

    /// Sets by how many bytes the log may grow between two snapshots.
    fn start_log_budget(&self, wanted: u64) {
        let budget = self.space.as_ref().map_or(wanted, |space| space.log_budget(wanted));
        let snapshot = self.snapshots.newest_snapshot().map(|snapshot| snapshot.meta);
        let last = snapshot.as_ref().and_then(|meta| meta.last_log_id).map_or(0, |last| last.index);
        let bytes = snapshot.map_or(0, |meta| self.snapshots.location().snapshot_bytes(&meta));
        let since = self.log.with_sizes(|sizes| sizes.sum_bytes(last + 1..u64::MAX));
        self.log.growth().start_tracking(budget, bytes, since);
    }
}

async fn open_storage(config: &Config) -> Result<ReplicaParts, ReplicaStartError> {
    let interval = config.snapshot_interval;
    let offload = BlockingPool::Threads;
    let path = match config.storage.clone() {
        ReplicaStorage::Directory(path) => path,
        ReplicaStorage::Memory => {
            let disk = LogDatabase::in_memory().map_err(consensus_error)?;
            let log = LogStore::open(disk, offload).map_err(consensus_error)?;
            return Ok(ReplicaParts::in_memory(log, offload, interval));
        }
        #[cfg(feature = "testing")]
        ReplicaStorage::Simulated(disk) => return open_simulated(&disk, config),
    };

    let server = config.server.id.clone();
    let opened = offload.run_blocking(move || RaftDataDirectory::open(&path, LogOptions::new(&server))).await;
    let OpenedDataDirectory { directory, disk, tail, snapshot } = opened.map_err(consensus_error)??;
    let has_log = tail.last.is_some() || snapshot.is_some();
    let history = Some(history_feed::prepare_directory(directory.path(), has_log));
    let log = LogStore::start(disk, tail, offload).map_err(consensus_error)?;
    let location = SnapshotLocation::Directory(directory.snapshots_path());
    let snapshots = SnapshotStore::new(location, offload, interval, log.growth(), snapshot);
    snapshots.discard_received().await;

    let space = Some(DiskSpace::new(directory.path().to_owned(), log.growth()));
    Ok(ReplicaParts {
        log,
        notes: ClusterIdStore::Directory(Mutex::new(directory)),
        space,
        snapshots,
        history,
        offload,
    })
}

/// Smaller than usual, so that the journal fills up often.
#[cfg(feature = "testing")]
const SIMULATED_JOURNAL_BYTES: usize = 16 << 10;

#[cfg(feature = "testing")]
fn open_simulated(disk: &crate::simulation::SimulatedDisk, config: &Config) -> Result<ReplicaParts, ReplicaStartError> {
    let disk = disk.open();
    let offload = BlockingPool::Inline;
    let interval = config.snapshot_interval;
    let options = LogOptions { journal_bytes: SIMULATED_JOURNAL_BYTES, ..LogOptions::new(&config.server.id) };
    let log = LogDatabase::open_files(disk.log(), disk.journal(), options)
        .and_then(|mut database| {
            database.simulated_latency = disk.fsync_latency();
            LogStore::open(database, offload)
        })
        .map_err(consensus_error)?;
    let snapshot = disk.snapshot().map(crate::snapshot::file::decode_chunks).transpose().map_err(consensus_error)?;
    let location = SnapshotLocation::Simulated(disk.clone());
    let snapshots = SnapshotStore::new(location, offload, interval, log.growth(), snapshot);
    Ok(ReplicaParts { log, notes: ClusterIdStore::Simulated(disk), space: None, snapshots, history: None, offload })
}

fn consensus_error(error: impl Display) -> ReplicaStartError {
    ReplicaStartError::Consensus(error.to_string())
}

fn consensus_config(config: &Config) -> Result<openraft::Config, ReplicaStartError> {
    if config.election_timeout_min < ELECTION_TIMEOUT_BASE {
        return Err(ReplicaStartError::Config(format!("the election timeout is below {ELECTION_TIMEOUT_BASE:?}")));
    }
    let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    let consensus = openraft::Config {
        cluster_name: "tribune".to_owned(),
        heartbeat_interval: millis(config.heartbeat_interval),
        // The maximum is the time for which a follower refuses to vote after a heartbeat or a restart. The range has
        // one value, so that openraft's random numbers, which no simulation can seed, decide nothing.
        election_timeout_min: millis(config.election_timeout_min) - 1,
        election_timeout_max: millis(config.election_timeout_min),
        enable_pre_vote: Some(true),
        // See `election_timer`.
        enable_elect: false,
        // A restarted leader would campaign at once: without a pre-vote, and even if its log is incomplete.
        enable_leader_restore: Some(false),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_threshold),
        max_in_snapshot_log_to_keep: config.trailing_logs.saturating_mul(TRAILING_LOGS_FACTOR),
        purge_batch_size: PURGE_BATCH.min(config.trailing_logs.max(1)),
        max_payload_entries: ENTRIES_PER_PAYLOAD,
        ..openraft::Config::default()
    };
    consensus.validate().map_err(|error| ReplicaStartError::Config(error.to_string()))
}

/// Returns whether this server is a voter. If so, it had caught up before it stopped, because learners are only
/// promoted after catching up.
async fn has_vote(raft: &Raft, id: u64) -> bool {
    let has_vote =
        raft.with_raft_state(move |state| state.membership_state.effective().voter_ids().any(|voter| voter == id));
    has_vote.await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use std::io;

    use tribune_core::{Authority, Command, CommandOutcome, Node, NodeName, ReadConsistency, Registration};

    use super::*;
    use crate::config::ServerInfo;
    use crate::error::Error;
    use crate::log::test_file::TestFile;
    use crate::types::Vote;

    fn open_log(tables: &TestFile, journal: &TestFile) -> LogDatabase {
        let options = LogOptions { journal_bytes: 32 << 10, ..LogOptions::new("server") };
        LogDatabase::open_files(tables.clone(), journal.clone(), options).unwrap()
    }

    fn put(name: &str) -> Command {
        let node = Node::new(NodeName::new(name).unwrap(), "10.0.0.1");
        Command::from(Registration::new(node))
    }

    async fn start_on(log: LogDatabase) -> Replica {
        let name = NodeName::new("server").unwrap();
        let server = ServerInfo { id: "server".into(), name, address: ([127, 0, 0, 1], 8300).into() };
        let config = Config { bootstrap: true, ..Config::new(ReplicaStorage::Memory, server) };
        let offload = BlockingPool::Threads;
        let parts = ReplicaParts::in_memory(LogStore::open(log, offload).unwrap(), offload, Duration::ZERO);
        let consensus = Arc::new(consensus_config(&config).unwrap());
        Replica::assemble(config, consensus, parts).await.unwrap()
    }

    #[tokio::test]
    async fn a_throttled_message_suppresses_only_its_own_repetitions() {
        let replica = start_on(open_log(&TestFile::default(), &TestFile::default())).await;
        let mut logged = Vec::new();
        for _ in 0..2 {
            replica.0.client.report_throttled("server", || logged.push("rejected a vote"));
            replica.0.client.report_throttled("server", || logged.push("the disk is full"));
        }
        assert_eq!(logged, ["rejected a vote", "the disk is full"]);
    }

    #[tokio::test]
    async fn shutdown_does_not_wait_for_a_state_hash() {
        let replica = start_on(open_log(&TestFile::default(), &TestFile::default())).await;
        // The periodic comparison of hashes would block on the stall too.
        replica.0.background_tasks.abort_tasks().await;
        let _stalled = replica.0.hashes.stall();
        replica.0.hashes.hash_if_due(replica.0.config.hash_interval, &replica.state());
        tokio::time::timeout(Duration::from_secs(30), replica.shutdown()).await.expect("the shutdown waited");
    }

    #[tokio::test]
    async fn database_failure_keeps_journaled_writes() {
        let tables = TestFile::default();
        let journal = TestFile::default();
        let replica = start_on(open_log(&tables, &journal)).await;
        let anyone = Authority::unrestricted();
        tables.fail_writes(Some(io::ErrorKind::Other));
        let mut acknowledged = 0;
        while replica.propose(&anyone, put(&format!("node-{acknowledged}"))).await.is_ok() {
            acknowledged += 1;
        }
        assert!(acknowledged > 32, "{acknowledged} are too few to be staged");
        replica.shutdown().await;

        tables.fail_writes(None);
        let entries = open_log(&tables, &journal).recover_log(usize::MAX).unwrap().entries;
        let commands = entries.iter().filter(|entry| matches!(entry.payload, openraft::EntryPayload::Normal(_)));
        assert!(commands.count() >= acknowledged);
    }

    #[tokio::test]
    async fn a_server_that_stops_between_joining_and_its_first_vote_starts_again() {
        let directory = tempfile::tempdir().unwrap();
        let name = NodeName::new("server").unwrap();
        let server = ServerInfo { id: "server".into(), name, address: ([127, 0, 0, 1], 8300).into() };
        let config = Config::new(ReplicaStorage::Directory(directory.path().into()), server);
        let replica = Replica::start(config.clone()).await.unwrap();
        replica.join_cluster("cluster").await.unwrap();
        replica.shutdown().await;
        Replica::start(config).await.unwrap().shutdown().await;
    }

    #[tokio::test]
    async fn a_vote_is_stored_without_free_disk_space() {
        let tables = TestFile::default();
        let journal = TestFile::default();
        let mut log = LogStore::open(open_log(&tables, &journal), BlockingPool::Threads).unwrap();
        log.save_vote(&Vote::new(1, 1)).await.unwrap();
        tables.fail_writes(Some(io::ErrorKind::StorageFull));
        log.stop_waiting_for_space();
        log.save_vote(&Vote::new(2, 7)).await.unwrap();
        log.close().await;
        tables.fail_writes(None);
        assert_eq!(open_log(&tables, &journal).recover_log(1).unwrap().vote, Some(Vote::new(2, 7)));
    }

    #[tokio::test]
    async fn writes_resume_without_a_restart_when_a_full_disk_has_space_again() {
        let tables = TestFile::default();
        let replica = start_on(open_log(&tables, &TestFile::default())).await;
        let anyone = Authority::unrestricted();
        tables.fail_writes(Some(io::ErrorKind::StorageFull));

        let overflow_journal = async {
            for number in 0..100 {
                assert_eq!(replica.propose(&anyone, put(&format!("node-{number}"))).await, Ok(CommandOutcome::Applied));
            }
        };
        let free_space = async {
            while tables.failed_writes() < 2 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            tables.fail_writes(None);
        };

        tokio::time::timeout(Duration::from_secs(60), future::join(overflow_journal, free_space)).await.unwrap();
        tables.fail_writes(Some(io::ErrorKind::StorageFull));
        tokio::time::timeout(Duration::from_secs(60), replica.shutdown())
            .await
            .expect("a full disk blocks no shutdown");
    }

    #[tokio::test]
    async fn disk_failure_stops_writes_but_not_reads() {
        let disk = TestFile::default();
        let replica = start_on(open_log(&TestFile::default(), &disk)).await;
        let anyone = Authority::unrestricted();
        assert_eq!(replica.propose(&anyone, put("before")).await, Ok(CommandOutcome::Applied));
        let before = replica.state();

        disk.fail_writes(Some(io::ErrorKind::Other));
        let error = replica.propose(&anyone, put("while")).await.unwrap_err();
        assert!(matches!(&error, Error::Unknown(reason) if reason.contains("failed to write the log")), "{error}");
        let failed_writes = disk.failed_writes();
        disk.fail_writes(None);
        let error = replica.propose(&anyone, put("after")).await.unwrap_err();
        assert!(matches!(&error, Error::Stopped(reason) if reason.contains("failed to write the log")), "{error}");
        assert_eq!(disk.failed_writes(), failed_writes, "a failed write was tried again");
        for consistency in [ReadConsistency::Default, ReadConsistency::Consistent, ReadConsistency::Stale] {
            assert_eq!(replica.read(consistency).await, Ok(before.clone()));
        }
        assert!(replica.cluster().stopped.is_some_and(|reason| reason.contains("failed to write the log")));
        replica.shutdown().await;
    }
}
