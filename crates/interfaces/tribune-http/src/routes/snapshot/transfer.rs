//! Moves an archive between an HTTP body and the thread that encodes or decodes it, so that it is never in memory whole.

use std::io::{self, BufWriter, Write};
use std::iter;

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future, stream};
use http_body_util::BodyExt;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tribune_api::ApiError;
use tribune_net::{CollectError, RemoteBody, UploadRest};
use tribune_snapshot::{ArchiveChunkReader, ArchiveContents, ArchiveError, read_archive};

use crate::limits::REQUEST_BODY_TIMEOUT;
use crate::read::rendering_pool::RenderingClient;

/// Size of the chunks of a response. Even a state that compresses well fills one before a forwarder sees a stall.
const CHUNK_BYTES: usize = 32 << 10;

/// Number of chunks by which one side may be ahead of the other.
const CHUNKS_AHEAD: usize = 8;

/// How much of an archive must have arrived before its restore takes a turn. Most archives are smaller, so their
/// senders delay no one, however slow they are.
const START_BYTES: usize = 8 << 20;

/// Returns a body with what `write` writes in the client's pool, once it has begun. A later error aborts the body.
pub(super) async fn send_archive(
    client: RenderingClient,
    write: impl FnOnce(&mut dyn Write) -> Result<(), ArchiveError> + Send + 'static,
) -> Result<Body, ApiError> {
    let (sender, mut receiver) = mpsc::channel(CHUNKS_AHEAD);
    let writing = async move {
        let work = move || write(&mut BufWriter::with_capacity(CHUNK_BYTES, ChunkSender(sender)));
        client.run_in_pool(work).await?.map_err(|error| ApiError::server_error(error.0))
    };
    let failure = stream::once(writing).filter_map(|result| future::ready(result.err().map(Err)));
    let chunks = stream::poll_fn(move |cx| receiver.poll_recv(cx)).map(Ok);
    let mut body = stream::select(chunks, failure).boxed();

    let first: Option<Bytes> = body.try_next().await?;
    let rest = body.map_err(|error: ApiError| io::Error::other(error.message));
    Ok(Body::from_stream(stream::iter(first.map(Ok)).chain(rest)))
}

/// A writer that blocks until the response has room, and fails once it has been dropped.
struct ChunkSender(mpsc::Sender<Bytes>);

impl Write for ChunkSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.blocking_send(Bytes::copy_from_slice(bytes)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Decodes an archive while it arrives. Its records take much memory, so this waits for one of `turns`, and returns it.
pub(super) async fn receive_archive(
    body: Body,
    turns: &Semaphore,
) -> Result<(ArchiveContents, SemaphorePermit<'_>), ApiError> {
    let (start, rest) =
        UploadRest::split(body, START_BYTES, REQUEST_BODY_TIMEOUT).await.map_err(|error| match error {
            CollectError::Broken(reason) => ApiError::body_not_received(&reason),
            CollectError::TimedOut | CollectError::TooLong(_) => stalled(),
        })?;
    if start.is_empty() {
        return Err(ApiError::server_error("failed to decompress snapshot: EOF"));
    }

    let mut rest = rest.and_then(|rest| rest.take());
    let turn = turns.acquire().await.map_err(|_| shutting_down())?;
    let received = decode_archive(start, &mut rest).await.map(|contents| (contents, turn));
    // A client that is still sending would see a broken connection instead of the response.
    while let Ok(Some(_)) = next_chunk(&mut rest).await {}
    received
}

async fn decode_archive(start: Bytes, rest: &mut Option<RemoteBody>) -> Result<ArchiveContents, ApiError> {
    let (sender, mut receiver) = mpsc::channel::<Bytes>(CHUNKS_AHEAD);
    let chunks = iter::from_fn(move || receiver.blocking_recv().map(Ok));
    let decoding = spawn_blocking(move || read_archive(ArchiveChunkReader::new(chunks)));
    let passed = pass_chunks(start, rest, sender).await;
    let decoded = decoding.await.map_err(|_| shutting_down())?;
    // To the decoder, a broken body only looks incomplete.
    passed?;
    decoded.map_err(|error| ApiError::server_error(error.0))
}

/// Passes the body on, until it ends or the decoder has stopped.
async fn pass_chunks(start: Bytes, rest: &mut Option<RemoteBody>, sender: mpsc::Sender<Bytes>) -> Result<(), ApiError> {
    let mut chunk = start;
    while sender.send(chunk).await.is_ok() {
        let Some(next) = next_chunk(rest).await? else { break };
        chunk = next;
    }
    Ok(())
}

/// Returns the next chunk of a body. At its end or an error, the body is removed.
async fn next_chunk(rest: &mut Option<RemoteBody>) -> Result<Option<Bytes>, ApiError> {
    let Some(mut body) = rest.take() else { return Ok(None) };
    let Some(frame) = timeout(REQUEST_BODY_TIMEOUT, body.frame()).await.map_err(|_| stalled())? else {
        return Ok(None);
    };
    let frame = frame.map_err(|error| ApiError::body_not_received(&error))?;
    *rest = Some(body);
    Ok(Some(frame.into_data().unwrap_or_default()))
}

fn stalled() -> ApiError {
    ApiError::new(408, format!("Request body made too little progress in {} seconds", REQUEST_BODY_TIMEOUT.as_secs()))
}

fn shutting_down() -> ApiError {
    ApiError::server_error("restore aborted: the server is shutting down")
}
