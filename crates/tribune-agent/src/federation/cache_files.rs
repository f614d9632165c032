//! Stores the cached services of each remote datacenter in a file of its own.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use tracing::warn;
use tribune_core::DatacenterName;
use tribune_federation::MirrorStore;
use tribune_os::TEMPORARY_EXTENSION;

use crate::config::settings::naming::parse_datacenter;
use crate::data_dir::write_atomically;

const EXTENSION: &str = "cache";
/// The files may contain services that only some tokens can read.
const FILE_MODE: u32 = 0o600;

/// The files `<datacenter>.cache` of one directory.
pub(super) struct CacheFiles {
    pub(super) dir: PathBuf,
    /// Maximum total size of the files that are loaded.
    pub(super) bytes_max: u64,
}

impl CacheFiles {
    /// Fails for a name that no agent can be configured with. Names come from other datacenters.
    fn path_of(&self, datacenter: &DatacenterName) -> io::Result<PathBuf> {
        let name = parse_datacenter(datacenter.as_str());
        let name = name.map_err(|reason| io::Error::other(format!("the datacenter name {reason}")))?;
        Ok(self.dir.join(format!("{name}.{EXTENSION}")))
    }
}

impl MirrorStore for CacheFiles {
    fn load(&self) -> Vec<(DatacenterName, Vec<u8>)> {
        let files = fs::read_dir(&self.dir)
            .inspect_err(|error| warn!(path = %self.dir.display(), %error, "failed to list the cache files"));
        let mut loaded = Vec::new();
        let mut room = self.bytes_max;
        for path in files.into_iter().flatten().flatten().map(|file| file.path()) {
            let name = path.file_stem().and_then(|stem| parse_datacenter(stem.to_str()?).ok());
            match (name, path.extension().and_then(|extension| extension.to_str())) {
                (Some(name), Some(EXTENSION)) => match read_up_to(&path, room) {
                    Ok(bytes) => {
                        room -= bytes.len() as u64;
                        loaded.push((name, bytes));
                    }
                    Err(error) => warn!(path = %path.display(), %error, "ignoring a cache file"),
                },
                // The file was being written when the process ended.
                (_, Some(TEMPORARY_EXTENSION)) => remove_file(&path),
                _ => {}
            }
        }
        loaded
    }

    fn save(&self, datacenter: &DatacenterName, bytes: &[u8]) -> io::Result<()> {
        write_atomically(&self.path_of(datacenter)?, bytes, FILE_MODE).map_err(io::Error::other)
    }

    fn append(&self, datacenter: &DatacenterName, bytes: &[u8]) -> io::Result<()> {
        let mut file = File::options().append(true).open(self.path_of(datacenter)?)?;
        file.write_all(bytes)?;
        file.sync_data()
    }

    fn remove(&self, datacenter: &DatacenterName) {
        if let Ok(path) = self.path_of(datacenter) {
            remove_file(&path);
        }
    }
}

/// Reads a file, unless it is larger than `bytes_max`.
fn read_up_to(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    if length > bytes_max {
        return Err(io::Error::other("the file is too large"));
    }
    let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or_default());
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Removes a file if it exists, and logs a failure.
fn remove_file(path: &Path) {
    if let Some(error) = fs::remove_file(path).err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        warn!(path = %path.display(), %error, "failed to remove a file");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn files_are_private_bounded_and_stay_in_their_directory() {
        let dir = tempfile::tempdir().unwrap();
        let files = CacheFiles { dir: dir.path().to_owned(), bytes_max: 4 };
        let name = |name| DatacenterName::new(name).unwrap();
        assert!(files.append(&name("hub"), b"a").is_err());
        files.save(&name("hub"), b"ab").unwrap();
        files.append(&name("hub"), b"c").unwrap();
        files.save(&name("large"), b"abcde").unwrap();
        assert!(DatacenterName::new("../hub").ok().is_none_or(|name| files.save(&name, b"").is_err()));
        assert_eq!(files.load(), [(name("hub"), b"abc".to_vec())]);
        assert_eq!(fs::metadata(dir.path().join("hub.cache")).unwrap().permissions().mode() & 0o777, FILE_MODE);
        files.remove(&name("hub"));
        assert_eq!(files.load(), []);
    }

    #[test]
    fn load_removes_interrupted_writes() {
        let dir = tempfile::tempdir().unwrap();
        let files = CacheFiles { dir: dir.path().to_owned(), bytes_max: 4 };
        let leftover = dir.path().join("hub.cache.new");
        fs::write(&leftover, "ab").unwrap();

        assert_eq!(files.load(), []);
        assert!(!leftover.exists());
    }
}
