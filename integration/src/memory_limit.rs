//! A cgroup with a memory limit, in which the kernel kills a process that exceeds it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tempfile::TempDir;

/// A cgroup that is removed on drop. Stop its processes first.
pub struct MemoryLimit {
    path: PathBuf,
}

impl MemoryLimit {
    /// Creates the cgroup, which requires root.
    pub fn new(bytes: u64) -> Result<Self> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let version_1 = groups.lines().find_map(|line| line.split_once(":memory:/"));
        let (parent, limit) = match version_1 {
            Some((_, own)) => (Path::new("/sys/fs/cgroup/memory").join(own), "memory.limit_in_bytes"),
            // In version 2, a group with processes cannot limit its children.
            None => (PathBuf::from("/sys/fs/cgroup"), "memory.max"),
        };
        let path =
            TempDir::with_prefix_in("tribune-test-", parent).context("failed to create a cgroup: run as root")?;
        let group = Self { path: path.keep() };
        fs::write(group.path.join(limit), bytes.to_string()).context("failed to limit the memory of a cgroup")?;
        Ok(group)
    }

    /// Returns the wrapper that starts a program in the cgroup.
    pub fn wrapper(&self) -> Vec<String> {
        let script = r#"echo $$ >"$0/cgroup.procs" && exec "$@""#;
        ["sh", "-c", script, &self.path.to_string_lossy()].map(str::to_owned).into()
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        // A leftover group is empty, and `drop` cannot report errors.
        let _ = fs::remove_dir(&self.path);
    }
}
