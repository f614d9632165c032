//! The log file, with rotation and pruning of old files.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Lets a log collector in the agent's group read the file.
const FILE_MODE: u32 = 0o640;

/// Location and rotation settings of the log file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFileSettings {
    /// The file being written. Rotation adds the time to its name (`name-<nanoseconds>.log`).
    pub path: PathBuf,
    /// Age at which the file is rotated.
    pub duration: Duration,
    /// Size in bytes at which the file is rotated. `None` means no limit.
    pub bytes: Option<u64>,
    /// Number of rotated files to keep. `None` keeps all.
    pub files_max: Option<usize>,
}

#[derive(Debug)]
pub(super) struct RotatingLogFile {
    rules: LogFileSettings,
    file: File,
    created_at: SystemTime,
    written: u64,
}

impl RotatingLogFile {
    /// Opens the file for appending. Its size and age count, so that an agent that restarts often still rotates it.
    pub(super) fn open(rules: LogFileSettings) -> io::Result<Self> {
        fs::create_dir_all(rules.directory())?;
        let file = OpenOptions::new().create(true).append(true).mode(FILE_MODE).open(&rules.path)?;
        let metadata = file.metadata()?;
        // Not every file system records the time of creation.
        let created_at = metadata.created().or_else(|_| metadata.modified())?.min(SystemTime::now());
        Ok(Self { rules, file, created_at, written: metadata.len() })
    }

    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let is_full = self.rules.bytes.is_some_and(|bytes| self.written >= bytes);
        let is_old = self.created_at.elapsed().unwrap_or_default() >= self.rules.duration;
        if is_full || is_old {
            if let Err(error) = self.rotate() {
                // The file may be writable although its directory is not.
                let _ = writeln!(io::stderr(), "failed to rotate {}: {error}", self.rules.path.display());
            }
            self.created_at = SystemTime::now();
            self.written = 0;
        }
        self.file.write_all(line)?;
        self.written += line.len() as u64;
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let path = &self.rules.path;
        // Another program may have moved the file, and a link or device such as `/dev/stderr` must stay in place.
        if fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file()) {
            let nanos = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
            let (stem, extension) = self.rules.name_parts();
            self.file.sync_data()?;
            tribune_os::rename_durably(path, &self.rules.directory().join(format!("{stem}-{nanos}{extension}")))?;
        }
        *self = Self::open(self.rules.clone())?;
        self.rules.remove_old_files()
    }
}

impl LogFileSettings {
    fn directory(&self) -> &Path {
        self.path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
    }

    fn name_parts(&self) -> (String, String) {
        let part = |part: Option<&std::ffi::OsStr>| part.map(|it| it.to_string_lossy().into_owned());
        let extension = part(self.path.extension()).map_or_else(|| ".log".to_owned(), |it| format!(".{it}"));
        (part(self.path.file_stem()).unwrap_or_default(), extension)
    }

    /// Removes the oldest files beyond `files_max`; the one being written does not count.
    fn remove_old_files(&self) -> io::Result<()> {
        let Some(files_max) = self.files_max else { return Ok(()) };
        let (stem, extension) = self.name_parts();
        let mut ours: Vec<(u128, PathBuf)> = Vec::new();
        for entry in fs::read_dir(self.directory())? {
            let path = entry?.path();
            let name = path.file_name().map(|it| it.to_string_lossy().into_owned()).unwrap_or_default();
            let nanos = name.strip_prefix(&format!("{stem}-")).and_then(|it| it.strip_suffix(&extension));
            if let Some(nanos) = nanos.and_then(|nanos| nanos.parse().ok()) {
                ours.push((nanos, path));
            }
        }

        ours.sort_unstable();
        let surplus = ours.len().saturating_sub(files_max);
        ours.into_iter().take(surplus).try_for_each(|(_, path)| fs::remove_file(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_files_rotate_by_size_and_are_pruned() {
        let dir = tempfile::tempdir().unwrap();
        let rules = LogFileSettings {
            path: dir.path().join("agent.log"),
            duration: Duration::from_secs(3600),
            bytes: Some(10),
            files_max: Some(2),
        };
        let mut file = RotatingLogFile::open(rules).unwrap();
        for line in 0..10 {
            file.write(format!("line number {line}\n").as_bytes()).unwrap();
        }

        let mut left: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|it| it.unwrap().path()).collect();
        left.sort();
        assert_eq!(left.len(), 3, "the file being written and two older ones");
        assert_eq!(fs::read_to_string(&left[1]).unwrap(), "line number 8\n");
        assert_eq!(fs::read_to_string(dir.path().join("agent.log")).unwrap(), "line number 9\n");
    }

    #[test]
    fn log_files_rotate_by_age() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.log");
        let count = |duration| {
            let rules = LogFileSettings { path: path.clone(), duration, bytes: None, files_max: None };
            let before = fs::read_dir(dir.path()).unwrap().count();
            let mut file = RotatingLogFile::open(rules).unwrap();
            file.write(b"one\n").unwrap();
            file.write(b"two\n").unwrap();
            fs::read_dir(dir.path()).unwrap().count() - before
        };
        assert_eq!(count(Duration::from_secs(3600)), 1);
        assert_eq!(count(Duration::ZERO), 2, "each line is older than no time");
    }

    fn rotating_after_eight_bytes(path: &Path) -> RotatingLogFile {
        let rules = LogFileSettings { path: path.to_owned(), duration: Duration::MAX, bytes: Some(8), files_max: None };
        RotatingLogFile::open(rules).unwrap()
    }

    #[test]
    fn restart_appends_and_counts_the_existing_size() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent");
        for (line, expected) in [("one\n", "one\n"), ("two\n", "one\ntwo\n"), ("three\n", "three\n")] {
            rotating_after_eight_bytes(&path).write(line.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), expected);
        }
    }

    #[test]
    fn rotation_recreates_a_removed_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.log");
        let mut file = rotating_after_eight_bytes(&path);
        file.write(b"a long line\n").unwrap();
        fs::remove_file(&path).unwrap();
        file.write(b"next\n").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "next\n");
    }

    #[test]
    fn rotation_leaves_a_link_in_place() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.log");
        std::os::unix::fs::symlink("/dev/null", &path).unwrap();
        let mut file = rotating_after_eight_bytes(&path);
        file.write(b"a long line\n").unwrap();
        file.write(b"next\n").unwrap();
        assert!(path.is_symlink());
    }

    #[test]
    fn unwritable_log_directory_is_an_error() {
        let rules = LogFileSettings {
            path: "/proc/none/agent.log".into(),
            duration: Duration::from_secs(1),
            bytes: None,
            files_max: None,
        };
        assert!(RotatingLogFile::open(rules).is_err());
    }
}
