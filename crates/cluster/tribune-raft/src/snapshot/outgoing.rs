//! The source of a snapshot that is sent to another server. It is streamed from its file to save memory, or re-encoded
//! from the state if the file is missing or damaged.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use tribune_core::State;

use super::{SnapshotLocation, file};
use crate::types::SnapshotMeta;

/// The source of the chunks.
#[derive(Debug)]
pub(crate) enum OutgoingSnapshot {
    File { file: File, length: u64 },
    Chunks(Vec<Bytes>),
}

/// The part of a snapshot that one call carries.
#[derive(Debug)]
pub(crate) struct OutgoingChunk {
    pub(crate) bytes: Bytes,
    pub(crate) is_last: bool,
}

impl OutgoingSnapshot {
    /// Opens the snapshot's file, falling back to the state if there is none. Blocks the thread.
    pub(crate) fn open(location: &SnapshotLocation, meta: &SnapshotMeta, state: &State) -> Result<Self, io::Error> {
        let SnapshotLocation::Directory(directory) = location else { return Self::from_state(meta, state) };
        match File::open(file::snapshot_path(directory, meta)) {
            // The lock keeps the file intact if newer snapshots replace it during the transfer.
            Ok(file) if file.try_lock_shared().is_ok() => Ok(Self::File { length: file.metadata()?.len(), file }),
            _ => Self::from_state(meta, state),
        }
    }

    /// Encodes the snapshot from the state. Blocks the thread.
    pub(crate) fn from_state(meta: &SnapshotMeta, state: &State) -> Result<Self, io::Error> {
        file::encode_chunks(meta, state.records()).map(Self::Chunks)
    }

    /// Returns the total size of all chunks.
    pub(crate) fn total_bytes(&self) -> u64 {
        match self {
            Self::File { length, .. } => *length,
            Self::Chunks(chunks) => chunks.iter().map(|chunk| chunk.len() as u64).sum(),
        }
    }

    /// Returns the chunk that starts at `offset`. Blocks the thread.
    pub(crate) fn read_chunk(&self, offset: u64) -> Result<OutgoingChunk, io::Error> {
        match self {
            Self::File { file, length } => {
                let left = length.checked_sub(offset).filter(|left| *left > 0).ok_or_else(offset_error)?;
                let count = left.min(file::CHUNK_BYTES as u64);
                let mut bytes = vec![0; count as usize];
                file.read_exact_at(&mut bytes, offset)?;
                Ok(OutgoingChunk { bytes: bytes.into(), is_last: count == left })
            }
            Self::Chunks(chunks) => {
                let mut begins = 0;
                for (index, chunk) in chunks.iter().enumerate() {
                    if begins == offset {
                        return Ok(OutgoingChunk { bytes: chunk.clone(), is_last: index + 1 == chunks.len() });
                    }
                    begins += chunk.len() as u64;
                }
                Err(offset_error())
            }
        }
    }
}

fn offset_error() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the receiver requested an offset that is not a chunk boundary")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use super::*;

    fn all(outgoing: &OutgoingSnapshot) -> Vec<u8> {
        let mut all = Vec::new();
        loop {
            let OutgoingChunk { bytes, is_last } = outgoing.read_chunk(all.len() as u64).unwrap();
            all.extend_from_slice(&bytes);
            if is_last {
                return all;
            }
        }
    }

    #[test]
    fn the_file_and_the_state_give_the_same_bytes() {
        let directory = tempfile::tempdir().unwrap();
        let meta = SnapshotMeta::default();
        let state = State::default();
        file::write_snapshot(directory.path(), &meta, state.records(), &AtomicBool::new(false)).unwrap();
        let location = SnapshotLocation::Directory(directory.path().to_owned());
        let from_file = OutgoingSnapshot::open(&location, &meta, &state).unwrap();
        assert!(matches!(from_file, OutgoingSnapshot::File { .. }));
        assert_eq!(all(&from_file), all(&OutgoingSnapshot::from_state(&meta, &state).unwrap()));
        assert_eq!(from_file.total_bytes(), all(&from_file).len() as u64);
        assert!(from_file.read_chunk(1 << 40).is_err());
    }
}
