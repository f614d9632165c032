//! Snapshots of a datacenter's state, and the secret of its backups: `/v1/snapshot` and `/v1/tribune/backup-secret`.

use std::fmt;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, stream};
use tokio::task::spawn_blocking;
pub use tribune_api::backup_secret::BackupSecret;

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::{ApiRequest, ApiRequestBody};

/// Time added to the request timeout for a restore.
const RESTORE_EXTRA_TIMEOUT: Duration = Duration::from_secs(600);

/// The slowest upload for which that time is extended: half of a link with 1 Mbit/s.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 62_500;

/// How much of an archive is read at a time.
const CHUNK_BYTES: u64 = 256 << 10;

/// A reader of an archive. It may block.
pub type ArchiveReader = Box<dyn Read + Send>;

/// An archive that is read while it is sent, such as a large file.
#[derive(Clone)]
pub struct ArchiveSource {
    bytes: u64,
    open: Arc<dyn Fn() -> io::Result<ArchiveReader> + Send + Sync>,
}

impl ArchiveSource {
    /// Creates a source of about `bytes`. Each attempt to send it calls `open`, which may block.
    pub fn new(bytes: u64, open: impl Fn() -> io::Result<ArchiveReader> + Send + Sync + 'static) -> Self {
        Self { bytes, open: Arc::new(open) }
    }

    pub(crate) fn into_chunks(self) -> impl Stream<Item = io::Result<Vec<u8>>> + Send {
        stream::try_unfold(None, move |reader| {
            let source = self.clone();
            async move { spawn_blocking(move || source.read_chunk(reader)).await? }
        })
    }

    /// Returns the next chunk and the reader for the rest. Without a `reader`, that is the first chunk.
    fn read_chunk(&self, reader: Option<ArchiveReader>) -> io::Result<Option<(Vec<u8>, Option<ArchiveReader>)>> {
        let mut reader = match reader {
            Some(reader) => reader,
            None => (self.open)()?,
        };
        let mut chunk = Vec::new();
        reader.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)?;
        Ok(if chunk.is_empty() { None } else { Some((chunk, Some(reader))) })
    }
}

impl fmt::Debug for ArchiveSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ArchiveSource").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

/// Reads the secret for backups, which is `None` unless it has been replaced. Cannot be watched.
pub fn backup_secret() -> ApiQuery<Option<BackupSecret>> {
    ApiQuery::new(ApiRequest::get(&["tribune", "backup-secret"]))
}

impl Client {
    /// Replaces the secret with which all servers of the agent's datacenter encrypt their backups.
    pub async fn set_backup_secret(&self, secret: &BackupSecret) -> Result<(), Error> {
        self.send_change(&ApiRequest::put(&["tribune", "backup-secret"]).with_body(secret.expose_secret().to_owned()))
            .await
    }

    /// Streams a snapshot archive. With `stale`, any server may serve it, even one without a leader.
    pub async fn save_snapshot(
        &self,
        datacenter: Option<&str>,
        stale: bool,
    ) -> Result<impl Stream<Item = Result<Bytes, Error>> + Send + use<>, Error> {
        let request = ApiRequest::get(&["snapshot"]).in_datacenter(datacenter);
        self.open_stream(&request.with_optional("stale", stale.then_some(""))).await
    }

    /// Replaces the current state with the contents of an archive of Tribune or Consul. Without `force`, it is
    /// rejected if it is of another datacenter, or of another cluster while this one has data, or if data of Consul
    /// would be dropped or lose the protection of ACLs.
    pub async fn restore_snapshot(&self, archive: Bytes, datacenter: Option<&str>, force: bool) -> Result<(), Error> {
        let bytes = archive.len() as u64;
        self.send_change(&restore_request(ApiRequestBody::Whole(archive), bytes, datacenter, force)).await
    }

    /// Like [`Self::restore_snapshot`], without holding the archive in memory. Not for an agent in this process.
    pub async fn restore_snapshot_from(
        &self,
        archive: ArchiveSource,
        datacenter: Option<&str>,
        force: bool,
    ) -> Result<(), Error> {
        let bytes = archive.bytes;
        self.send_change(&restore_request(ApiRequestBody::Archive(archive), bytes, datacenter, force)).await
    }
}

fn restore_request(body: ApiRequestBody, bytes: u64, datacenter: Option<&str>, force: bool) -> ApiRequest {
    let request = ApiRequest::put(&["snapshot"]).in_datacenter(datacenter);
    let mut request = request.with_optional("force", force.then_some(""));
    request.body = Some(body);
    request.extra_timeout = RESTORE_EXTRA_TIMEOUT + Duration::from_secs(bytes / UPLOAD_BYTES_PER_SECOND_MIN);
    request
}
