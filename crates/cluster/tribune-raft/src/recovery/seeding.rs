//! Creates a cluster of one server that starts with a given state, and so never serves an empty one.

use std::path::Path;
use std::sync::atomic::AtomicBool;

use tribune_core::state::{DatacenterRebuild, SnapshotRecord};

use super::quorum_recovery::build_membership;
use crate::cluster_identity::cluster_id;
use crate::config::ServerInfo;
use crate::data_directory::{OpenedDataDirectory, RaftDataDirectory, io_error};
use crate::error::ReplicaStartError;
use crate::log::LogOptions;
use crate::random::random_number;
use crate::snapshot::file;
use crate::types::{SnapshotMeta, StoredMembership, Vote, consensus_id, log_id};

const FIRST_TERM: u64 = 1;

/// Writes the result of a [`DatacenterRebuild`] to `directory`, with `own` as the only voter. Does nothing if the
/// directory belongs to a cluster, so it can be repeated after a crash. Blocks the thread.
pub fn seed_cluster(
    directory: &Path,
    datacenter: &str,
    own: &ServerInfo,
    records: Vec<SnapshotRecord>,
) -> Result<(), ReplicaStartError> {
    let OpenedDataDirectory { directory: mut opened, disk, .. } =
        RaftDataDirectory::open(directory, LogOptions::new(&own.id))?;
    if opened.cluster_id().is_some() {
        return Ok(());
    }

    let last = log_id(FIRST_TERM, DatacenterRebuild::LOG_POSITION);
    let membership = build_membership(std::slice::from_ref(own))?;
    let meta = SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembership::new(Some(last), membership) };
    file::write_snapshot(&opened.snapshots_path(), &meta, records.into_iter(), &AtomicBool::new(false))
        .map_err(|error| io_error("write", directory, error))?;
    disk.store_vote(Vote::new(FIRST_TERM, consensus_id(&own.id)))
        .and_then(|()| disk.clear_up_to(last))
        .map_err(|error| ReplicaStartError::Consensus(error.to_string()))?;

    // The ID is new, so that a lost server that returns cannot mix its log with this one.
    opened.mark_used(&cluster_id(datacenter, &[own.id.clone(), random_number().to_string()]))
}
