//! Recovery from a permanent loss of quorum, by rewriting the membership in a data directory to the surviving servers.
//! An operator runs it on each surviving server, while it is stopped, with the same list.
//!
//! All log entries are treated as committed, because the lost servers can no longer be consulted. The result is a
//! snapshot at the end of the log with the new membership, followed by an empty log. Among the recovered servers, the
//! one with the longest log wins. The cluster gets a new id, so that lost servers that return are rejected instead of
//! forming their own quorum. The `recovered` file in the directory records the operation.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::{SystemTime, UNIX_EPOCH};

use openraft::EntryPayload;
use tribune_core::{Index, State};

use crate::cluster_identity::{cluster_id, recovered_cluster_id};
use crate::config::ServerInfo;
use crate::data_directory::{OpenedDataDirectory, RaftDataDirectory, io_error};
use crate::error::ReplicaStartError;
use crate::log::LogOptions;
use crate::restore::{RestoreStaging, StagingOutcome};
use crate::snapshot::file;
use crate::types::{
    Entry, LogId, LogProposal, Membership, ServerNode, Snapshot, SnapshotMeta, StoredMembership, consensus_id,
};

/// Starts the line of the note that a later recovery reads. It is part of the format, unlike the other lines.
const FORMER_CLUSTER_KEY: &str = "from_cluster=";

/// The result of recovering a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The last entry that was kept.
    pub last: Index,
    /// The term of the last entry kept.
    pub term: u64,
    /// The file that records the recovery.
    pub note: PathBuf,
}

/// A member of the last membership in a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedServer {
    /// The server's identity and address.
    pub server: ServerInfo,
    /// Whether the server counts towards the quorum.
    pub is_voter: bool,
}

/// Rewrites the membership in `directory`, which belongs to server `own`, so that `servers` are the voters. The server
/// must be stopped. Idempotent for the same list. Blocks the thread.
///
/// With `salvages_journal`, a damaged journal is copied to `log.journal.damaged` and read up to the damage. Writes
/// after the damage are lost unless another server in the list has them.
pub fn recover_membership(
    directory: &Path,
    datacenter: &str,
    own: &str,
    servers: &[ServerInfo],
    salvages_journal: bool,
) -> Result<RecoveryReport, ReplicaStartError> {
    let ids: Vec<String> = servers.iter().map(|server| server.id.clone()).collect();
    if !ids.iter().any(|id| id == own) {
        return Err(ReplicaStartError::Config(format!(
            "server {own} is not among the surviving servers, so its data would not be used"
        )));
    }

    let membership = build_membership(servers)?;
    let opened = match RaftDataDirectory::open(directory, LogOptions::new(own)) {
        Err(ReplicaStartError::DamagedJournal { path, .. }) if salvages_journal => {
            let copy = path.with_added_extension(crate::log::SALVAGED_EXTENSION);
            std::fs::copy(&path, &copy).map_err(|error| io_error("write", &copy, error))?;
            RaftDataDirectory::open(directory, LogOptions { salvages_journal, ..LogOptions::new(own) })
        }
        opened => opened,
    };

    let OpenedDataDirectory { directory: mut opened, disk, snapshot, .. } = opened?;
    let entries = disk.read_entries(0..u64::MAX);
    let entries = entries.map_err(|error| io_error("read", directory, std::io::Error::other(error)))?;
    let (last, state) = replay_log(snapshot, entries)?;
    let Some(last) = last else {
        return Err(ReplicaStartError::Config(format!(
            "{} holds no data of a datacenter, so there is nothing to recover; omit this server from the list and \
             it will join the others when it starts",
            directory.display()
        )));
    };

    let old = opened.cluster_id().map_or_else(|| cluster_id(datacenter, &[own.to_owned()]), str::to_owned);
    let note = opened.path().join("recovered");
    let new = match former_cluster(&note).map(|former| recovered_cluster_id(&former, &ids)) {
        Some(done) if done == old => old.clone(),
        _ => {
            let new = recovered_cluster_id(&old, &ids);
            write_note(&note, &old, &new, servers, &last).map_err(|error| io_error("write", &note, error))?;
            new
        }
    };

    let meta = SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembership::new(Some(last), membership) };
    file::write_snapshot(&opened.snapshots_path(), &meta, state.records(), &AtomicBool::new(false))
        .map_err(|error| io_error("write", directory, error))?;
    disk.clear_up_to(last).map_err(|error| ReplicaStartError::Consensus(error.to_string()))?;
    opened.mark_used(&new)?;
    let term = last.committed_leader_id().term;
    Ok(RecoveryReport { last: Index(last.index), term, note })
}

