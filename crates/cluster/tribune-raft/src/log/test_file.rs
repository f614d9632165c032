//! An in-memory file for unit tests that outlives its users and can be made to fail.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};

/// Clones refer to the same file.
#[derive(Debug, Clone, Default)]
pub(crate) struct TestFile(Arc<Mutex<TestFileState>>);

#[derive(Debug, Default)]
struct TestFileState {
    content: Vec<u8>,
    failure: Option<io::ErrorKind>,
    failed_writes: usize,
}

impl TestFile {
    pub(crate) fn with_content(content: &[u8]) -> Self {
        Self(Arc::new(Mutex::new(TestFileState { content: content.to_vec(), ..TestFileState::default() })))
    }

    pub(crate) fn content(&self) -> Vec<u8> {
        self.0.lock().content.clone()
    }

    /// Makes all writes fail with this error, or succeed again.
    pub(crate) fn fail_writes(&self, failure: Option<io::ErrorKind>) {
        self.0.lock().failure = failure;
    }

    pub(crate) fn failed_writes(&self) -> usize {
        self.0.lock().failed_writes
    }

    fn modify(&self, change: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        let mut state = self.0.lock();
        if let Some(failure) = state.failure {
            state.failed_writes += 1;
            return Err(failure.into());
        }
        change(&mut state.content);
        Ok(())
    }
}

impl StorageBackend for TestFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().content.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.0.lock();
        let offset = offset as usize;
        let range = state.content.get(offset..offset + out.len());
        out.copy_from_slice(range.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        Ok(self.modify(|content| content.resize(length as usize, 0))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.modify(|content| content[offset as usize..][..data.len()].copy_from_slice(data))?)
    }
}
