//! Receives one snapshot at a time in chunks, with a size limit. Stalled transfers are dropped.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::SnapshotStore;
use super::reception::SnapshotReception;
use crate::codec::{LogIdRecord, VoteRecord};
use crate::wire::SnapshotChunkCall;

/// Maximum snapshot size. Exceeds any datacenter's state, and keeps a sender from exhausting memory.
const SNAPSHOT_BYTES_MAX: u64 = 4 << 30;

/// Timeout for the next chunk, after which the snapshot is dropped and the sender starts over. Exceeds the sender's
/// timeout for a chunk.
const CHUNK_WAIT_MAX: Duration = Duration::from_secs(60);

/// The snapshot that is being received, if there is one.
#[derive(Debug, Default)]
pub(crate) struct IncomingSnapshot(Mutex<Option<PartialSnapshot>>);

#[derive(Debug)]
struct PartialSnapshot {
    from: String,
    vote: VoteRecord,
    position: Option<LogIdRecord>,
    reception: SnapshotReception,
    length: u64,
    touched: Instant,
}

/// The outcome of a chunk.
#[derive(Debug)]
pub(crate) enum ChunkOutcome {
    /// This many bytes have been received. The next chunk must start at this offset.
    Continue(u64),
    /// The snapshot is complete with this many bytes.
    Complete(SnapshotReception, u64),
    /// The snapshot exceeds the maximum size.
    TooLong,
}

impl IncomingSnapshot {
    /// Returns whether this chunk starts a different snapshot from the one being received.
    pub(crate) fn is_new(&self, from: &str, chunk: &SnapshotChunkCall) -> bool {
        chunk.offset == 0 && !self.0.lock().as_ref().is_some_and(|held| held.has_part(from, chunk))
    }

    /// Accepts a chunk sent by `from`.
    pub(crate) fn take_chunk(&self, from: &str, chunk: SnapshotChunkCall, store: &Arc<SnapshotStore>) -> ChunkOutcome {
        let mut slot = self.0.lock();
        let held = slot.take_if(|held| held.has_part(from, &chunk));
        // This may be a late chunk of a completed snapshot, so it must not disturb another transfer.
        if held.is_none() && chunk.offset > 0 {
            return ChunkOutcome::Continue(0);
        }

        *slot = None;
        let SnapshotChunkCall { vote, position, offset, bytes, last, .. } = chunk;
        let mut held = held.unwrap_or_else(|| PartialSnapshot {
            from: from.to_owned(),
            vote,
            position,
            reception: SnapshotReception::begin(store.clone()),
            length: 0,
            touched: Instant::now(),
        });

        held.touched = Instant::now();
        if held.length == offset {
            held.length += bytes.len() as u64;
            if held.length > SNAPSHOT_BYTES_MAX {
                return ChunkOutcome::TooLong;
            }
            held.reception.add_chunk(&bytes);
            if last {
                return ChunkOutcome::Complete(held.reception, held.length);
            }
        }

        let length = held.length;
        *slot = Some(held);
        ChunkOutcome::Continue(length)
    }

    /// Drops a snapshot that has stalled.
    pub(crate) fn drop_stalled(&self) {
        self.0.lock().take_if(|held| held.touched.elapsed() > CHUNK_WAIT_MAX);
    }

    /// Drops the transfer in progress.
    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }
}

impl PartialSnapshot {
    fn has_part(&self, from: &str, chunk: &SnapshotChunkCall) -> bool {
        self.from == from && self.vote == chunk.vote && self.position == chunk.position
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::State;

    use super::*;
    use crate::blocking_pool::BlockingPool;
    use crate::log::LogGrowth;
    use crate::snapshot::{SnapshotLocation, file};
    use crate::types::SnapshotMeta;

    const PART_BYTES: usize = 20;

    /// Each step is a sender, which of the three parts of a snapshot it sends, and how many parts are there afterwards.
    async fn check(steps: &[(&str, usize, usize)]) {
        let whole = file::encode_chunks(&SnapshotMeta::default(), State::default().records()).unwrap().remove(0);
        let slot = SnapshotLocation::Nowhere;
        let offload = BlockingPool::Threads;
        let store = Arc::new(SnapshotStore::new(slot, offload, Duration::ZERO, LogGrowth::default(), None));
        let incoming = IncomingSnapshot::default();
        let vote = VoteRecord { term: 1, server: 1, committed: true };
        for &(from, part, parts) in steps {
            let offset = part * PART_BYTES;
            let last = part == 2;
            let bytes = whole.slice(offset..if last { whole.len() } else { offset + PART_BYTES });
            let chunk = SnapshotChunkCall { vote, position: None, offset: offset as u64, bytes, last, total_bytes: 0 };
            match incoming.take_chunk(from, chunk, &store) {
                ChunkOutcome::Continue(length) => assert_eq!(length as usize, parts * PART_BYTES),
                ChunkOutcome::Complete(reception, _) if parts == 3 => drop(reception.finish().await.unwrap().unwrap()),
                other => panic!("{other:?}"),
            }
        }
    }

    #[tokio::test]
    async fn chunks_are_ordered_and_deduplicated() {
        check(&[("a", 0, 1), ("a", 0, 1), ("a", 2, 1), ("a", 1, 2), ("a", 2, 3)]).await;
    }

    #[tokio::test]
    async fn new_sender_restarts_transfer() {
        check(&[("a", 0, 1), ("b", 1, 0), ("b", 0, 1), ("b", 1, 2), ("b", 2, 3)]).await;
    }

    #[tokio::test]
    async fn stray_chunk_does_not_abort_transfer() {
        check(&[("a", 0, 1), ("b", 1, 0), ("a", 1, 2), ("a", 2, 3)]).await;
    }
}