/// Returns the servers of the last membership in `directory`. Server `own` must be stopped. Blocks the thread.
pub fn recorded_servers(directory: &Path, own: &str) -> Result<Vec<RecordedServer>, ReplicaStartError> {
    let opened = RaftDataDirectory::open(directory, LogOptions::new(own))?;
    let entries = opened.disk.read_entries(0..u64::MAX);
    let entries = entries.map_err(|error| io_error("read", directory, std::io::Error::other(error)))?;
    let meta = opened.snapshot.as_ref().map(|snapshot| &snapshot.meta);
    let mut membership = meta.map(|meta| meta.last_membership.membership());
    for entry in entries.iter().filter(|entry| Some(entry.log_id) > meta.and_then(|meta| meta.last_log_id)) {
        if let EntryPayload::Membership(newer) = &entry.payload {
            membership = Some(newer);
        }
    }

    let Some(membership) = membership else { return Ok(Vec::new()) };
    let is_voter = |id: u64| membership.voter_ids().any(|voter| voter == id);
    let servers = membership
        .nodes()
        .filter_map(|(id, node)| Some(RecordedServer { server: node.server_info()?, is_voter: is_voter(*id) }));
    Ok(servers.collect())
}

pub(super) fn build_membership(servers: &[ServerInfo]) -> Result<Membership, ReplicaStartError> {
    let nodes: std::collections::BTreeMap<u64, ServerNode> =
        servers.iter().map(|server| (consensus_id(&server.id), server.into())).collect();
    if nodes.len() != servers.len() {
        return Err(ReplicaStartError::Config("two of the servers have the same id".to_owned()));
    }
    Membership::new(vec![nodes.keys().copied().collect()], nodes)
        .map_err(|error| ReplicaStartError::Config(error.to_string()))
}

/// Replays the log on top of the snapshot, and returns the last log id and the resulting state.
fn replay_log(snapshot: Option<Snapshot>, entries: Vec<Entry>) -> Result<(Option<LogId>, State), ReplicaStartError> {
    let (mut last, mut state) =
        snapshot.map(|known| (known.meta.last_log_id, State::clone(&known.snapshot))).unwrap_or_default();
    let mut staging = RestoreStaging::default();
    for entry in entries {
        if Some(entry.log_id) <= last {
            continue;
        }
        last = Some(entry.log_id);

        let position = entry.log_id.index;
        let term = entry.log_id.committed_leader_id().term;
        let index = state.index_at(position);
        staging.drop_overtaken(term, position);
        match entry.payload {
            EntryPayload::Normal(LogProposal::Command(command, _)) => {
                state.apply(index, &command);
            }
            EntryPayload::Normal(LogProposal::Restore(step, _)) => {
                state.advance_index(index);
                if let StagingOutcome::Complete(restore) = staging.take_step(&step, term, position)
                    && let Ok(restored) = restore.replace_state(&state, position)
                {
                    state = restored;
                }
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => state.advance_index(index),
        }
    }
    Ok((last, state))
}

/// Returns the cluster id from before an earlier recovery.
fn former_cluster(note: &Path) -> Option<String> {
    let text = std::fs::read_to_string(note).ok()?;
    text.lines().find_map(|line| line.strip_prefix(FORMER_CLUSTER_KEY)).map(str::to_owned)
}

fn write_note(path: &Path, old: &str, new: &str, servers: &[ServerInfo], last: &LogId) -> Result<(), std::io::Error> {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let mut text = format!(
        "The membership of this server's datacenter was rewritten by hand.\n\
         at (seconds since 1970): {seconds}\n{FORMER_CLUSTER_KEY}{old}\nto_cluster={new}\n\
         last entry kept: {} of term {}\nsurviving servers:\n",
        last.index,
        last.committed_leader_id().term
    );
    for server in servers {
        // Writing into a string does not fail.
        let _ = writeln!(text, "  {} {} {}", server.id, server.name, server.address);
    }
    tribune_os::replace_file(path, text.as_bytes(), tribune_os::DEFAULT_MODE)
}
