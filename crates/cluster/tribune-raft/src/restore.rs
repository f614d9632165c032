//! Restores an entire state through the log.
//!
//! The state is written as a begin entry, chunk entries and an end entry, so that no entry is large. Every server
//! stages the chunks as it applies them and replaces its state at the end entry, at the same index. All steps must be
//! in one term and close together; otherwise every server aborts the restore. No snapshot is built while chunks are
//! staged, so a restarted server finds them all in its log. The leader therefore aborts a restore that has stalled.
//!
//! Clients still hold the indexes of a restored snapshot, so none may be reused. The state's indexes are therefore the
//! log position plus an offset.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tribune_core::state::RestoreMark;
use tribune_core::{Index, State, WritePriority};

use crate::snapshot::file::{self, SnapshotReadError};

/// Maximum size of a restore. A state with a few million instances is smaller.
pub(crate) const RESTORE_BYTES_MAX: u64 = 4 << 30;

/// Maximum number of entries between begin and end. A restore that takes longer is considered abandoned.
const ENTRY_SPAN_MAX: u64 = 65_536;

/// How much of a restore may use the disk's reserve. A larger one would use it up, and leave nothing for a deletion.
const RELIEF_BYTES_MAX: u64 = 4 << 20;

/// One entry of a restore.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum RestoreStep {
    Begin {
        id: String,
    },
    Piece {
        id: String,
        offset: u64,
        bytes: Bytes,
    },
    End {
        id: String,
        length: u64,
        /// The time of the restore, and the lowest index that it may have.
        mark: RestoreMark,
    },
}

/// The staged part of a restore, if one is under way.
#[derive(Debug, Default)]
pub(crate) struct RestoreStaging {
    staged: Option<StagedRestore>,
    pub(crate) progress: RestoreProgress,
}

/// The log position of the last step of the staged restore, for tasks outside the state machine.
#[derive(Debug, Clone, Default)]
pub(crate) struct RestoreProgress(Arc<AtomicU64>);

#[derive(Debug)]
struct StagedRestore {
    id: String,
    term: u64,
    started: u64,
    chunks: Vec<Bytes>,
    length: u64,
}

/// The outcome of a step.
#[derive(Debug)]
pub(crate) enum StagingOutcome {
    /// More steps are expected.
    Gathered,
    /// All chunks have been staged.
    Complete(CompleteRestore),
    /// The restore was aborted.
    Failed(String),
}

/// A fully staged restore.
#[derive(Debug)]
pub(crate) struct CompleteRestore {
    chunks: Vec<Bytes>,
    mark: RestoreMark,
}

impl RestoreStep {
    pub(crate) fn write_priority(&self) -> WritePriority {
        match self {
            Self::Piece { offset, .. } if *offset >= RELIEF_BYTES_MAX => WritePriority::Data,
            Self::Begin { .. } | Self::Piece { .. } | Self::End { .. } => WritePriority::Relief,
        }
    }
}

impl RestoreProgress {
    /// Returns `None` if no restore is under way.
    pub(crate) fn last_step(&self) -> Option<u64> {
        Some(self.0.load(Ordering::Relaxed)).filter(|position| *position > 0)
    }

    fn set(&self, position: Option<u64>) {
        self.0.store(position.unwrap_or_default(), Ordering::Relaxed);
    }
}

impl CompleteRestore {
    /// Builds the state that replaces `old` at this log position. Blocks the thread.
    pub(crate) fn replace_state(self, old: &State, position: u64) -> Result<State, SnapshotReadError> {
        let required_shift = self.mark.at.min(Index::JUMP_TARGET_MAX).0.saturating_sub(position);
        // The shift must never decrease, or indexes would go backward.
        let index_shift = required_shift.max(old.restored().index_shift);
        let mark = RestoreMark { at: Index(position.saturating_add(index_shift)), index_shift, ..self.mark };

        let mut state = file::decode_rebased_chunks(self.chunks, mark.at)?;
        state.take_over_from(old, mark);
        Ok(state)
    }
}

impl RestoreStaging {
    /// Whether a restore is under way.
    pub(crate) fn is_open(&self) -> bool {
        self.staged.is_some()
    }

    /// Drops an abandoned restore, detected by a new term or too many entries since it began. Must be called for each
    /// applied entry.
    pub(crate) fn drop_overtaken(&mut self, term: u64, index: u64) {
        if self.staged.as_ref().is_some_and(|staged| staged.term != term || index - staged.started > ENTRY_SPAN_MAX) {
            self.clear();
        }
    }

    /// Drops the staged restore, if there is one.
    pub(crate) fn clear(&mut self) {
        self.staged = None;
        self.progress.set(None);
    }

    /// Applies the step in the entry at `index` in `term`.
    pub(crate) fn take_step(&mut self, step: &Arc<RestoreStep>, term: u64, index: u64) -> StagingOutcome {
        let outcome = self.stage_step(step, term, index);
        self.progress.set(self.is_open().then_some(index));
        outcome
    }

    fn stage_step(&mut self, step: &RestoreStep, term: u64, index: u64) -> StagingOutcome {
        match step {
            RestoreStep::Begin { id } => {
                let id = id.clone();
                self.staged = Some(StagedRestore { id, term, started: index, chunks: Vec::new(), length: 0 });
                StagingOutcome::Gathered
            }
            RestoreStep::Piece { id, offset, bytes } => match self.find_staged(id) {
                Some(staged) if staged.length == *offset => {
                    staged.length += bytes.len() as u64;
                    staged.chunks.push(bytes.clone());
                    if staged.length > RESTORE_BYTES_MAX {
                        return self.abort_restore(format!("the state exceeds {RESTORE_BYTES_MAX} bytes"));
                    }
                    StagingOutcome::Gathered
                }
                Some(_) => self.abort_restore("chunks arrived out of order".to_owned()),
                None => StagingOutcome::Failed(overtaken_reason()),
            },
            RestoreStep::End { id, length, mark } => match self.find_staged(id) {
                Some(staged) if staged.length == *length => {
                    let chunks = std::mem::take(&mut staged.chunks);
                    self.staged = None;
                    StagingOutcome::Complete(CompleteRestore { chunks, mark: *mark })
                }
                Some(_) => self.abort_restore("a chunk is missing".to_owned()),
                None => StagingOutcome::Failed(overtaken_reason()),
            },
        }
    }

    fn find_staged(&mut self, id: &str) -> Option<&mut StagedRestore> {
        self.staged.as_mut().filter(|staged| staged.id == id)
    }

    fn abort_restore(&mut self, reason: String) -> StagingOutcome {
        self.staged = None;
        StagingOutcome::Failed(reason)
    }
}

fn overtaken_reason() -> String {
    "the leader changed or another restore started; try again".to_owned()
}
