//! Receives a snapshot from an agent, and verifies it while it is written elsewhere. Neither holds it in memory.

use std::io::{self, Cursor, Read, Write};
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use anyhow::Context as _;
use futures::StreamExt as _;
use tribune_client::Client;
use tribune_snapshot::{ArchiveChunkReader, ArchiveMeta};

use crate::cli::connection::block_on;
use crate::cli::output::request_failed;
use crate::cli::saved_state::START_BYTES;
use crate::cli::transfer_progress::with_progress;

/// Number of chunks by which the download may be ahead of its reader.
const CHUNKS_AHEAD: usize = 8;

/// A request for a snapshot.
pub(in crate::cli) struct SnapshotDownload<'a> {
    pub(in crate::cli) client: Client,
    pub(in crate::cli) datacenter: Option<&'a str>,
    pub(in crate::cli) stale: bool,
    /// What the error of a failed request starts with.
    pub(in crate::cli) failure: &'a str,
}

/// A snapshot that has begun to arrive, so its state is fixed.
pub(in crate::cli) struct ArrivingSnapshot<'a> {
    start: Vec<u8>,
    rest: &'a mut dyn Read,
}

impl SnapshotDownload<'_> {
    /// Sends the request, and calls `receive` with the snapshot. A terminal shows the progress.
    pub(in crate::cli) fn run<T>(
        &self,
        receive: impl FnOnce(ArrivingSnapshot<'_>) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        thread::scope(|scope| {
            let (sender, chunks) = mpsc::sync_channel(CHUNKS_AHEAD);
            let download = scope.spawn(move || block_on(self.send_chunks(sender)));
            let mut rest = with_progress("Saving", None, ArchiveChunkReader::new(chunks.into_iter()));
            let mut start = Vec::new();
            let received = match rest.by_ref().take(START_BYTES).read_to_end(&mut start) {
                Ok(_) => receive(ArrivingSnapshot { start, rest: &mut rest }),
                Err(error) => Err(error.into()),
            };

            // This ends the download if `receive` has failed.
            drop(rest);
            download.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            received
        })
    }

    async fn send_chunks(&self, sender: SyncSender<io::Result<Vec<u8>>>) -> anyhow::Result<()> {
        let download = async {
            let chunks = self.client.save_snapshot(self.datacenter, self.stale).await?;
            let mut chunks = std::pin::pin!(chunks);
            while let Some(chunk) = chunks.next().await {
                if sender.send(Ok(chunk?.into())).is_err() {
                    break;
                }
            }
            Ok(())
        };
        download.await.map_err(|error| {
            // The reader must not take the failure for the end of the snapshot.
            let _has_stopped = sender.send(Err(io::ErrorKind::ConnectionAborted.into()));
            request_failed(self.failure, &error)
        })
    }
}

impl ArrivingSnapshot<'_> {
    /// Returns the metadata, which is not verified yet.
    pub(in crate::cli) fn peek_meta(&self) -> anyhow::Result<ArchiveMeta> {
        Ok(tribune_snapshot::peek_archive_meta(&self.start)?)
    }

    /// Writes the whole snapshot to `output`. Fails at the end unless it is intact.
    pub(in crate::cli) fn copy_verified(self, output: &mut dyn Write) -> anyhow::Result<ArchiveMeta> {
        let mut tee = TeeReader { input: Cursor::new(self.start).chain(self.rest), output, write_error: None };
        let inspected = tribune_snapshot::inspect_archive(&mut tee);
        if let Some(error) = tee.write_error {
            return Err(error.into());
        }
        Ok(inspected.context("Error verifying snapshot file")?.meta)
    }
}

/// A reader that also writes what it reads.
struct TeeReader<'a, R> {
    input: R,
    output: &'a mut dyn Write,
    /// Kept apart, because it says nothing about the snapshot.
    write_error: Option<io::Error>,
}

impl<R: Read> Read for TeeReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        if let Err(error) = self.output.write_all(&buffer[..read]) {
            self.write_error = Some(error);
            return Err(io::ErrorKind::WriteZero.into());
        }
        Ok(read)
    }
}
