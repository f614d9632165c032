//! The size and free space of a file system, and the space that a directory takes.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use nix::sys::statvfs::statvfs;

/// Maximum number of directory entries to visit. A server creates a few hundred at most.
const ENTRIES_MAX: usize = 16_384;

/// The unit of a file's block count.
const BLOCK_BYTES: u64 = 512;

/// The space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileSystemSpace {
    /// The size of the file system.
    pub total_bytes: u64,
    /// The space that files occupy.
    pub used_bytes: u64,
    /// The space that an unprivileged process can still fill. It excludes the reserve for root.
    pub available_bytes: u64,
}

impl FileSystemSpace {
    /// Measures the file system that contains `path`. It hangs if the file system does.
    #[allow(clippy::useless_conversion, reason = "block counts have 32 bits on macOS")]
    pub fn read(path: &Path) -> io::Result<Self> {
        let space = statvfs(path)?;
        let bytes = |blocks| u64::from(blocks).saturating_mul(space.fragment_size());
        Ok(Self {
            total_bytes: bytes(space.blocks()),
            used_bytes: bytes(space.blocks().saturating_sub(space.blocks_free())),
            available_bytes: bytes(space.blocks_available()),
        })
    }
}

/// Returns the allocated size of everything below a directory. Does not follow links, and skips entries that cannot be
/// read, such as `lost+found` or a snapshot that has just been deleted.
pub fn directory_bytes(root: &Path) -> Option<u64> {
    let mut directories = vec![root.to_owned()];
    let mut bytes = 0;
    let mut entries_left = ENTRIES_MAX;
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            entries_left = entries_left.checked_sub(1)?;
            let Ok(metadata) = entry.metadata() else { continue };
            bytes += metadata.blocks() * BLOCK_BYTES;
            directories.extend(metadata.is_dir().then(|| entry.path()));
        }
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn size_matches_df() {
        let output = Command::new("df").args(["-Pk", "."]).output().unwrap();
        let table = String::from_utf8(output.stdout).unwrap();
        let kilobytes: u64 = table.lines().nth(1).unwrap().split_whitespace().nth(1).unwrap().parse().unwrap();

        let space = FileSystemSpace::read(Path::new(".")).unwrap();

        assert_eq!(space.total_bytes.div_ceil(1024), kilobytes);
        assert!(space.used_bytes + space.available_bytes <= space.total_bytes, "{space:?}");
    }

    #[test]
    fn missing_path_is_an_error() {
        assert_eq!(FileSystemSpace::read(Path::new("missing")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
