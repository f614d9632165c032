//! Opens the log: checks the tables and the journal against each other, and only then writes to either.

use std::fs::{File, TryLockError};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use parking_lot::{Mutex, RwLock};
use redb::backends::{FileBackend, InMemoryBackend};
use redb::{Builder, Database, ReadableDatabase, StorageBackend};

use super::{
    ENTRIES, FORM, LogDatabase, LogDatabaseError, MARKS, STAMP, TablesForm, read_mark, store_entries, store_mark,
    store_record_marks,
};
use crate::faults::Fault;
use crate::log::guarded_file::GuardedFile;
use crate::log::journal::{self, JOURNAL_BYTES, Journal, JournalContent, JournalRecord, LogStamp};

/// Size of redb's page cache. The log is written once and rarely read, and purging keeps it small.
const CACHE_BYTES: usize = 32 << 20;

/// Options for opening a log.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogOptions<'a> {
    /// The id of the server that the files must belong to.
    pub(crate) server: &'a str,
    /// Length of the journal in bytes.
    pub(crate) journal_bytes: usize,
    /// Whether a damaged journal is read up to the damage instead of rejected. This can lose acknowledged writes.
    pub(crate) salvages_journal: bool,
}

impl<'a> LogOptions<'a> {
    pub(crate) fn new(server: &'a str) -> Self {
        Self { server, journal_bytes: JOURNAL_BYTES, salvages_journal: false }
    }
}

impl LogDatabase {
    /// Creates an empty log in a new file.
    pub(crate) fn create(path: &Path) -> Result<(), LogDatabaseError> {
        create_tables(&database_builder().create(path)?)
    }

    /// Creates an empty log in memory. It has no journal.
    pub(crate) fn in_memory() -> Result<Self, LogDatabaseError> {
        let database = database_builder().create_with_backend(InMemoryBackend::new())?;
        create_tables(&database)?;
        Ok(Self::from_parts(database, None, Vec::new()))
    }

    /// Opens the log in the file at `path`, with the journal next to it.
    pub(crate) fn open(path: &Path, options: LogOptions<'_>) -> Result<Self, LogDatabaseError> {
        let tables = File::options().read(true).write(true).open(path)?;
        tables.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => LogDatabaseError::InUse,
            TryLockError::Error(error) => error.into(),
        })?;
        let journal = path.with_file_name(journal::FILE_NAME);
        let journal = File::options().read(true).write(true).create(true).truncate(false).open(journal)?;
        if let Some(directory) = path.parent() {
            tribune_os::sync_directory(directory)?;
        }
        let opened = Self::open_files(FileBackend::new(tables), FileBackend::new(journal), options)?;
        Ok(Self { path: Some(path.to_owned()), ..opened })
    }

    /// Opens the log in two files, or creates one if `tables` is empty. Files that are rejected stay unmodified.
    pub(crate) fn open_files(
        tables: impl StorageBackend,
        journal: impl StorageBackend,
        options: LogOptions<'_>,
    ) -> Result<Self, LogDatabaseError> {
        let files = vec![GuardedFile::inspect(tables), GuardedFile::inspect(journal)];
        let inspected = catch_unwind(AssertUnwindSafe(|| inspect(&files[0], &files[1], options)));
        let inconsistent = |_| LogDatabaseError::Damaged("its pages are inconsistent".to_owned());
        let (database, stamp, records) = inspected.map_err(inconsistent)??;
        files.iter().try_for_each(GuardedFile::accept)?;

        let stamp = LogStamp { generation: stamp.generation + 1, ..stamp };
        let mut write = database.begin_write()?;
        // The journal is overwritten next, so it cannot vouch for this commit.
        write.set_two_phase_commit(true);
        for record in records {
            store_entries(&write, &record.entries)?;
            store_record_marks(&write, &record)?;
        }
        store_mark(&write, FORM, &TablesForm::Whole)?;
        store_mark(&write, STAMP, &stamp)?;
        write.commit()?;

        let journal = Journal::create(files[1].clone(), options.journal_bytes, stamp)
            .inspect_err(|error| tracing::warn!(%error, "failed to create the log's journal; writes will be slower"));
        let opened = Self::from_parts(database, journal.ok(), files);
        opened.wait_for_space(true);
        Ok(opened)
    }

    fn from_parts(database: Database, journal: Option<Journal>, files: Vec<GuardedFile>) -> Self {
        let database = RwLock::new(database);
        let journal = Mutex::new(journal);
        let files = Mutex::new(files);
        Self {
            staged: Mutex::default(),
            database,
            journal,
            files,
            path: None,
            writing_since: Mutex::default(),
            simulated_latency: Default::default(),
        }
    }
}

/// Verifies both files. Returns the tables, the stamp of their last commit, and the records that follow it.
fn inspect(
    tables: &GuardedFile,
    journal: &GuardedFile,
    options: LogOptions<'_>,
) -> Result<(Database, LogStamp, Vec<JournalRecord>), LogDatabaseError> {
    let is_new = tables.len()? == 0;
    let database = database_builder().create_with_backend(tables.clone())?;
    if is_new {
        create_tables(&database)?;
    }

    let (form, stamp) = read_form_and_stamp(&database, options.server)?;
    let mut file = vec![0; journal.len()? as usize];
    journal.read(0, &mut file)?;
    let is_ahead = |header: &LogStamp| header.server == stamp.server && header.generation > stamp.generation;
    if journal::read_header(&file).is_some_and(|header| is_ahead(&header.stamp))
        && !Fault::RollbackAccepted.is_planted()
    {
        let detail = format!("its last commit is unreadable or missing, although {} follows it", journal::FILE_NAME);
        return Err(LogDatabaseError::Damaged(detail));
    }

    let JournalContent { records, damage } = match form {
        TablesForm::Whole => JournalContent::default(),
        TablesForm::Journaled => journal::read_records(&file, &stamp),
    };
    match damage {
        Some(damage) if !options.salvages_journal && !Fault::RollbackAccepted.is_planted() => {
            Err(LogDatabaseError::DamagedJournal(damage))
        }
        _ => Ok((database, stamp, records)),
    }
}

/// New tables have no stamp, and count as generation 0.
fn read_form_and_stamp(database: &Database, server: &str) -> Result<(TablesForm, LogStamp), LogDatabaseError> {
    let marks = match database.begin_read()?.open_table(MARKS) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Err(LogDatabaseError::NoLog),
        marks => marks?,
    };
    let form = read_mark(&marks, FORM)?.ok_or(LogDatabaseError::NoLog)?;
    let stamp = read_mark(&marks, STAMP)?.unwrap_or_else(|| LogStamp { server: server.to_owned(), generation: 0 });
    if stamp.server != server {
        return Err(LogDatabaseError::Damaged(format!("it belongs to server {}", stamp.server)));
    }
    Ok((form, stamp))
}

fn create_tables(database: &Database) -> Result<(), LogDatabaseError> {
    let write = database.begin_write()?;
    write.open_table(ENTRIES)?;
    store_mark(&write, FORM, &TablesForm::Whole)?;
    Ok(write.commit()?)
}

/// The whole file is verified when it is opened. It is small, because the log is purged.
pub(super) fn database_builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
    builder
}
