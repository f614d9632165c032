//! Writes a backup without filling its disk, on which the server may depend.
//!
//! The size of a backup is known only at its end. Room is therefore made before each write, by deleting the oldest
//! backups, and no more of them are lost than necessary.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use tribune_os::FileSystemSpace;

use super::retention::BackupSeries;

/// Bytes written between fsyncs. The server's log stalls while the disk processes them.
const SYNC_BYTES: usize = 4 << 20;

/// What a file system may need besides the bytes of a write, for whole blocks and metadata.
const SLACK_BYTES: u64 = 64 << 10;

/// A new backup file that leaves a reserve free on its disk.
pub(super) struct ReserveKeepingWriter<'a> {
    file: &'a File,
    dir: &'a Path,
    reserve_bytes: u64,
    /// The backups that may be deleted to make room.
    expendable: Option<&'a BackupSeries>,
    has_deleted: bool,
    unsynced_bytes: usize,
}

impl<'a> ReserveKeepingWriter<'a> {
    /// Creates a writer for a `file` in `dir`.
    pub(super) fn new(file: &'a File, dir: &'a Path, reserve_bytes: u64, expendable: Option<&'a BackupSeries>) -> Self {
        Self { file, dir, reserve_bytes, expendable, has_deleted: false, unsynced_bytes: 0 }
    }

    /// Returns whether backups have been deleted for lack of room.
    pub(super) fn has_deleted(&self) -> bool {
        self.has_deleted
    }

    fn make_room(&mut self, bytes: usize) -> io::Result<()> {
        while FileSystemSpace::read(self.dir)?.available_bytes < self.reserve_bytes + SLACK_BYTES + bytes as u64 {
            let Some(series) = self.expendable else { return Err(self.no_room()) };
            if !series.delete_oldest()? {
                return Err(self.no_room());
            }
            self.has_deleted = true;
        }
        Ok(())
    }

    fn no_room(&self) -> io::Error {
        let reason = match self.reserve_bytes {
            0 => "the disk is full".to_owned(),
            reserve => format!("the server needs the last {} MiB of this disk", reserve.div_ceil(1 << 20)),
        };
        io::Error::new(io::ErrorKind::StorageFull, format!("{reason}; free space on it, or save to another disk"))
    }
}

impl Write for ReserveKeepingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.make_room(bytes.len())?;
        if self.unsynced_bytes >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced_bytes = 0;
        }
        let written = self.file.write(bytes)?;
        self.unsynced_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Returns the space to leave free in `dir` for a server whose state has `state_bytes`. It is zero on another disk.
pub(super) fn reserve_bytes(dir: &Path, data_dir: &Path, state_bytes: u64) -> io::Result<u64> {
    let total_bytes = FileSystemSpace::read(data_dir)?.total_bytes;
    // The subvolumes of Btrfs share their space, but each has its own device number.
    let is_data_disk =
        dir.metadata()?.dev() == data_dir.metadata()?.dev() || FileSystemSpace::read(dir)?.total_bytes == total_bytes;
    Ok(if is_data_disk { tribune_raft::disk_reserve_bytes(total_bytes, state_bytes) } else { 0 })
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    #[test]
    fn a_backup_that_cannot_fit_spares_the_newest_one() {
        let dir = tempfile::tempdir().unwrap();
        let series = BackupSeries::new(dir.path(), "dc1", "a", "backup");
        let earlier = [1, 2, 3].map(|second| series.file_at(Timestamp::from_second(second).unwrap()));
        for file in &earlier {
            std::fs::write(file, "").unwrap();
        }
        let file = tempfile::tempfile().unwrap();
        let write = |reserve, series| ReserveKeepingWriter::new(&file, dir.path(), reserve, series).write(b"backup");

        assert!(write(0, Some(&series)).is_ok());
        assert_eq!(write(1 << 60, None).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(earlier.each_ref().map(|file| file.exists()), [true; 3]);
        assert_eq!(write(1 << 60, Some(&series)).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(earlier.each_ref().map(|file| file.exists()), [false, false, true]);
    }
}
