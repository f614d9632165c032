//! The names of the backups in a directory, and the deletion of old ones.

use std::fs;
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use jiff::Timestamp;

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

    /// Deletes the oldest backups until `keep` remain. `latest` stays even if the clock was set back.
    pub(super) fn prune(&self, latest: &Path, keep: NonZeroUsize) -> io::Result<()> {
        // The new backup must survive a power failure before any other is deleted.
        tribune_os::sync_directory(&self.dir)?;
        let mut earlier = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with(&self.prefix) && name.ends_with(&self.suffix) && entry.path() != latest {
                earlier.push(entry.path());
            }
        }
        earlier.sort();
        for file in earlier.iter().rev().skip(keep.get() - 1) {
            fs::remove_file(file)?;
        }
        Ok(())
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
        series("a").prune(&files[0], NonZeroUsize::new(2).unwrap()).unwrap();
        assert_eq!(files.map(|file| file.exists()), [true, false, false, true, true]);
    }
}
