//! The size and free space of a file system.

use std::io;
use std::path::Path;

use nix::sys::statvfs::statvfs;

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
