//! Rewrites the log's files, so that no byte of a purged or truncated entry remains in them.
//!
//! redb keeps removed values in its free pages, also after a compaction. So the live rows are copied to a new file,
//! which is renamed over the old one. Both files hold the same commit, so a crash at any point leaves a valid log.

use std::fs::File;
use std::io;
use std::path::Path;

use redb::backends::FileBackend;
use redb::{Database, ReadableDatabase, ReadableTable};

use super::open::database_builder;
use super::{ENTRIES, LogDatabase, LogDatabaseError, MARKS, read_mark, store_mark};
use crate::log::guarded_file::GuardedFile;

/// The mark that holds the last purged index at the time of the last rewrite.
const ERASED: &str = "erased";

/// The extension of the new file until it is complete.
const UNFINISHED: &str = "unfinished";

/// A complete copy of the tables that has not replaced them yet.
pub(in crate::log) struct TablesCopy {
    database: Database,
    file: GuardedFile,
}

impl LogDatabase {
    /// Returns the index up to which no trace of an entry is left in the files; 0 if they were never rewritten.
    pub(in crate::log) fn erased_up_to(&self) -> Result<u64, LogDatabaseError> {
        let database = self.database.read();
        Ok(read_mark(&database.begin_read()?.open_table(MARKS)?, ERASED)?.unwrap_or_default())
    }

    /// Copies the tables, which are purged up to `purged`, to a new file. Returns `None` if the log is not on a disk.
    /// After an error the log is unchanged and usable.
    pub(in crate::log) fn copy_tables(&self, purged: u64) -> Result<Option<TablesCopy>, LogDatabaseError> {
        let Some(path) = self.path.as_ref().map(|path| path.with_extension(UNFINISHED)) else { return Ok(None) };
        // Remove the incomplete file, because lack of space may be the cause of the failure.
        self.write_copy(&path, purged).map(Some).inspect_err(|_| drop(std::fs::remove_file(&path)))
    }

    fn write_copy(&self, path: &Path, purged: u64) -> Result<TablesCopy, LogDatabaseError> {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
        file.try_lock().map_err(io::Error::from)?;
        let file = GuardedFile::inspect(FileBackend::new(file));
        file.accept()?;

        let database = database_builder().create_with_backend(file.clone())?;
        let read = self.database.read().begin_read()?;
        let mut write = database.begin_write()?;
        write.set_two_phase_commit(true);
        {
            let mut entries = write.open_table(ENTRIES)?;
            let mut marks = write.open_table(MARKS)?;
            for row in read.open_table(ENTRIES)?.iter()? {
                let (index, bytes) = row?;
                entries.insert(index.value(), bytes.value())?;
            }
            for row in read.open_table(MARKS)?.iter()? {
                let (name, bytes) = row?;
                marks.insert(name.value(), bytes.value())?;
            }
        }

        store_mark(&write, ERASED, &purged)?;
        write.commit()?;
        Ok(TablesCopy { database, file })
    }

    /// Replaces the tables with their copy and overwrites the journal, which must be empty. After an error, no further
    /// writes are allowed.
    pub(in crate::log) fn replace_tables(&self, copy: TablesCopy) -> Result<(), LogDatabaseError> {
        let Some(path) = &self.path else { return Ok(()) };
        match &*self.journal.lock() {
            Some(journal) => journal.erase_records()?,
            None => File::create(path.with_file_name(crate::log::JOURNAL_FILE))?.sync_all()?,
        }

        // The journal copy left by a salvage also contains old entries.
        let salvaged =
            path.with_file_name(crate::log::JOURNAL_FILE).with_added_extension(crate::log::SALVAGED_EXTENSION);
        if salvaged.exists() {
            std::fs::remove_file(salvaged)?;
        }

        tribune_os::rename_durably(&path.with_extension(UNFINISHED), path)?;
        if let Some(tables) = self.files.lock().first_mut() {
            copy.file.wait_for_space(tables.waits_for_space());
            // Closing the old database writes to its file, which must not wait.
            std::mem::replace(tables, copy.file).wait_for_space(false);
        }
        *self.database.write() = copy.database;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
    use tribune_core::Command;

    use super::*;
    use crate::blocking_pool::BlockingPool;
    use crate::log::{LogOptions, LogStore};
    use crate::types::{Entry, LogProposal, Vote, log_id};

    const SECRET: &str = "s3cret-s3cret";

    fn entry(index: u64, text: &str) -> Entry {
        let proposal = LogProposal::Command(Command::DeleteQuery(text.into()).into(), None);
        Entry { log_id: log_id(1, index), payload: EntryPayload::Normal(proposal) }
    }

    fn files_with_secret(directory: &Path) -> usize {
        let files = std::fs::read_dir(directory).unwrap().map(|file| std::fs::read(file.unwrap().path()).unwrap());
        files.filter(|bytes| bytes.windows(SECRET.len()).any(|window| window == SECRET.as_bytes())).count()
    }

    #[tokio::test]
    async fn a_rewrite_erases_purged_entries_and_keeps_everything_else() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log.redb");
        LogDatabase::create(&path).unwrap();
        let open = || LogDatabase::open(&path, LogOptions::new("one"));
        let mut log = LogStore::open(open().unwrap(), BlockingPool::Threads).unwrap();
        log.save_vote(&Vote::new(1, 1)).await.unwrap();
        log.append((0..200).map(|index| entry(index, SECRET)), IOFlushed::noop()).await.unwrap();
        log.append([entry(200, "kept")], IOFlushed::noop()).await.unwrap();
        log.save_vote(&Vote::new(2, 1)).await.unwrap();
        log.purge(log_id(1, 199)).await.unwrap();
        assert!(files_with_secret(directory.path()) > 0, "a purge alone erases nothing");

        log.rewrite(199).await.unwrap();
        assert_eq!(files_with_secret(directory.path()), 0);
        assert!(matches!(open(), Err(LogDatabaseError::InUse)));
        log.append([entry(201, "later")], IOFlushed::noop()).await.unwrap();
        log.save_vote(&Vote::new(3, 1)).await.unwrap();

        // A copy of the open files is what a crash leaves.
        let crashed = tempfile::tempdir().unwrap();
        for name in ["log.redb", "log.journal"] {
            std::fs::copy(directory.path().join(name), crashed.path().join(name)).unwrap();
        }

        log.close().await;
        for directory in [directory.path(), crashed.path()] {
            let disk = LogDatabase::open(&directory.join("log.redb"), LogOptions::new("one")).unwrap();
            let mut log = LogStore::open(disk, BlockingPool::Threads).unwrap();
            let entries = log.try_get_log_entries(200..).await.unwrap();
            assert_eq!(entries.iter().map(|entry| entry.log_id.index).collect::<Vec<_>>(), [200, 201]);
            assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, 1)));
            assert_eq!(log.erased_up_to().await.unwrap(), 199);
            log.close().await;
        }
    }
}
