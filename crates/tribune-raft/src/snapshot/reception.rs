//! What is done with the chunks of a snapshot while more of them come, so that a server waits for the network or for its
//! own work, and not for one after the other.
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

/// One snapshot in the making. Dropped, it ends as one that is cut off does, and leaves nothing.
pub(crate) struct SnapshotReception {
    /// Whoever adds chunks bounds their bytes.
    queues: [mpsc::Sender<Bytes>; 3],
    outcome: BoxFuture<'static, ReceptionOutcome>,
    /// What is queued is decoded only while this is there.
    _interest: Arc<()>,
}

/// The outer error is one of this server, the inner one of the snapshot.
pub(crate) type ReceptionOutcome = Result<Result<ReceivedSnapshot, SnapshotReadError>, io::Error>;

impl SnapshotReception {
    pub(crate) fn begin(snapshots: Arc<SnapshotStore>) -> Self {
        let [decoded, hashed, written] = [(); 3].map(|()| mpsc::channel());
        let (queues, chunks) = ([decoded.0, hashed.0, written.0], [decoded.1, hashed.1, written.1]);
        let interest = Arc::new(());
        let offload = snapshots.offload;
        let receiving = receive(snapshots, chunks, Arc::downgrade(&interest));
        let outcome = match offload {
            BlockingPool::Threads => {
                let task = AbortOnDropHandle::new(tokio::spawn(receiving));
                async { task.await.map_err(io::Error::other)? }.boxed()
            }
            // In a simulation nothing may block on a chunk that is yet to come, so this begins when it is awaited.
            BlockingPool::Inline => receiving.boxed(),
        };
        Self { queues, outcome, _interest: interest }
    }

    pub(crate) fn add_chunk(&self, chunk: &Bytes) {
        for queue in &self.queues {
            // Whoever takes no more has failed, which the outcome tells.
            let _ = queue.send(chunk.clone());
        }
    }

    /// The outcome, now that all chunks are added. [`SnapshotStore::discard_received`] must follow.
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
    // Only decoding is cut short: a snapshot that was decoded counts as whole on the disk too.
    let decoded = decoded.into_iter().take_while(move |_| interest.strong_count() > 0);
    snapshots.receive([Box::new(decoded), Box::new(hashed.into_iter()), Box::new(written.into_iter())]).await
}
