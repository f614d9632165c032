//! A wrapper around the log's files that protects them in two situations.
//!
//! ```text
//!   Inspecting ──accept()──▶ Opening ──wait_for_space(true)──▶ Running
//! ```
//!
//! * While a file is inspected, writes stay in memory. redb repairs a file as it opens it, which would destroy the
//!   evidence if the file is then rejected as damaged.
//! * While the server runs, a write to a full disk waits for space. redb rejects everything after its first I/O error,
//!   so returning the error would stop Raft until a restart. A failed fsync is never retried, because the kernel may
//!   have dropped the data.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};

/// Time between two attempts to write to a full disk.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A file of the log. Clones refer to the same file.
#[derive(Debug, Clone)]
pub(super) struct GuardedFile(Arc<GuardedFileInner>);

#[derive(Debug)]
struct GuardedFileInner {
    file: Box<dyn StorageBackend>,
    /// The operations deferred so far, in order. `None` once the file is accepted.
    deferred: Mutex<Option<Vec<DeferredOperation>>>,
    waits_for_space: AtomicBool,
}

#[derive(Debug)]
enum DeferredOperation {
    Write { offset: u64, data: Vec<u8> },
    SetLength(u64),
    Sync,
}

impl GuardedFile {
    /// Wraps a file, which stays unmodified until [`Self::accept`].
    pub(super) fn inspect(file: impl StorageBackend) -> Self {
        let file = Box::new(file);
        let deferred = Mutex::new(Some(Vec::new()));
        Self(Arc::new(GuardedFileInner { file, deferred, waits_for_space: AtomicBool::new(false) }))
    }

    /// Performs the deferred operations. Later ones go directly to the file.
    pub(super) fn accept(&self) -> io::Result<()> {
        let mut deferred = self.0.deferred.lock();
        for operation in deferred.iter().flatten() {
            match operation {
                DeferredOperation::Write { offset, data } => self.0.file.write(*offset, data)?,
                DeferredOperation::SetLength(length) => self.0.file.set_len(*length)?,
                DeferredOperation::Sync => self.0.file.sync_data()?,
            }
        }
        *deferred = None;
        Ok(())
    }

    /// Sets whether a write to a full disk waits for space or fails. Disabling it also fails a write that is waiting.
    pub(super) fn wait_for_space(&self, waits: bool) {
        self.0.waits_for_space.store(waits, Ordering::Relaxed);
    }

    /// Returns whether a write to a full disk waits for space.
    pub(super) fn waits_for_space(&self) -> bool {
        self.0.waits_for_space.load(Ordering::Relaxed)
    }

    /// Defers an operation if the file is being inspected, and returns whether it did.
    fn defer(&self, operation: impl FnOnce() -> DeferredOperation) -> bool {
        self.0.deferred.lock().as_mut().map(|deferred| deferred.push(operation())).is_some()
    }

    fn retry_while_full(&self, write: impl Fn() -> Result<(), BackendError>) -> Result<(), BackendError> {
        let is_retried = |error: &BackendError| {
            let BackendError::Io(error) = error else { return false };
            matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) && self.waits_for_space()
        };
        let mut outcome = write();
        let Some(error) = outcome.as_ref().err().filter(|error| is_retried(error)) else { return outcome };
        tracing::error!(%error, "failed to write the Raft log; waiting until disk space is freed");
        while outcome.as_ref().is_err_and(is_retried) {
            std::thread::sleep(FULL_DISK_RETRY_INTERVAL);
            outcome = write();
        }
        outcome.inspect(|()| tracing::info!("disk space was freed; resumed writing the Raft log"))
    }
}

impl StorageBackend for GuardedFile {
    fn len(&self) -> Result<u64, BackendError> {
        let deferred = self.0.deferred.lock();
        Ok(deferred.iter().flatten().fold(self.0.file.len()?, |length, operation| match operation {
            DeferredOperation::Write { offset, data } => length.max(offset + data.len() as u64),
            DeferredOperation::SetLength(length) => *length,
            DeferredOperation::Sync => length,
        }))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        if self.0.deferred.lock().as_ref().is_none_or(Vec::is_empty) {
            return self.0.file.read(offset, out);
        }
        let end = offset + out.len() as u64;
        if end > self.len()? {
            return Err(BackendError::Io(io::ErrorKind::UnexpectedEof.into()));
        }

        // Where a position in the file falls in `out`.
        let relative = |position: u64| (position.clamp(offset, end) - offset) as usize;
        let (stored, beyond) = out.split_at_mut(relative(self.0.file.len()?));
        if !stored.is_empty() {
            self.0.file.read(offset, stored)?;
        }

        beyond.fill(0);
        let deferred = self.0.deferred.lock();
        for operation in deferred.iter().flatten() {
            match operation {
                DeferredOperation::Write { offset: start, data } => {
                    let overlap = &mut out[relative(*start)..relative(start + data.len() as u64)];
                    let skipped = data.len().min(offset.saturating_sub(*start) as usize);
                    overlap.copy_from_slice(&data[skipped..skipped + overlap.len()]);
                }
                DeferredOperation::SetLength(length) => out[relative(*length)..].fill(0),
                DeferredOperation::Sync => {}
            }
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        if self.defer(|| DeferredOperation::SetLength(length)) {
            return Ok(());
        }
        self.retry_while_full(|| self.0.file.set_len(length))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        if self.defer(|| DeferredOperation::Sync) { Ok(()) } else { self.0.file.sync_data() }
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if self.defer(|| DeferredOperation::Write { offset, data: data.to_vec() }) {
            return Ok(());
        }
        self.retry_while_full(|| self.0.file.write(offset, data))
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_file::TestFile;
    use super::*;

    fn content(file: &impl StorageBackend) -> Vec<u8> {
        let mut content = vec![9; file.len().unwrap() as usize];
        content.chunks_mut(3).zip((0..).step_by(3)).for_each(|(part, offset)| file.read(offset, part).unwrap());
        content
    }

    #[test]
    fn writes_are_readable_but_reach_the_file_only_when_it_is_accepted() {
        let stored = TestFile::with_content(&[1; 8]);
        let file = GuardedFile::inspect(stored.clone());
        file.write(1, &[2, 3, 4, 5, 6, 7]).unwrap();
        file.set_len(5).unwrap();
        file.set_len(11).unwrap();
        file.write(9, &[8]).unwrap();
        let expected = [1, 2, 3, 4, 5, 0, 0, 0, 0, 8, 0];
        assert_eq!((content(&file), stored.content()), (expected.to_vec(), vec![1; 8]));
        assert!(file.read(10, &mut [0; 2]).is_err());
        file.accept().unwrap();
        assert_eq!(stored.content(), expected);
    }
}
