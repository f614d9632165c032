//! Persistence of the agent's registrations in `local.redb`, written by a single thread.
//!
//! All queued writes go into one transaction (group commit), so 64 concurrent registrations cost only a few fsyncs.
//! Each value carries a version and a checksum. The agent fails to start if the file is not fully readable, because
//! starting empty would remove its services from the catalog.

mod commit_witness;
mod file;

use std::path::Path;
use std::thread::JoinHandle;

use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tribune_core::acl::TokenSecret;
use tribune_core::{CheckSpec, FoldedName, HealthStatus, ServiceInstance, Timestamp};

use crate::config::StoreLocation;
use crate::error::Error;
use file::StoreFile;

/// Maximum number of queued writes. Further callers wait for a permit.
const WRITE_QUEUE_MAX: usize = 1024;

/// Maximum number of writes per transaction.
const GROUP_COMMIT_MAX: usize = 1024;

/// The registrations loaded at startup.
#[derive(Debug, Default)]
pub(crate) struct SavedRegistrations {
    /// Services, each with its registration token.
    pub(crate) services: Vec<(ServiceInstance, Option<TokenSecret>)>,
    pub(crate) checks: Vec<(CheckSpec, Option<TokenSecret>)>,
    pub(crate) states: Vec<(FoldedName, SavedCheckState)>,
}

/// The last status of a TTL check or probed check, persisted across restarts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedCheckState {
    pub(crate) status: HealthStatus,
    pub(crate) output: String,
    /// The wall-clock time until which the status is valid.
    pub(crate) expires: Timestamp,
    /// The boot of the host in which the status was obtained, if known.
    pub(crate) boot_id: Option<String>,
    /// The [`CheckSpec::target_digest`] of the status, if known. A file may define another target by the next start.
    #[serde(default)]
    pub(crate) target: Option<u64>,
}

/// A change to the persisted registrations.
#[derive(Debug)]
pub(crate) enum StoreOperation {
    PutService(ServiceInstance, Option<TokenSecret>),
    RemoveService(FoldedName),
    PutCheck(Box<CheckSpec>, Option<TokenSecret>),
    RemoveCheck(FoldedName),
    PutState(FoldedName, SavedCheckState),
}

/// A handle to the database. Without a queue, nothing is persisted.
#[derive(Debug, Clone)]
pub(crate) struct RegistrationStore {
    queue: Option<mpsc::Sender<WriterMessage>>,
}

/// A reserved queue slot. It is acquired before locking, so that nothing waits while the lock is held.
pub(crate) struct StorePermit(Option<mpsc::OwnedPermit<WriterMessage>>);

/// A submitted write, which completes once it is on disk.
#[must_use]
pub(crate) struct PendingWrite(Option<oneshot::Receiver<Result<(), String>>>);

/// The writer thread, if persistence is enabled.
pub(crate) struct StoreWriter(Option<JoinHandle<()>>);

#[derive(Debug)]
enum WriterMessage {
    Write(Vec<StoreOperation>, oneshot::Sender<Result<(), String>>),
    Close,
}

impl SavedRegistrations {
    /// Reads the database of a stopped agent. Performs blocking I/O.
    pub(crate) fn read(directory: &Path) -> Result<Self, Error> {
        Ok(StoreFile::read(directory)?.0)
    }
}

impl RegistrationStore {
    /// Opens or creates the database. Performs blocking I/O.
    pub(crate) fn open(at: &StoreLocation) -> Result<(Self, StoreWriter, SavedRegistrations), Error> {
        let StoreLocation::Directory(directory) = at else {
            return Ok((Self { queue: None }, StoreWriter(None), SavedRegistrations::default()));
        };
        let (file, list) = StoreFile::open(directory)?;
        let (queue, messages) = mpsc::channel(WRITE_QUEUE_MAX);
        let thread = std::thread::Builder::new().name("local-store".into()).spawn(|| run_writer(file, messages));
        let thread = thread.map_err(|error| Error::Store(error.to_string()))?;
        Ok((Self { queue: Some(queue) }, StoreWriter(Some(thread)), list))
    }

    pub(crate) async fn reserve(&self) -> Result<StorePermit, Error> {
        let Some(queue) = &self.queue else { return Ok(StorePermit(None)) };
        let permit = queue.clone().reserve_owned().await.map_err(|_| Error::Stopped)?;
        Ok(StorePermit(Some(permit)))
    }

    /// Flushes submitted writes, then stops the writer thread.
    pub(crate) async fn close(&self, writer: StoreWriter) {
        if let Some(queue) = &self.queue {
            let _ = queue.send(WriterMessage::Close).await;
        }
        if let Some(thread) = writer.0 {
            let _ = tokio::task::spawn_blocking(move || thread.join()).await;
        }
    }
}

impl StorePermit {
    /// Submits changes, which are written in call order. An empty submission completes after all earlier ones.
    pub(crate) fn submit(self, ops: Vec<StoreOperation>) -> PendingWrite {
        let Some(permit) = self.0 else { return PendingWrite(None) };
        let (done, saved) = oneshot::channel();
        permit.send(WriterMessage::Write(ops, done));
        PendingWrite(Some(saved))
    }
}

impl PendingWrite {
    pub(crate) async fn wait(self) -> Result<(), Error> {
        match self.0 {
            None => Ok(()),
            Some(saved) => saved.await.map_err(|_| Error::Stopped)?.map_err(Error::Store),
        }
    }
}

/// Commits the queued writes in batches until the store is closed.
fn run_writer(mut file: StoreFile, mut messages: mpsc::Receiver<WriterMessage>) {
    let mut batch = Vec::new();
    let mut closing = false;
    // Each batch consists of the writes that were queued during the previous commit, so none waits for a timer.
    while !closing && messages.blocking_recv_many(&mut batch, GROUP_COMMIT_MAX) > 0 {
        let mut waiting = Vec::new();
        let mut ops = Vec::new();
        for message in batch.drain(..) {
            match message {
                WriterMessage::Write(more, done) => {
                    ops.extend(more);
                    waiting.push(done);
                }
                // Earlier writes are still committed. Later ones fail with `Error::Stopped`.
                WriterMessage::Close => {
                    closing = true;
                    break;
                }
            }
        }

        // A repeated registration has no operations. It only had to wait for the writes before it.
        let result = if ops.is_empty() { Ok(()) } else { file.write(&ops) };
        if let Err(error) = &result {
            tracing::error!(%error, "failed to save the agent's registrations");
        }

        for done in waiting {
            // The caller may have stopped waiting.
            let _ = done.send(result.clone());
        }
    }
}
