//! Snapshots of a datacenter's state, and the secret of its backups: `/v1/snapshot` and `/v1/tribune/backup-secret`.

use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
pub use tribune_api::backup_secret::BackupSecret;

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Time added to the request timeout for a restore.
const RESTORE_EXTRA_TIMEOUT: Duration = Duration::from_secs(600);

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
    /// rejected if it is of another datacenter, or if data of Consul would be dropped or lose the protection of ACLs.
    pub async fn restore_snapshot(&self, archive: Bytes, datacenter: Option<&str>, force: bool) -> Result<(), Error> {
        let request = ApiRequest::put(&["snapshot"]).in_datacenter(datacenter).with_body(archive);
        let mut request = request.with_optional("force", force.then_some(""));
        request.extra_timeout = RESTORE_EXTRA_TIMEOUT;
        self.send_change(&request).await
    }
}
