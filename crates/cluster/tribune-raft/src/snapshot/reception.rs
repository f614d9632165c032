//! Pipelined processing of snapshot chunks as they arrive, which overlaps the network transfer with local work.
//!
//! ```text
//!              ╭─▶ decoded ─▶ state
//!   a chunk ───┼─▶ hashed
//!              ╰─▶ written to the disk
//! ```

use std::fmt;
use std::io;
use std::sync::{Arc, Weak, mpsc};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio_util::task::AbortOnDropHandle;

use super::file::SnapshotReadError;
use super::{ReceivedSnapshot, SnapshotStore};
use crate::blocking_pool::BlockingPool;

/// A snapshot being received. Dropping it behaves like a truncated transfer and leaves nothing behind.
pub(crate) struct SnapshotReception {
    /// Unbounded; the caller limits the total size of the chunks.
    queues: [mpsc::Sender<Bytes>; 3],
    outcome: BoxFuture<'static, ReceptionOutcome>,
    /// Queued chunks are decoded only while this is alive.
    _interest: Arc<()>,
}

/// The outer error is a local failure; the inner one means that the snapshot is invalid.
pub(crate) type ReceptionOutcome = Result<Result<ReceivedSnapshot, SnapshotReadError>, io::Error>;

impl SnapshotReception {
    pub(crate) fn begin(snapshots: Arc<SnapshotStore>) -> Self {
        let [decoded, hashed, written] = [(); 3].map(|()| mpsc::channel());
        let queues = [decoded.0, hashed.0, written.0];
        let chunks = [decoded.1, hashed.1, written.1];
        let interest = Arc::new(());
        let offload = snapshots.offload;
        let receiving = receive(snapshots, chunks, Arc::downgrade(&interest));
        let outcome = match offload {
            BlockingPool::Threads => {
                let task = AbortOnDropHandle::new(tokio::spawn(receiving));
                async { task.await.map_err(io::Error::other)? }.boxed()
            }
            // In a simulation nothing may block on a future chunk, so processing starts only when this is awaited.
            BlockingPool::Inline => receiving.boxed(),
        };
        Self { queues, outcome, _interest: interest }
    }

    pub(crate) fn add_chunk(&self, chunk: &Bytes) {
        for queue in &self.queues {
            // A closed queue means that its consumer failed, which the outcome reports.
            let _ = queue.send(chunk.clone());
        }
    }

    /// Returns the outcome after all chunks have been added. Must be followed by [`SnapshotStore::discard_received`].
    pub(crate) async fn finish(self) -> ReceptionOutcome {
        drop(self.queues);
        self.outcome.await
    }
}

impl fmt::Debug for SnapshotReception {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReception").finish_non_exhaustive()
    }
}

async fn receive(
    snapshots: Arc<SnapshotStore>,
    [decoded, hashed, written]: [mpsc::Receiver<Bytes>; 3],
    interest: Weak<()>,
) -> ReceptionOutcome {
    // Only decoding is canceled, because a decoded snapshot is assumed to be complete on disk too.
    let decoded = decoded.into_iter().take_while(move |_| interest.strong_count() > 0);
    snapshots.receive([Box::new(decoded), Box::new(hashed.into_iter()), Box::new(written.into_iter())]).await
}
