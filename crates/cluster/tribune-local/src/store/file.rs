//! The redb registration database: its tables, row encoding, and corruption detection.

use std::collections::HashMap;
use std::error::Error;
use std::fmt::Display;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};

use redb::backends::InMemoryBackend;
use redb::{Builder, Database, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition, TableHandle};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::commit_witness::CommitWitness;
use super::{SavedRegistrations, StoreOperation};
use tribune_core::FoldedName;
use tribune_core::acl::TokenSecret;

type StoreTable = TableDefinition<'static, &'static str, &'static [u8]>;

const META: StoreTable = TableDefinition::new("meta");
const SERVICES: StoreTable = TableDefinition::new("services");
const CHECKS: StoreTable = TableDefinition::new("checks");
const STATES: StoreTable = TableDefinition::new("check_states");
/// Registration tokens, by table and key. Created by the first write.
const TOKENS: StoreTable = TableDefinition::new("tokens");
/// The number of the last commit, for [`CommitWitness`]. Created by the first write.
const LAST_COMMIT: TableDefinition<'static, (), u64> = TableDefinition::new("last_commit");

/// Owner-only permissions, because the file may contain tokens.
const FILE_MODE: u32 = 0o600;

/// The row that distinguishes our file from any other redb file.
const FORMAT: &str = "format";

const FILE_NAME: &str = "local.redb";

/// First byte of each value. A file from a later version is rejected rather than partially read.
const VERSION: u8 = 1;

/// Size of redb's page cache, which defaults to 1 GiB. The agent holds all registrations in memory, so the cache only
/// needs the pages that the next write touches.
const CACHE_BYTES: usize = 8 << 20;

/// The database file. It is reopened after a failed write, because redb rejects all further operations after a failure.
pub(super) struct StoreFile {
    path: PathBuf,
    database: Option<Database>,
    last_commit: u64,
    witness: CommitWitness,
}

impl StoreFile {
    /// Returns the registrations and the number of the last commit. It changes no existing file.
    pub(super) fn read(directory: &Path) -> Result<(SavedRegistrations, u64), crate::Error> {
        let path = directory.join(FILE_NAME);
        let unusable =
            |error: &dyn Display| crate::Error::UnusableStore { path: path.clone(), reason: error.to_string() };
        let damaged = |reason: String| crate::Error::DamagedStore { path: path.clone(), reason };
        let witnessed = CommitWitness::read(directory).map_err(|error| unusable(&error))?;
        if !path.exists() {
            if witnessed.is_some() {
                return Err(damaged("the file is missing".into()));
            }
            create_database(&path).map_err(|error| unusable(&error))?;
        }

        let content = std::fs::read(&path).map_err(|error| unusable(&error))?;
        let (list, last_commit) = catch_unwind(|| read_copy(&content).map_err(|error| error.to_string()))
            .unwrap_or_else(|_| Err("its pages are inconsistent".into()))
            .map_err(damaged)?;
        if witnessed > Some(last_commit) {
            return Err(damaged("its last commit is unreadable or missing".into()));
        }
        Ok((list, last_commit))
    }

    pub(super) fn open(directory: &Path) -> Result<(Self, SavedRegistrations), crate::Error> {
        let (list, last_commit) = Self::read(directory)?;
        let path = directory.join(FILE_NAME);
        let unusable =
            |error: &dyn Display| crate::Error::UnusableStore { path: path.clone(), reason: error.to_string() };
        let database = builder().open(&path).map_err(|error| unusable(&error))?;
        let witness = CommitWitness::create(directory, last_commit).map_err(|error| unusable(&error))?;
        // redb creates the file with the default permissions.
        if let Err(error) = std::fs::set_permissions(&path, Permissions::from_mode(FILE_MODE)) {
            tracing::warn!(path = %path.display(), %error, "failed to restrict access to a file with tokens");
        }
        Ok((Self { path, database: Some(database), last_commit, witness }, list))
    }

    /// Writes the changes atomically and returns once they are on disk.
    pub(super) fn write(&mut self, ops: &[StoreOperation]) -> Result<(), String> {
        let database = match self.database.take() {
            Some(database) => database,
            None => builder().open(&self.path).map_err(|error| error.to_string())?,
        };
        self.last_commit += 1;
        write_operations(&database, ops, self.last_commit).map_err(|error| error.to_string())?;
        self.database = Some(database);
        self.witness.record(self.last_commit).map_err(|error| error.to_string())
    }
}

fn builder() -> Builder {
    let mut builder = Database::builder();
    // Verify all pages, because missing registrations would remove services from the catalog.
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
    builder
}

/// Creates the database under a temporary name and renames it, so that a crash leaves no partial file.
fn create_database(path: &Path) -> Result<(), Box<dyn Error>> {
    let new = path.with_extension("redb.new");
    if new.exists() {
        std::fs::remove_file(&new)?;
    }
    let database = builder().create(&new)?;
    let write = database.begin_write()?;
    for table in [META, SERVICES, CHECKS, STATES] {
        write.open_table(table)?;
    }
    let mark = encode_row(FORMAT, &"tribune local list");
    write.open_table(META)?.insert(FORMAT, mark.as_slice())?;
    write.commit()?;
    drop(database);
    Ok(tribune_os::rename_durably(&new, path)?)
}

