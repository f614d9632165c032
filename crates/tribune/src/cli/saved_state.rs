//! Opens a backup or a snapshot, for the commands that take either kind of file.

use std::fs::File;
use std::io::{self, BufReader, Cursor, Read, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, ensure};
use tribune_agent::backup::{BackupSecret, DatacenterBackup, read_backup_secrets, read_secret_file};
use tribune_core::state::SnapshotRecord;
use tribune_snapshot::{ArchiveInspection, ArchiveMeta};

use super::host_setup::DATA_DIR;
use super::transfer_progress::{file_length, with_progress};

/// How much of a file is read to tell whether it is a snapshot. Its metadata is compressed into far less.
pub(super) const START_BYTES: u64 = 64 << 10;

/// What the errors about the content of a file start with, as in Consul.
pub(super) const INVALID: &str = "Error verifying snapshot";

/// The flag for the secret of a backup.
#[derive(Debug, Default, clap::Args)]
pub(super) struct BackupSecretFlag {
    /// File with the secret of a backup, or with several on separate lines; - for standard input. Defaults to the
    /// secrets of the server on this host.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
}

impl BackupSecretFlag {
    pub(super) fn is_given(&self) -> bool {
        self.secret_file.is_some()
    }

    /// Reads the secrets that may open `backup`.
    pub(super) fn read(&self, backup: &Path) -> anyhow::Result<Vec<BackupSecret>> {
        match &self.secret_file {
            Some(file) => read_secrets_of(backup, file),
            None => read_backup_secrets(Path::new(DATA_DIR))
                .context("this is a backup, which is encrypted; pass its secret with -secret-file"),
        }
    }
}

/// A backup or a snapshot of Tribune or Consul, of which only the start has been read.
pub(super) struct SavedFile {
    input: File,
    start: Vec<u8>,
    /// Set for a backup.
    secrets: Option<Vec<BackupSecret>>,
}

/// A [`SavedFile`] that can be read more than once.
pub(super) struct RereadableFile {
    file: Arc<File>,
    /// Standard input may be in the middle of a file.
    offset: u64,
    length: u64,
    secrets: Option<Vec<BackupSecret>>,
}

impl SavedFile {
    /// Opens a file, or standard input for `-`. Refuses another kind of file by its start, however large it is.
    pub(super) fn open(file: &Path, secret: &BackupSecretFlag) -> anyhow::Result<Self> {
        if let Some(secret_file) = &secret.secret_file {
            check_one_standard_input(file, secret_file)?;
        }
        let input = tribune_os::open_input(file).map_err(|error| open_failed(file, &error))?;
        let mut start = Vec::new();
        (&input).take(START_BYTES).read_to_end(&mut start).map_err(|error| open_failed(file, &error))?;
        if DatacenterBackup::is_start(&start) {
            return Ok(Self { input, start, secrets: Some(secret.read(file)?) });
        }
        tribune_snapshot::check_archive_start(&start).context(INVALID)?;
        if secret.is_given() {
            eprintln!("This is a snapshot, which is not encrypted, so the secret is not used.");
        }
        Ok(Self { input, start, secrets: None })
    }

    /// Returns the snapshot archive, and shows on a terminal how much of it has been read.
    pub(super) fn into_archive(self) -> anyhow::Result<Box<dyn Read + Send>> {
        let length = file_length(&self.input);
        let content = with_progress("Reading", length, Cursor::new(self.start).chain(self.input));
        unwrap_archive(content, self.secrets.as_deref())
    }

    /// Verifies the file, and passes its records to `visit`. They can be trusted only once this has succeeded.
    pub(super) fn visit(self, visit: &mut dyn FnMut(SnapshotRecord)) -> anyhow::Result<ArchiveInspection> {
        tribune_snapshot::visit_archive(self.into_archive()?, visit).context(INVALID)
    }

    /// Prepares the file for several readers. A pipe is copied to a temporary file, where a backup stays encrypted.
    pub(super) fn into_rereadable(self) -> anyhow::Result<RereadableFile> {
        let Self { mut input, start, secrets } = self;
        if let Some(end) = file_length(&input) {
            let offset = input.stream_position()? - start.len() as u64;
            return Ok(RereadableFile { file: Arc::new(input), offset, length: end - offset, secrets });
        }
        let failure = "cannot copy the input to a temporary file; pass a file instead, or set TMPDIR";
        let mut copy = tempfile::tempfile().context(failure)?;
        let mut content = with_progress("Receiving", None, Cursor::new(start).chain(input));
        let length = io::copy(&mut content, &mut copy).context(failure)?;
        Ok(RereadableFile { file: Arc::new(copy), offset: 0, length, secrets })
    }
}

impl RereadableFile {
    pub(super) fn length(&self) -> u64 {
        self.length
    }

    pub(super) fn is_backup(&self) -> bool {
        self.secrets.is_some()
    }

    /// Returns the snapshot archive from its start. With an `activity`, a terminal shows the progress.
    pub(super) fn read_archive(&self, activity: Option<&'static str>) -> anyhow::Result<Box<dyn Read + Send>> {
        let content = FileCursor { file: Arc::clone(&self.file), position: self.offset };
        match activity {
            Some(activity) => {
                unwrap_archive(with_progress(activity, Some(self.length), content), self.secrets.as_deref())
            }
            None => unwrap_archive(content, self.secrets.as_deref()),
        }
    }
}

/// A reader with its own position in a shared file.
struct FileCursor {
    file: Arc<File>,
    position: u64,
}

impl Read for FileCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.position)?;
        self.position += read as u64;
        Ok(read)
    }
}

/// Passes each record of a backup or a snapshot to `visit`. They can be trusted only once this has succeeded.
pub(super) fn visit_saved_records(
    file: &Path,
    secret: &BackupSecretFlag,
    visit: &mut dyn FnMut(SnapshotRecord),
) -> anyhow::Result<ArchiveMeta> {
    Ok(SavedFile::open(file, secret)?.visit(visit)?.meta)
}

/// Reads the secrets in `file`, of which one should open `backup`. There is at least one.
pub(super) fn read_secrets_of(backup: &Path, file: &Path) -> anyhow::Result<Vec<BackupSecret>> {
    check_one_standard_input(backup, file)?;
    read_secrets(file)
}

fn check_one_standard_input(backup: &Path, secret_file: &Path) -> anyhow::Result<()> {
    let stdin = Path::new("-");
    ensure!(backup != stdin || secret_file != stdin, "the backup and its secret cannot both come from standard input");
    Ok(())
}

/// Reads the secrets in a file, or in standard input for `-`. There is at least one.
pub(super) fn read_secrets(file: &Path) -> anyhow::Result<Vec<BackupSecret>> {
    let read = || read_secret_file(&tribune_os::open_input(file)?);
    // The name is not repeated, because it may be the secret itself.
    read().context("cannot use the file with the secret")
}

/// Builds the error for a file that cannot be opened, with Consul's wording.
pub(super) fn open_failed(file: &Path, error: &io::Error) -> anyhow::Error {
    let reason = match error.kind() {
        io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        _ => error.to_string(),
    };
    anyhow!("Error opening snapshot file: open {}: {reason}", file.display())
}

/// Returns the archive in a backup if there are `secrets`, or else `content` itself.
fn unwrap_archive(
    content: impl Read + Send + 'static,
    secrets: Option<&[BackupSecret]>,
) -> anyhow::Result<Box<dyn Read + Send>> {
    match secrets {
        Some(secrets) => Ok(DatacenterBackup::open(content, secrets).context("cannot open the backup")?.archive),
        None => Ok(Box::new(BufReader::new(content))),
    }
}
