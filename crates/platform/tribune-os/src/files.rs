//! Replaces a file by renaming a temporary file over it, so that readers see either the old or the new content.
//!
//! [`replace_file`] writes a small file in a directory that the process owns, and [`PendingFile`] one in a directory
//! that the user has chosen. Callers that build a large file themselves finish it with [`rename_durably`].
//!
//! On macOS, where fsync leaves data in the drive's cache, the standard library syncs with `F_FULLFSYNC`.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// The mode of a file whose permissions are left to the umask.
pub const DEFAULT_MODE: u32 = 0o666;
/// The mode of a file that only its owner may access.
pub const PRIVATE_MODE: u32 = 0o600;
/// The extension that is appended to the name of a file while it is written.
pub const TEMPORARY_EXTENSION: &str = "new";

/// A temporary file that replaces its target when it is committed, and is removed if it is dropped before.
#[derive(Debug)]
pub struct PendingFile {
    target: PathBuf,
    temporary: PathBuf,
    file: File,
    is_renamed: bool,
}

impl PendingFile {
    /// Creates a temporary file next to `target`, with `mode` less the umask. Its name is random, so several processes
    /// may replace the same target.
    pub fn create(target: &Path, mode: u32) -> io::Result<Self> {
        let random = RandomState::new().hash_one(target);
        let temporary = target.with_added_extension(format!("{random:016x}.{TEMPORARY_EXTENSION}"));
        Self::create_at(temporary, target, mode)
    }

    /// Returns the temporary file, to write the start of a content that is too large for memory.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Writes and syncs `content`, and replaces the target. It does not sync the directory, which may be unreadable, so
    /// a power failure can restore the old content.
    pub fn commit(mut self, content: &[u8]) -> io::Result<()> {
        self.file.write_all(content)?;
        self.file.sync_all()?;
        self.rename()
    }

    /// Always uses the same temporary name, so that repeated crashes leave at most one file behind.
    fn create_as_sole_writer(target: &Path, mode: u32) -> io::Result<Self> {
        let temporary = target.with_added_extension(TEMPORARY_EXTENSION);

        // Reusing a leftover file would keep its permissions.
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Self::create_at(temporary, target, mode),
        }
    }

    fn create_at(temporary: PathBuf, target: &Path, mode: u32) -> io::Result<Self> {
        let file = File::options().write(true).create_new(true).mode(mode).open(&temporary)?;
        Ok(Self { target: target.to_owned(), temporary, file, is_renamed: false })
    }

    fn rename(&mut self) -> io::Result<()> {
        fs::rename(&self.temporary, &self.target)?;
        self.is_renamed = true;
        Ok(())
    }
}

impl Drop for PendingFile {
    fn drop(&mut self) {
        if !self.is_renamed {
            // A file that cannot be removed is harmless, because nothing reads it.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

/// Creates or replaces a file atomically and durably. It has `mode`, less the umask, before any content is written.
///
/// Calls for the same path must not overlap. After an error, the file has either its old or its new content.
pub fn replace_file(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    PendingFile::create_as_sole_writer(path, mode)?.commit(content)?;
    sync_parent(path)
}

/// Like [`replace_file`], but without fsync. A power failure can damage the file, so it must be dispensable.
pub fn replace_file_unsynced(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut pending = PendingFile::create_as_sole_writer(path, mode)?;
    pending.file.write_all(content)?;
    pending.rename()
}

/// Renames a file within its directory and syncs the directory. The caller must have synced the file's content.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

/// Makes the creation, renaming and removal of a directory's entries durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    sync_directory(parent.unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    fn mode_of(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    fn assert_only_file(path: &Path, content: &str) {
        assert_eq!(fs::read_to_string(path).unwrap(), content);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }

    #[test]
    fn replacement_does_not_affect_open_readers() {
        for replace in [replace_file, replace_file_unsynced] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("state");
            replace(&path, b"old content", DEFAULT_MODE).unwrap();
            let reader = File::open(&path).unwrap();

            replace(&path, b"new", PRIVATE_MODE).unwrap();

            assert_eq!(io::read_to_string(reader).unwrap(), "old content");
            assert_eq!(mode_of(&path), PRIVATE_MODE);
            assert_only_file(&path, "new");
        }
    }

    #[test]
    fn leftover_temporary_file_does_not_widen_permissions() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tokens.json");
        let leftover = File::create(directory.path().join("tokens.json.new")).unwrap();
        leftover.set_permissions(fs::Permissions::from_mode(0o644)).unwrap();

        replace_file(&path, b"secret", PRIVATE_MODE).unwrap();

        assert_eq!(mode_of(&path), PRIVATE_MODE);
        assert_only_file(&path, "secret");
    }

    #[test]
    fn symlink_at_temporary_name_is_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        symlink("elsewhere", directory.path().join("token.new")).unwrap();

        replace_file(&path, b"secret", PRIVATE_MODE).unwrap();

        assert_only_file(&path, "secret");
    }

    #[test]
    fn failed_replacement_removes_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("occupied");
        fs::create_dir(&path).unwrap();

        replace_file(&path, b"content", DEFAULT_MODE).unwrap_err();

        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn pending_files_for_one_target_are_independent() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let committed = PendingFile::create(&path, PRIVATE_MODE).unwrap();
        let abandoned = PendingFile::create(&path, PRIVATE_MODE).unwrap();
        assert_eq!(mode_of(&committed.temporary), PRIVATE_MODE);
        assert!(!path.exists());

        committed.commit(b"secret").unwrap();
        drop(abandoned);

        assert_only_file(&path, "secret");
    }

    #[test]
    fn bare_file_name_syncs_the_working_directory() {
        sync_parent(Path::new("keyring")).unwrap();
    }
}
