//! Keeps the status of a server's backups in memory, so that a hung disk stalls neither the gauge nor `/v1/agent/self`.

use std::path::PathBuf;

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tribune_api::diagnosis::BackupStatus;

use crate::backup::BackupSource;
use crate::telemetry::INTERVAL;

/// Publishes the status every few seconds, or `None` if this server cannot have backups. Never returns.
pub(crate) async fn follow_backups(data_dir: PathBuf, node_id: String, published: watch::Sender<Option<BackupStatus>>) {
    loop {
        let data_dir = data_dir.clone();
        let node_id = node_id.clone();
        let status = spawn_blocking(move || BackupSource::open(&data_dir, node_id.as_str())?.status()).await;
        published.send_replace(status.ok().and_then(Result::ok));
        sleep(INTERVAL).await;
    }
}
