//! The log file, with rotation and pruning of old files.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Location and rotation settings of the log file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFileSettings {
    /// Base path. The creation time is added to the name (`name-<nanoseconds>.log`).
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
    opened_at: Instant,
    written: u64,
}

impl RotatingLogFile {
    pub(super) fn open(rules: LogFileSettings) -> io::Result<Self> {
        let file = rules.open_new_file()?;
        Ok(Self { rules, file, opened_at: Instant::now(), written: 0 })
    }

    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let is_full = self.rules.bytes.is_some_and(|bytes| self.written >= bytes);
        if is_full || self.opened_at.elapsed() >= self.rules.duration {
            self.file = self.rules.open_new_file()?;
            self.opened_at = Instant::now();
            self.written = 0;
            self.rules.remove_old_files()?;
        }
        self.file.write_all(line)?;
        self.written += line.len() as u64;
        Ok(())
    }
}

impl LogFileSettings {
    fn open_new_file(&self) -> io::Result<File> {
        let nanos = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let (stem, extension) = self.name_parts();
        if let Some(dir) = self.path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
            fs::create_dir_all(dir)?;
        }
        let path = self.path.with_file_name(format!("{stem}-{nanos}{extension}"));
        OpenOptions::new().create(true).append(true).open(path)
    }

    fn name_parts(&self) -> (String, String) {
        let part = |part: Option<&std::ffi::OsStr>| part.map(|it| it.to_string_lossy().into_owned());
        let extension = part(self.path.extension()).map_or_else(|| ".log".to_owned(), |it| format!(".{it}"));
        (part(self.path.file_stem()).unwrap_or_default(), extension)
    }

    /// Removes the oldest files beyond `files_max`; the one being written does not count.
    fn remove_old_files(&self) -> io::Result<()> {
        let Some(files_max) = self.files_max else { return Ok(()) };
        let dir = self.path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let (stem, extension) = self.name_parts();
        let mut ours: Vec<(u128, PathBuf)> = Vec::new();
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let name = path.file_name().map(|it| it.to_string_lossy().into_owned()).unwrap_or_default();
            let nanos = name.strip_prefix(&format!("{stem}-")).and_then(|it| it.strip_suffix(&extension));
            if let Some(nanos) = nanos.and_then(|nanos| nanos.parse().ok()) {
                ours.push((nanos, path));
            }
        }

        ours.sort_unstable();
        let surplus = ours.len().saturating_sub(files_max + 1);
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
        assert_eq!(fs::read_to_string(&left[2]).unwrap(), "line number 9\n");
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
        assert_eq!(count(Duration::ZERO), 3, "each line is older than no time");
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
