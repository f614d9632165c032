//! The file of the record of callers: a CRC-32 and MessagePack. Version 0.1 ignores it.
//!
//! The file's modification time is kept current, and so tells the next start when counting has stopped.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::{debug, info, warn};
use tribune_api::caller_record::CallerRow;
use tribune_core::Timestamp;
use tribune_os::{PRIVATE_MODE, rename_durably, replace_file};

use super::CallerLog;
use super::record::{PAUSE_MAX, RecordProgress};
use crate::data_dir::{CALLERS_FILE, DAMAGED_CALLERS_FILE, GOSSIP_DIR, RAFT_DIR};

/// The pause between two saves of new callers grows by a second with so many rows, which bounds the bytes written.
const ROWS_PER_PAUSE_SECOND: usize = 1000;
/// Later times of known callers are saved after this many such pauses.
const PAUSES_FOR_TIMES: u32 = 60;
/// Interval at which the modification time is renewed, and at which a failed save is repeated at the earliest.
const TOUCH_INTERVAL: Duration = Duration::from_secs(5);
/// If other files are this much newer, an agent that keeps no record has run since.
const UNRECORDED_RUN_MIN: Duration = Duration::from_secs(15);

/// The place of the file.
pub(super) struct CallerFile {
    path: PathBuf,
    node_id: String,
    /// What the file has. It is locked during a save, so that two cannot overlap.
    saved: Mutex<Option<RecordProgress>>,
}

/// What an agent finds at its start.
#[derive(Default)]
pub(crate) struct SavedCallers {
    /// `None` without a data directory.
    pub(super) file: Option<CallerFile>,
    pub(super) rows: Vec<CallerRow>,
    /// `None` unless the agent continues an earlier count.
    pub(super) counted_since: Option<Timestamp>,
    pub(super) is_damaged: bool,
    /// Whether the last agent on this data directory has kept its records, unlike version 0.1.
    pub(crate) follows_recorded_run: bool,
}

#[derive(Serialize, Deserialize)]
struct CallerFileContent {
    node_id: String,
    counted_since: Timestamp,
    rows: Vec<CallerRow>,
}

impl SavedCallers {
    /// Reads the file. This must precede every write to the logs of Raft and gossip.
    pub(crate) fn load(data_dir: Option<&Path>, node_id: &str) -> Self {
        let Some(data_dir) = data_dir else { return Self::default() };
        let path = data_dir.join(CALLERS_FILE);
        let file = CallerFile { path: path.clone(), node_id: node_id.to_owned(), saved: Mutex::default() };
        let mut saved = Self { file: Some(file), ..Self::default() };
        match read_file::<CallerFileContent>(&path) {
            Ok(Some(content)) if content.node_id == node_id => {
                saved.rows = content.rows;
                saved.follows_recorded_run = !has_run_unrecorded(data_dir, &path);
                saved.counted_since = is_continuous(data_dir, &path).then_some(content.counted_since);
            }
            // `tribune reset` of version 0.1 leaves the file of an earlier node.
            Ok(Some(_) | None) => debug!("starting a new record of callers because this node has none"),
            Err(error) => {
                let aside = data_dir.join(DAMAGED_CALLERS_FILE);
                let why = format!("{error:#}");
                warn!(why, kept_as = %aside.display(), "starting a new record of callers because the file is damaged");
                if let Err(error) = rename_durably(&path, &aside) {
                    warn!(%error, "failed to keep the damaged record of callers");
                }
                saved.is_damaged = true;
            }
        }
        saved
    }
}

impl CallerLog {
    /// Saves the last lookups, once the agent serves no more.
    pub(crate) async fn close(self: Arc<Self>) {
        let _ = tokio::task::spawn_blocking(move || {
            self.sweep();
            self.save();
        })
        .await;
    }

    /// Writes the file if the record has changed, and else renews its time. Blocks.
    fn save(&self) {
        let Some(file) = &self.file else { return };
        let mut saved = file.saved.lock();
        let record = self.record.lock();
        let progress = record.progress;
        if *saved == Some(progress) {
            drop(record);
            // A file that somebody has removed is written again.
            *saved = file.touch().ok().and(*saved);
            return;
        }
        let counted_since = record.counted_since();
        let entries: Vec<_> = record.rows().map(|(subject, entry)| (Arc::clone(subject), *entry)).collect();
        drop(record);

        let rows = entries.into_iter().map(|(subject, entry)| entry.to_row(&subject)).collect();
        let written = write_file(&file.path, &CallerFileContent { node_id: file.node_id.clone(), counted_since, rows });
        let was_unsaved = std::mem::replace(&mut self.faults.lock().is_unsaved, written.is_err());
        match written {
            Ok(()) => *saved = Some(progress),
            Err(error) => {
                metrics::counter!("tribune.callers.save_failures").increment(1);
                if !was_unsaved {
                    warn!(why = format!("{error:#}"), file = %file.path.display(), "failed to save the record of callers");
                }
            }
        }
    }
}

impl CallerFile {
    fn touch(&self) -> io::Result<()> {
        fs::File::open(&self.path)?.set_modified(SystemTime::now())
    }
}

