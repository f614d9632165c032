//! The agent's registrations on disk: `local.redb`, written by one thread.
//!
//! Everything that waits in the queue goes into one transaction (group commit), so 64 registrations at once cost a few
//! flushes.
//! Each value carries a version and a checksum. A file that cannot be read in full stops the start of the agent:
//! starting empty would take its services out of the catalog.

mod commit_witness;
mod file;

use std::thread::JoinHandle;

use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tribune_core::acl::TokenSecret;
use tribune_core::{CheckSpec, FoldedName, HealthStatus, ServiceInstance, Timestamp};

use crate::config::StoreLocation;
use crate::error::Error;
use file::StoreFile;

/// How many writes may wait for the disk before further callers have to wait for a permit.
const WRITE_QUEUE_MAX: usize = 1024;

/// How many writes go into one transaction.
const GROUP_COMMIT_MAX: usize = 1024;

/// The registrations that were loaded at start.
#[derive(Debug, Default)]
pub(crate) struct SavedRegistrations {
    /// Each with the token that it was registered with.
    pub(crate) services: Vec<(ServiceInstance, Option<TokenSecret>)>,
    pub(crate) checks: Vec<(CheckSpec, Option<TokenSecret>)>,
    pub(crate) states: Vec<(FoldedName, SavedTtlState)>,
}

/// The last status of a TTL check, by which it survives a restart.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedTtlState {
    pub(crate) status: HealthStatus,
    pub(crate) output: String,
    /// When it expires, by the wall clock.
    pub(crate) expires: Timestamp,
}

/// One change of the saved registrations.
#[derive(Debug)]
pub(crate) enum StoreOperation {
    PutService(ServiceInstance, Option<TokenSecret>),
    RemoveService(FoldedName),
    PutCheck(Box<CheckSpec>, Option<TokenSecret>),
    RemoveCheck(FoldedName),
    PutState(FoldedName, SavedTtlState),
}

/// The handle of the database. Without a queue nothing is saved.
#[derive(Debug, Clone)]
pub(crate) struct RegistrationStore {
    queue: Option<mpsc::Sender<WriterMessage>>,
}

/// A reserved place in the queue. It is acquired before a lock is taken, so that nothing waits while that is held.
pub(crate) struct StorePermit(Option<mpsc::OwnedPermit<WriterMessage>>);

/// Becomes ready when what was submitted is on disk.
#[must_use]
pub(crate) struct PendingWrite(Option<oneshot::Receiver<Result<(), String>>>);

/// The thread that writes, if anything is saved.
pub(crate) struct StoreWriter(Option<JoinHandle<()>>);

#[derive(Debug)]
enum WriterMessage {
    Write(Vec<StoreOperation>, oneshot::Sender<Result<(), String>>),
    Close,
}

impl RegistrationStore {
    /// Opens the database, or creates it if there is none. Blocks on the disk.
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

    /// Writes what was submitted before, then ends the thread.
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
    /// Submits changes; they are written in the order of these calls. Without changes it waits for those before it.
    pub(crate) fn submit(self, ops: Vec<StoreOperation>) -> PendingWrite {
        PendingWrite(self.0.map(|permit| {
            let (done, saved) = oneshot::channel();
            permit.send(WriterMessage::Write(ops, done));
            saved
        }))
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

fn run_writer(mut file: StoreFile, mut messages: mpsc::Receiver<WriterMessage>) {
    let mut closing = false;
    while !closing {
        let Some(first) = messages.blocking_recv() else { return };
        let mut waiting = Vec::new();
        let mut ops = Vec::new();
        let mut next = Some(first);
        while let Some(message) = next {
            match message {
                WriterMessage::Write(more, done) => {
                    ops.extend(more);
                    waiting.push(done);
                }
                WriterMessage::Close => {
                    closing = true;
                    break;
                }
            }
            next = if waiting.len() < GROUP_COMMIT_MAX { messages.try_recv().ok() } else { None };
        }
        let result = if ops.is_empty() { Ok(()) } else { file.write(&ops) };
        if let Err(error) = &result {
            tracing::error!(%error, "could not save the agent's registrations");
        }
        for done in waiting {
            let _ = done.send(result.clone());
        }
    }
}
