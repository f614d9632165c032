//! Raft consensus and storage for a datacenter, built on openraft and redb. The entry point is [`Replica`].
//!
//! A replica holds the entire state of its datacenter. Writes are proposed to the replicated log; committed entries are
//! applied to the state, which is published as an immutable snapshot. Reads use these snapshots without locking.
//! openraft and redb are private to this crate.
//!
//! A slow server is not dead: heartbeats do not wait for log writes, late responses count, and elections back off. The
//! log and snapshots are decoded strictly, because a server that skipped something would diverge.

mod config;
mod error;
mod transport;

mod admin;
mod cluster;
mod leader_duty;
mod leadership;
mod replica;
mod watches;

mod cluster_identity;
mod follower_contact;
mod leader_contact;
mod quorum_check;
mod read_index_batcher;
mod restore;
mod staleness;
mod state_hashes;
mod visible_index;
mod wire;

mod recovery;

mod blocking_pool;
mod codec;
mod commit_notices;
mod data_directory;
mod disk_space;
mod history_feed;
mod log;
mod network;
mod random;
mod snapshot;
mod state_machine;
mod telemetry;
mod types;

pub mod faults;
#[cfg(feature = "testing")]
pub mod simulated_network;
#[cfg(feature = "testing")]
pub mod simulation;

pub use admin::{ClusterAdmin, ClusterAdminError, ReplicationProgress, StateBackup};
pub use cluster::{ClusterServer, ClusterView, LeaderStatus, LogRecoveryStage, RaftRole};
pub use config::{Config, DISK_STALL_MAX, RaftSettings, ReplicaStorage, ServerInfo};
pub use data_directory::{is_directory_unused, read_cluster_id};
pub use disk_space::ServerDiskNeeds;
pub use error::{Error, ReplicaStartError};
pub use leader_duty::{LeaderDuty, LeaderTerm};
pub use leadership::LeadershipWatch;
pub use recovery::quorum_recovery::{RecordedServer, RecoveryReport, recorded_servers, recover_membership};
pub use recovery::seeding::seed_cluster;
pub use replica::{DiscoveryCatalog, LeaderService, Replica, ServeError};
pub use transport::{BODY_BYTES_MAX, RaftMethod, RaftTransport};

#[cfg(test)]
#[path = "../tests/store_battery.rs"]
mod store_battery;

#[cfg(test)]
#[path = "../tests/crash.rs"]
mod crash;

#[cfg(test)]
#[path = "../../../model/tribune-core/src/fuzzer.rs"]
mod fuzzer;
