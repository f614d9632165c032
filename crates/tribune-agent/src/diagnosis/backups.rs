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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::data_dir::{LAST_BACKUP_FILE, NODE_ID_FILE};
    use crate::supervisor::fixtures::{eventually, while_running};

    #[tokio::test(start_paused = true)]
    async fn the_status_is_withdrawn_when_it_cannot_be_read() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(NODE_ID_FILE), "id-1").unwrap();
        fs::write(dir.path().join(LAST_BACKUP_FILE), r#"{"ca_generation": 0, "has_failed": true}"#).unwrap();
        let (published, status) = watch::channel(None::<BackupStatus>);
        while_running(follow_backups(dir.path().to_owned(), "id-1".to_owned(), published), async {
            eventually("the failure is published", || status.borrow().as_ref().is_some_and(|it| it.has_failed)).await;
            fs::remove_file(dir.path().join(NODE_ID_FILE)).unwrap();
            eventually("the status is withdrawn", || status.borrow().is_none()).await;
        })
        .await;
    }
}
