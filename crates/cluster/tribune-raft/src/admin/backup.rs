//! Backups: saving the whole state and restoring a saved one.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use sha2::{Digest, Sha256};
use tribune_core::state::{RestoreMark, SnapshotRecord};
use tribune_core::{Authority, ChangeAuthor, Command, Index, ReadConsistency, State};

use super::{ClusterAdmin, ClusterAdminError};
use crate::cluster::ClusterServer;
use crate::error::Error;
use crate::restore::{RESTORE_BYTES_MAX, RestoreStep};
use crate::snapshot::file;
use crate::types::{ApplyResult, LogProposal, ProposalAuthor, SnapshotMeta};

/// A point-in-time copy of the state, with its metadata.
#[derive(Debug, Clone)]
pub struct StateBackup {
    /// The state. [`State::records`] iterates over its records.
    pub state: Arc<State>,
    /// The index of the last entry included.
    pub index: Index,
    /// The term in which it was saved.
    pub term: u64,
    /// The servers at that time.
    pub servers: Vec<ClusterServer>,
}

/// A valid state, encoded for the log.
struct PreparedRestore {
    id: String,
    chunks: Vec<Bytes>,
    /// Its size once it is decoded.
    state_bytes: u64,
}

impl ClusterAdmin {
    /// Returns the state, including every write acknowledged before the call. This is a linearizable read and costs at
    /// most one quorum round trip.
    pub async fn save_state(&self) -> Result<StateBackup, Error> {
        let state = self.replica.read(ReadConsistency::Consistent).await?;
        let cluster = self.replica.cluster();
        Ok(StateBackup { index: state.index(), state, term: cluster.term, servers: cluster.servers })
    }

    /// Replaces the current state with the one built from `records`, at the same index on all servers.
    ///
    /// Everything then counts as changed, and no blocking query index decreases: keys and sessions get the restore as
    /// their modify index, and other objects keep their saved indexes. Indexes in a state from a longer log are all
    /// lower than subsequent indexes. On any error except `Unknown`, the state is unchanged.
    pub async fn restore_state(&self, records: Vec<SnapshotRecord>) -> Result<(), ClusterAdminError> {
        self.restore_state_by(None, records).await
    }

    /// Like [`Self::restore_state`], and has the history name `author` for the changes.
    pub async fn restore_state_by(
        &self,
        author: Option<ChangeAuthor>,
        records: Vec<SnapshotRecord>,
    ) -> Result<(), ClusterAdminError> {
        self.restore(None, author, records).await
    }

    /// Like [`Self::restore_state`], for a restore that this server decided as the leader of `term`. It takes effect in
    /// that term or never.
    pub(crate) async fn restore_state_as_leader(
        &self,
        term: u64,
        records: Vec<SnapshotRecord>,
    ) -> Result<(), ClusterAdminError> {
        self.restore(Some(term), None, records).await
    }

    async fn restore(
        &self,
        term: Option<u64>,
        author: Option<ChangeAuthor>,
        records: Vec<SnapshotRecord>,
    ) -> Result<(), ClusterAdminError> {
        self.raise_feature_level(&records).await?;
        let mark = self.prepare_mark(&records).await?;
        let offload = self.replica.0.offload;
        let index = self.replica.state().index();
        let PreparedRestore { id, chunks, state_bytes } =
            offload.run_blocking(move || prepare_restore(records, index)).await.map_err(preparation_error)??;
        let length: u64 = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        if length > RESTORE_BYTES_MAX {
            return Err(ClusterAdminError::Invalid(format!(
                "the state has {length} bytes, at most {RESTORE_BYTES_MAX} can be restored"
            )));
        }

        self.replica.check_memory_for_restore(length + state_bytes).await.map_err(ClusterAdminError::Invalid)?;

        self.propose_step(term, RestoreStep::Begin { id: id.clone() }, None).await?;
        let mut offset = 0;
        for bytes in chunks {
            let next = offset + bytes.len() as u64;
            self.propose_step(term, RestoreStep::Piece { id: id.clone(), offset, bytes }, None).await?;
            offset = next;
        }
        self.propose_step(term, RestoreStep::End { id, length, mark }, author.map(Arc::new)).await
    }