/// Saves the record as it changes: new callers soon, and later times of known ones rarely. Never returns.
pub(super) async fn keep_saved(log: &Arc<CallerLog>) {
    let Some(file) = &log.file else { return std::future::pending().await };
    let mut sweeps = log.swept.subscribe();
    let mut saved_at: Option<Instant> = None;
    let mut touched_at = Instant::now();
    while sweeps.changed().await.is_ok() {
        let saved = *file.saved.lock();
        let progress = log.record.lock().progress;
        let mut pause = Duration::from_secs(1 + (log.record.lock().callers() / ROWS_PER_PAUSE_SECOND) as u64);
        if log.faults.lock().is_unsaved {
            pause = pause.max(TOUCH_INTERVAL);
        } else if saved.is_some_and(|saved| saved.urgent_change == progress.urgent_change) {
            pause *= PAUSES_FOR_TIMES;
        }

        let log = Arc::clone(log);
        if saved_at.is_none_or(|at| at.elapsed() >= pause) {
            let _ = tokio::task::spawn_blocking(move || log.save()).await;
            saved_at = Some(Instant::now());
        } else if touched_at.elapsed() >= TOUCH_INTERVAL && !log.faults.lock().is_unsaved {
            let _ = tokio::task::spawn_blocking(move || log.file.as_ref().map(CallerFile::touch)).await;
            touched_at = Instant::now();
        }
    }
}

/// Reads a file of this format. Returns `None` if it does not exist.
pub(crate) fn read_file<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Option<T>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    let (checksum, content) = bytes.split_first_chunk().context("the file is too short")?;
    ensure!(u32::from_be_bytes(*checksum) == crc32fast::hash(content), "the checksum does not match");
    Ok(Some(rmp_serde::from_slice(content)?))
}

/// Replaces a file of this format.
pub(crate) fn write_file(path: &Path, content: &impl Serialize) -> anyhow::Result<()> {
    let mut bytes = vec![0; 4];
    rmp_serde::encode::write_named(&mut bytes, content)?;
    let checksum = crc32fast::hash(&bytes[4..]);
    bytes[..4].copy_from_slice(&checksum.to_be_bytes());
    Ok(replace_file(path, &bytes, PRIVATE_MODE)?)
}

/// Returns whether the agent has been counting, or stopped only briefly, since it last touched the file.
fn is_continuous(data_dir: &Path, file: &Path) -> bool {
    let Some(touched) = modified(file) else { return false };
    if has_run_unrecorded(data_dir, file) || touched.elapsed().is_ok_and(|passed| passed > PAUSE_MAX) {
        info!("counting callers anew because this agent has not kept its record for a while");
        return false;
    }
    true
}

/// A rollback to version 0.1 shows in the files that it has written.
fn has_run_unrecorded(data_dir: &Path, file: &Path) -> bool {
    let Some(touched) = modified(file) else { return true };
    let others = [RAFT_DIR, GOSSIP_DIR].into_iter().flat_map(|name| fs::read_dir(data_dir.join(name))).flatten();
    let last_use = others.flatten().filter_map(|entry| modified(&entry.path())).max();
    last_use.is_some_and(|time| time.duration_since(touched).is_ok_and(|passed| passed > UNRECORDED_RUN_MIN))
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().and_then(|it| it.modified()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::callers::record::tests::{day, lookup};

    fn write_one(dir: &Path) -> PathBuf {
        let rows = vec![lookup("web", 1, day(1))];
        let path = dir.join(CALLERS_FILE);
        write_file(&path, &CallerFileContent { node_id: "id".to_owned(), counted_since: day(0), rows }).unwrap();
        path
    }

    #[test]
    fn a_damaged_file_is_kept_and_is_not_an_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!SavedCallers::load(Some(dir.path()), "id").is_damaged);
        let path = write_one(dir.path());
        let intact = fs::read(&path).unwrap();
        let saved = SavedCallers::load(Some(dir.path()), "id");
        assert_eq!((saved.rows, saved.counted_since), (vec![lookup("web", 1, day(1))], Some(day(0))));
        assert!(SavedCallers::load(Some(dir.path()), "other").rows.is_empty());

        let mut flipped = intact.clone();
        *flipped.last_mut().unwrap() ^= 1;
        for damaged in [flipped, intact[..intact.len() / 2].to_vec(), Vec::new(), vec![0; 4], vec![0; intact.len()]] {
            fs::write(&path, &damaged).unwrap();
            let saved = SavedCallers::load(Some(dir.path()), "id");
            assert!(saved.is_damaged && saved.counted_since.is_none() && saved.rows.is_empty());
            assert_eq!(fs::read(dir.path().join(DAMAGED_CALLERS_FILE)).unwrap(), damaged);
        }
    }

    #[test]
    fn a_rollback_or_a_long_stop_keeps_the_callers_and_restarts_the_count() {
        for (stopped_hours, other_file, expected) in [(1, None, Some(day(0))), (1, Some("log"), None), (25, None, None)]
        {
            let dir = tempfile::tempdir().unwrap();
            let stopped = SystemTime::now() - Duration::from_hours(stopped_hours);
            fs::File::open(write_one(dir.path())).unwrap().set_modified(stopped).unwrap();
            fs::create_dir(dir.path().join(RAFT_DIR)).unwrap();
            if let Some(name) = other_file {
                fs::write(dir.path().join(RAFT_DIR).join(name), "").unwrap();
            }
            let saved = SavedCallers::load(Some(dir.path()), "id");
            assert_eq!((saved.rows.len(), saved.counted_since), (1, expected));
        }
    }
}