/// Returns the registrations and the number of the last commit. Works on a copy in memory, because redb repairs a file
/// as it opens it, and a damaged file must stay as it is.
fn read_copy(content: &[u8]) -> Result<(SavedRegistrations, u64), Box<dyn Error>> {
    // redb would treat an empty file as a new database.
    if content.is_empty() {
        return Err("it is empty".into());
    }
    let copy = InMemoryBackend::new();
    copy.set_len(content.len() as u64)?;
    copy.write(0, content)?;
    let database = builder().create_with_backend(copy)?;
    let last_commit = match database.begin_read()?.open_table(LAST_COMMIT) {
        Err(redb::TableError::TableDoesNotExist(_)) => 0,
        table => table?.get(())?.map_or(0, |commit| commit.value()),
    };
    Ok((load_registrations(&database)?, last_commit))
}

fn load_registrations(database: &Database) -> Result<SavedRegistrations, Box<dyn Error>> {
    let format: Vec<(FoldedName, String)> = read_rows(database, META)?;
    if format.is_empty() {
        return Err("it is not a Tribune registration database".into());
    }
    let mut tokens: HashMap<String, TokenSecret> = HashMap::new();
    if database.begin_read()?.list_tables()?.any(|table| table.name() == TOKENS.name()) {
        tokens.extend(read_rows(database, TOKENS)?.into_iter().map(|(key, token)| (key.as_str().to_owned(), token)));
    }
    Ok(SavedRegistrations {
        services: with_tokens(read_rows(database, SERVICES)?, SERVICES, &mut tokens),
        checks: with_tokens(read_rows(database, CHECKS)?, CHECKS, &mut tokens),
        states: read_rows(database, STATES)?,
    })
}

fn with_tokens<T>(
    rows: Vec<(FoldedName, T)>,
    table: StoreTable,
    tokens: &mut HashMap<String, TokenSecret>,
) -> Vec<(T, Option<TokenSecret>)> {
    rows.into_iter().map(|(key, value)| (value, tokens.remove(&token_key(table, &key)))).collect()
}

/// Returns the key of a row's token in the tokens table.
fn token_key(table: StoreTable, key: &FoldedName) -> String {
    format!("{}/{key}", table.name())
}

fn read_rows<T: DeserializeOwned>(
    database: &Database,
    table: StoreTable,
) -> Result<Vec<(FoldedName, T)>, Box<dyn Error>> {
    let read = database.begin_read()?;
    let rows = read.open_table(table)?;
    let mut found = Vec::new();
    for row in rows.iter()? {
        let (key, value) = row?;
        let value =
            decode_row(key.value(), value.value()).map_err(|reason| format!("{} of {table}: {reason}", key.value()))?;
        found.push((FoldedName::new(key.value()), value));
    }
    Ok(found)
}

fn write_operations(database: &Database, ops: &[StoreOperation], commit: u64) -> Result<(), redb::Error> {
    let write = database.begin_write()?;
    write.open_table(LAST_COMMIT)?.insert((), commit)?;
    {
        let mut services = write.open_table(SERVICES)?;
        let mut checks = write.open_table(CHECKS)?;
        let mut states = write.open_table(STATES)?;
        let mut tokens = write.open_table(TOKENS)?;
        for op in ops {
            match op {
                StoreOperation::PutService(service, token) => {
                    let key = service.id.folded();
                    put_row(&mut services, key.as_str(), service)?;
                    put_token(&mut tokens, &token_key(SERVICES, &key), token.as_ref())?;
                }
                StoreOperation::RemoveService(key) => {
                    services.remove(key.as_str())?;
                    put_token(&mut tokens, &token_key(SERVICES, key), None)?;
                }
                StoreOperation::PutCheck(check, token) => {
                    let key = check.id.folded();
                    put_row(&mut checks, key.as_str(), check)?;
                    put_token(&mut tokens, &token_key(CHECKS, &key), token.as_ref())?;
                }
                StoreOperation::RemoveCheck(key) => {
                    checks.remove(key.as_str())?;
                    states.remove(key.as_str())?;
                    put_token(&mut tokens, &token_key(CHECKS, key), None)?;
                }
                StoreOperation::PutState(key, state) => put_row(&mut states, key.as_str(), state)?,
            }
        }
    }
    Ok(write.commit()?)
}

fn put_row<T: Serialize>(
    table: &mut redb::Table<'_, &'static str, &'static [u8]>,
    key: &str,
    value: &T,
) -> Result<(), redb::StorageError> {
    table.insert(key, encode_row(key, value).as_slice()).map(|_| ())
}

fn put_token(
    table: &mut redb::Table<'_, &'static str, &'static [u8]>,
    key: &str,
    token: Option<&TokenSecret>,
) -> Result<(), redb::StorageError> {
    match token {
        Some(token) => put_row(table, key, token),
        None => table.remove(key).map(|_| ()),
    }
}

fn checksum(key: &str, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key.as_bytes());
    hasher.update(body);
    hasher.finalize()
}

/// Encodes a row as version, checksum of key and value, then the value with named fields.
fn encode_row<T: Serialize>(key: &str, value: &T) -> Vec<u8> {
    // Serializing plain data to memory cannot fail.
    let body = rmp_serde::to_vec_named(value).unwrap_or_default();
    let mut bytes = Vec::with_capacity(body.len() + 5);
    bytes.push(VERSION);
    bytes.extend(checksum(key, &body).to_be_bytes());
    bytes.extend(body);
    bytes
}

fn decode_row<T: DeserializeOwned>(key: &str, bytes: &[u8]) -> Result<T, String> {
    let Some((head, body)) = bytes.split_first_chunk::<5>() else { return Err("truncated row".into()) };
    let [version, sum @ ..] = head;
    if *version != VERSION {
        return Err(format!("unsupported row version {version}, this binary reads version {VERSION}"));
    }
    if u32::from_be_bytes(*sum) != checksum(key, body) {
        return Err("checksum mismatch".into());
    }
    rmp_serde::from_slice(body).map_err(|error| error.to_string())
}
