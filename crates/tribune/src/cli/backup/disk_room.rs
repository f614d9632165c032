//! Writes a backup without filling its disk, on which the server may depend.
//!
//! The size of a backup is known only at its end. Room is therefore made before each write, by deleting the oldest
//! backups, and no more of them are lost than necessary.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use tribune_agent::data_dir::RAFT_DIR;
use tribune_core::format_bytes;
use tribune_os::FileSystemSpace;
use tribune_raft::ServerDiskNeeds;

use super::retention::BackupSeries;

/// Bytes written between fsyncs. The server's log stalls while the disk processes them.
const SYNC_BYTES: usize = 4 << 20;

/// What a file system may need besides the bytes of a write, for whole blocks and metadata.
const SLACK_BYTES: u64 = 64 << 10;

/// A new backup file that leaves a reserve free on its disk.
pub(super) struct ReserveKeepingWriter<'a> {
    file: &'a File,
    dir: &'a Path,
    needs: ServerDiskNeeds,
    /// The backups that may be deleted to make room.
    expendable: Option<&'a BackupSeries>,
    has_deleted: bool,
    unsynced_bytes: usize,
}

impl<'a> ReserveKeepingWriter<'a> {
    /// Creates a writer for a `file` in `dir`.
    pub(super) fn new(
        file: &'a File,
        dir: &'a Path,
        needs: ServerDiskNeeds,
        expendable: Option<&'a BackupSeries>,
    ) -> Self {
        Self { file, dir, needs, expendable, has_deleted: false, unsynced_bytes: 0 }
    }

    /// Returns whether this backup took the room of others, or leaves none for another of its size.
    pub(super) fn is_out_of_room(&self) -> io::Result<bool> {
        let needed = self.needs.wanted_bytes + SLACK_BYTES + self.file.metadata()?.len();
        Ok(self.has_deleted || FileSystemSpace::read(self.dir)?.available_bytes < needed)
    }

    fn make_room(&mut self, bytes: usize) -> io::Result<()> {
        loop {
            let available = FileSystemSpace::read(self.dir)?.available_bytes;
            let taken = SLACK_BYTES + bytes as u64;
            if available >= self.needs.wanted_bytes + taken {
                return Ok(());
            }
            if let Some(series) = self.expendable
                && series.delete_oldest()?
            {
                self.has_deleted = true;
                continue;
            }
            // A current backup matters more than room to grow, but less than the server's writes.
            return if available >= self.needs.required_bytes + taken { Ok(()) } else { Err(self.no_room()) };
        }
    }

    fn no_room(&self) -> io::Error {
        let reason = match self.needs.required_bytes {
            0 => "the disk is full".to_owned(),
            reserve => format!("the server needs the last {} of this disk", format_bytes(reserve)),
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
pub(super) fn server_needs(dir: &Path, data_dir: &Path, state_bytes: u64) -> io::Result<ServerDiskNeeds> {
    let total_bytes = FileSystemSpace::read(data_dir)?.total_bytes;
    // The subvolumes of Btrfs share their space, but each has its own device number.
    let is_data_disk =
        dir.metadata()?.dev() == data_dir.metadata()?.dev() || FileSystemSpace::read(dir)?.total_bytes == total_bytes;
    if is_data_disk {
        ServerDiskNeeds::measure(&data_dir.join(RAFT_DIR), state_bytes)
    } else {
        Ok(ServerDiskNeeds::default())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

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
        let write = |reserve, series| {
            ReserveKeepingWriter::new(
                &file,
                dir.path(),
                ServerDiskNeeds { required_bytes: reserve, wanted_bytes: reserve },
                series,
            )
            .write(b"backup")
        };

        assert!(write(0, Some(&series)).is_ok());
        assert_eq!(write(1 << 60, None).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(earlier.each_ref().map(|file| file.exists()), [true; 3]);
        assert_eq!(write(1 << 60, Some(&series)).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(earlier.each_ref().map(|file| file.exists()), [false, false, true]);
    }

    #[test]
    fn older_backups_give_way_to_the_quota_but_a_new_one_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let series = BackupSeries::new(dir.path(), "dc1", "a", "backup");
        let earlier = [1, 2].map(|second| series.file_at(Timestamp::from_second(second).unwrap()));
        for file in &earlier {
            fs::write(file, "").unwrap();
        }
        let file = tempfile::tempfile().unwrap();
        let needs = ServerDiskNeeds { required_bytes: 0, wanted_bytes: u64::MAX / 2 };

        ReserveKeepingWriter::new(&file, dir.path(), needs, Some(&series)).write_all(b"backup").unwrap();
        assert_eq!(earlier.map(|file| file.exists()), [false, true]);
    }
}
