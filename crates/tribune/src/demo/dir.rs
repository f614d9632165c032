//! The private temporary directory for the demo's configuration, data, logs, certificates and keys. It is removed when
//! the demo exits.

use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum number of removal attempts.
const REMOVALS_MAX: u32 = 10;
/// Delay between removal attempts.
const REMOVAL_PAUSE: Duration = Duration::from_millis(50);

/// A directory that is removed recursively on drop.
#[derive(Debug)]
pub(super) struct DemoDir(PathBuf);

impl DemoDir {
    /// Creates a uniquely named directory under the system's temporary directory.
    pub(super) fn new() -> io::Result<Self> {
        let path = std::env::temp_dir().join(format!("tribune-demo-{}", uuid::Uuid::new_v4().simple()));
        std::fs::DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self(path))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for DemoDir {
    fn drop(&mut self) {
        // An agent that is being killed may still write a file during removal.
        for _ in 1..REMOVALS_MAX {
            if std::fs::remove_dir_all(&self.0).is_ok() {
                return;
            }
            std::thread::sleep(REMOVAL_PAUSE);
        }
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            eprintln!("failed to remove directory {}: {error}", self.0.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn demo_directory_is_private_and_removed_on_drop() {
        let dir = DemoDir::new().unwrap();
        let path = dir.path().to_owned();
        std::fs::write(path.join("file"), "text").unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        drop(dir);
        assert!(!path.exists());
    }
}
