//! The names of the backups in a directory, and the deletion of old ones.

use std::fs;
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;

/// Time without a write after which an unfinished backup counts as abandoned. It is shorter than the hourly schedule.
const UNFINISHED_IDLE_MAX: Duration = Duration::from_secs(20 * 60);

/// The backups of one datacenter. Their names include the start of an ID, that of its CA or else of the server, so that a
/// new, empty datacenter of the same name never displaces them.
pub(super) struct BackupSeries {
    dir: PathBuf,
    prefix: String,
    suffix: String,
}

impl BackupSeries {
    pub(super) fn new(dir: &Path, datacenter: &str, id: &str, extension: &str) -> Self {
        let id: String = id.chars().filter(char::is_ascii_alphanumeric).take(8).collect();
        Self { dir: dir.to_owned(), prefix: format!("{datacenter}-{id}-"), suffix: format!("Z.{extension}") }
    }

    pub(super) fn file_at(&self, time: Timestamp) -> PathBuf {
        self.dir.join(format!("{}{}{}", self.prefix, time.strftime("%Y%m%dT%H%M%S"), self.suffix))
    }

    /// Deletes the oldest backups until at most `keep` remain, and returns their number. `latest` stays even if the
    /// clock was set back.
    pub(super) fn prune(&self, latest: &Path, keep: NonZeroUsize) -> io::Result<usize> {
        // The new backup must survive a power failure before any other is deleted.
        tribune_os::sync_directory(&self.dir)?;
        let mut earlier = self.list(&self.suffix)?;
        earlier.retain(|file| file != latest);
        for file in earlier.iter().rev().skip(keep.get() - 1) {
            fs::remove_file(file)?;
        }
        Ok(keep.get().min(earlier.len() + 1))
    }

    /// Deletes the oldest backup, unless it is the only one. Returns whether it did.
    pub(super) fn delete_oldest(&self) -> io::Result<bool> {
        let files = self.list(&self.suffix)?;
        let [oldest, _, ..] = files.as_slice() else { return Ok(false) };
        fs::remove_file(oldest)?;
        // Some file systems count the space as free only after a commit.
        tribune_os::sync_directory(&self.dir)?;
        Ok(true)
    }

    /// Deletes what jobs that were killed have left behind.
    pub(super) fn delete_abandoned(&self) -> io::Result<()> {
        for file in self.list(&format!(".{}", tribune_os::TEMPORARY_EXTENSION))? {
            if file.metadata()?.modified()?.elapsed().is_ok_and(|idle| idle > UNFINISHED_IDLE_MAX) {
                fs::remove_file(file)?;
            }
        }
        Ok(())
    }

    /// Returns the files of this series whose names end in `suffix`, oldest first.
    fn list(&self, suffix: &str) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with(&self.prefix) && name.ends_with(suffix) {
                files.push(entry.path());
            }
        }
        files.sort();
        Ok(files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_spares_the_latest_backup_and_those_of_other_datacenters() {
        let dir = tempfile::tempdir().unwrap();
        let series = |ca_id: &str| BackupSeries::new(dir.path(), "dc1", ca_id, "backup");
        let files = [("a", 1), ("a", 2), ("a", 3), ("a", 4), ("b", 0)]
            .map(|(ca_id, second)| series(ca_id).file_at(Timestamp::from_second(second).unwrap()));
        for file in &files {
            fs::write(file, "").unwrap();
        }
        assert_eq!(series("a").prune(&files[0], NonZeroUsize::new(2).unwrap()).unwrap(), 2);
        assert_eq!(files.map(|file| file.exists()), [true, false, false, true, true]);
    }

    #[test]
    fn only_an_abandoned_unfinished_backup_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let series = BackupSeries::new(dir.path(), "dc1", "a", "backup");
        let finished = series.file_at(Timestamp::UNIX_EPOCH);
        let files = [finished.with_added_extension("1.new"), finished.with_added_extension("2.new"), finished];
        for (file, idle) in files.iter().zip([Duration::ZERO, 2 * UNFINISHED_IDLE_MAX, 2 * UNFINISHED_IDLE_MAX]) {
            fs::File::create(file).unwrap().set_modified(std::time::SystemTime::now() - idle).unwrap();
        }
        series.delete_abandoned().unwrap();
        assert_eq!(files.map(|file| file.exists()), [true, false, true]);
    }
}