    /// Raises the feature level to that of the saved state, because all servers must support its features before
    /// receiving it.
    async fn raise_feature_level(&self, records: &[SnapshotRecord]) -> Result<(), ClusterAdminError> {
        let level = records.iter().find_map(|record| match record {
            SnapshotRecord::FeatureLevel(level) => Some(*level),
            _ => None,
        });
        let Some(level) = level else { return Ok(()) };
        self.replica.propose(&Authority::unrestricted(), Command::RaiseFeatureLevel(level)).await?;
        Ok(())
    }

    /// Builds the mark that restoring these records leaves in the state.
    async fn prepare_mark(&self, records: &[SnapshotRecord]) -> Result<RestoreMark, ClusterAdminError> {
        let state = self.replica.confirmed_state().await?;
        let at = match records.first() {
            Some(SnapshotRecord::Header { index, .. }) if *index > state.index() => index_after(*index)?,
            _ => Index(0),
        };
        let seconds = tribune_clock::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        Ok(RestoreMark { at, seconds, ..RestoreMark::default() })
    }

    /// Makes every server drop the chunks that it has staged, as the leader of `term`.
    pub(crate) async fn abort_restore(&self, term: u64) -> Result<(), Error> {
        // A restore that begins replaces the staged one, and one whose length is wrong ends without effect.
        let id = "abort".to_owned();
        let begin = RestoreStep::Begin { id: id.clone() };
        let end = RestoreStep::End { id, length: 1, mark: RestoreMark::default() };
        for step in [begin, end] {
            self.replica.write_entry(None, Some(term), LogProposal::Restore(Arc::new(step), None)).await?;
        }
        Ok(())
    }

    async fn propose_step(
        &self,
        term: Option<u64>,
        step: RestoreStep,
        author: ProposalAuthor,
    ) -> Result<(), ClusterAdminError> {
        let is_end = matches!(step, RestoreStep::End { .. });
        let (_, reply) =
            self.replica.write_entry(None, term, LogProposal::Restore(Arc::new(step), author)).await.map_err(
                |error| {
                    match error {
                        // Earlier steps have no effect until the final step is proposed.
                        Error::Unknown(reason) if !is_end => ClusterAdminError::Invalid(format!(
                            "the restore was interrupted and nothing was changed; try again: {reason}"
                        )),
                        other => other.into(),
                    }
                },
            )?;

        match reply {
            ApplyResult::Restored(Ok(())) => Ok(()),
            ApplyResult::Restored(Err(reason)) => {
                Err(ClusterAdminError::Invalid(format!("the restore failed: {reason}")))
            }
            ApplyResult::Nothing | ApplyResult::Outcome(_) => {
                Err(ClusterAdminError::Unknown("unexpected result type from applying the entry".to_owned()))
            }
        }
    }
}

/// Returns the index at which to restore a state that comes from a longer log.
fn index_after(saved: Index) -> Result<Index, ClusterAdminError> {
    let limit = Index::JUMP_TARGET_MAX.0 - Index::RESTORE_MARGIN;
    if saved.0 > limit {
        return Err(ClusterAdminError::Invalid(format!("the state has the index {saved}, the limit is {limit}")));
    }
    Ok(Index(saved.0 + Index::RESTORE_MARGIN))
}

/// Encodes the records as chunks, verifies that they form a valid state, and derives the id of the restore that begins
/// at `index`. Blocks the thread.
fn prepare_restore(records: Vec<SnapshotRecord>, index: Index) -> Result<PreparedRestore, ClusterAdminError> {
    // These records have no position in a log.
    let chunks = file::encode_chunks(&SnapshotMeta::default(), records.into_iter()).map_err(preparation_error)?;
    let invalid = |error: file::SnapshotReadError| {
        ClusterAdminError::Invalid(format!("cannot restore an invalid state: {error}"))
    };
    let state_bytes = file::check_chunks(chunks.clone()).map_err(invalid)?;
    Ok(PreparedRestore { id: restore_id(&chunks, index), chunks, state_bytes })
}

/// Derives a unique restore id from the content and the starting index.
fn restore_id(chunks: &[Bytes], index: Index) -> String {
    let mut hasher = Sha256::new();
    for chunk in chunks {
        hasher.update(chunk);
    }
    hasher.update(index.0.to_le_bytes());
    hex::encode(&hasher.finalize()[..16])
}

fn preparation_error(error: std::io::Error) -> ClusterAdminError {
    ClusterAdminError::Invalid(format!("failed to prepare the restore: {error}"))
}
