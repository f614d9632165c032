//! `auto_reload_config`: reloads when a configuration file, a certificate or a key changes.
//!
//! The files are polled by path. Unlike file system notifications, that also detects a replaced symbolic link or parent
//! directory, which is how orchestrators update mounted secrets.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{error, info};

use crate::config::settings::TlsSettings;
use crate::config::{ConfigSources, list_dir};
use crate::live_settings::ReloadHandle;

/// Interval between checks. Files must be unchanged for this long, so that a certificate and its key load together.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Delay before a failed reload is retried. It may have lacked a file that the active configuration does not name.
const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// The version of a file, as far as its metadata shows.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FileStamp {
    path: PathBuf,
    inode: u64,
    bytes: u64,
    /// The last change to the content or the permissions. Unlike the modification time, no copy preserves it.
    changed: SystemTime,
}

/// The service that reloads whenever files change.
pub(crate) struct ConfigFileWatch {
    pub(crate) sources: ConfigSources,
    /// When the configuration was first read.
    pub(crate) read_at: SystemTime,
    pub(crate) tls: watch::Receiver<TlsSettings>,
    pub(crate) reloads: ReloadHandle,
}

impl ConfigFileWatch {
    /// Never returns.
    pub(crate) async fn run(self) {
        let mut previous = self.current_stamps().await;
        // Startup can take long enough for a file to change after it was read.
        let mut loaded = previous.iter().all(|stamp| stamp.changed < self.read_at).then(|| previous.clone());
        let mut retry_at = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let current = self.current_stamps().await;
            let is_due = loaded.as_ref() != Some(&current) || retry_at.is_some_and(|at| Instant::now() >= at);
            if is_due && current == previous {
                info!("files have changed, reloading configuration");
                let failure = self.reloads.reload().await.inspect_err(|error| error!(%error, "reload failed")).err();
                retry_at = failure.map(|_| Instant::now() + RETRY_PAUSE);
                loaded = Some(current.clone());
            }
            previous = current;
        }
    }

    async fn current_stamps(&self) -> Vec<FileStamp> {
        let sources = self.sources.clone();
        let tls = self.tls.borrow().clone();
        tokio::task::spawn_blocking(move || read_stamps(&sources, &tls)).await.unwrap_or_default()
    }
}

/// Returns the stamps of the files that a reload reads. Missing files have none.
fn read_stamps(sources: &ConfigSources, tls: &TlsSettings) -> Vec<FileStamp> {
    let mut paths = sources.file_paths();
    for files in [&tls.files, &tls.https_files].into_iter().flatten() {
        paths.extend([&files.ca_file, &files.cert_file, &files.key_file].into_iter().flatten().cloned());
        paths.extend(files.ca_path.iter().flat_map(|dir| list_dir(dir).unwrap_or_default()));
    }
    paths.extend(tls.check_authorities.path.clone());
    let stamp = |path| {
        let metadata = fs::metadata(&path).ok()?;
        let changed = Duration::new(metadata.ctime().try_into().ok()?, metadata.ctime_nsec().try_into().ok()?);
        Some(FileStamp { path, inode: metadata.ino(), bytes: metadata.len(), changed: UNIX_EPOCH + changed })
    };
    paths.into_iter().filter_map(stamp).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::path::Path;

    use tokio::time::timeout;

    use super::*;
    use crate::config::ConfigSource;
    use crate::live_settings::{ReloadRequests, ReloadResult};
    use crate::supervisor::fixtures::while_running;

    #[test]
    fn added_removed_and_relinked_files_are_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let files = vec![ConfigSource::Path(dir.path().to_owned())];
        let sources = ConfigSources { files, ..ConfigSources::default() };
        let mut last = Vec::new();
        let mut has_changed = || {
            let current = read_stamps(&sources, &TlsSettings::default());
            std::mem::replace(&mut last, current) != last
        };
        ["first", "second"].iter().try_for_each(|name| fs::write(path(name), "")).unwrap();
        assert!(!has_changed(), "neither is a configuration file");

        symlink(path("first"), path("a.hcl")).unwrap();
        assert!(has_changed() && !has_changed());
        symlink(path("second"), path("link")).and_then(|()| fs::rename(path("link"), path("a.hcl"))).unwrap();
        assert!(has_changed());
        fs::remove_file(path("a.hcl")).unwrap();
        assert!(has_changed());
    }

    /// Watches a configuration file that was read at `read_at`.
    fn watch_file(file: &Path, read_at: SystemTime) -> (ConfigFileWatch, ReloadRequests) {
        fs::write(file, "").unwrap();
        let sources = ConfigSources { files: vec![ConfigSource::Path(file.to_owned())], ..ConfigSources::default() };
        let (reloads, requests) = ReloadHandle::new();
        let tls = watch::Sender::new(TlsSettings::default()).subscribe();
        (ConfigFileWatch { sources, read_at, tls, reloads }, requests)
    }

    /// Returns whether a reload is requested within `time`, and responds to it with `result`.
    async fn reloads_within(requests: &mut ReloadRequests, time: Duration, result: ReloadResult) -> bool {
        let request = timeout(time, requests.pending.recv()).await;
        request.is_ok_and(|reply| reply.unwrap().send(result).is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_is_reloaded_once_the_files_have_settled() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.hcl");
        let (files, mut requests) = watch_file(&file, SystemTime::now() + Duration::from_secs(3600));
        while_running(files.run(), async {
            // The half puts each of the following writes between two polls.
            assert!(!reloads_within(&mut requests, POLL_INTERVAL * 5 / 2, Ok(Default::default())).await);
            for lines in 1..=3 {
                fs::write(&file, "\n".repeat(lines)).unwrap();
                assert!(!reloads_within(&mut requests, POLL_INTERVAL, Ok(Default::default())).await, "{lines}");
            }
            assert!(reloads_within(&mut requests, POLL_INTERVAL, Ok(Default::default())).await);
            assert!(!reloads_within(&mut requests, POLL_INTERVAL * 4, Ok(Default::default())).await);
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_during_startup_is_reloaded_until_that_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let (files, mut requests) = watch_file(&dir.path().join("a.hcl"), UNIX_EPOCH);
        while_running(files.run(), async {
            assert!(reloads_within(&mut requests, POLL_INTERVAL * 2, Err(anyhow::anyhow!("invalid"))).await);
            assert!(!reloads_within(&mut requests, RETRY_PAUSE - POLL_INTERVAL, Ok(Default::default())).await);
            assert!(reloads_within(&mut requests, POLL_INTERVAL * 3, Ok(Default::default())).await);
            assert!(!reloads_within(&mut requests, RETRY_PAUSE * 2, Ok(Default::default())).await);
        })
        .await;
    }
}
