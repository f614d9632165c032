//! A small disk that a test can fill up.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use tempfile::TempDir;

/// Large enough for a few thousand small objects, and quick to fill.
const SIZE: &str = "size=12m";
/// The size to grow to after the disk was full.
const LARGER_MEBIBYTES: u64 = 64;
/// Write size while filling: the kernel's allocation unit, so that no space is left.
const PAGE_BYTES: usize = 4096;

/// A disk of a few megabytes that is unmounted on drop. Stop the processes that use it first.
pub struct SmallDisk {
    dir: TempDir,
}

impl SmallDisk {
    /// Mounts a disk, which requires root.
    pub fn mount() -> Result<Self> {
        Self::mount_on(TempDir::with_prefix("tribune-disk-")?)
    }

    /// Mounts a disk as a new subdirectory of `parent`.
    pub fn mount_in(parent: &Path, name: &str) -> Result<Self> {
        Self::mount_on(tempfile::Builder::new().prefix(name).rand_bytes(0).tempdir_in(parent)?)
    }

    fn mount_on(dir: TempDir) -> Result<Self> {
        let disk = Self { dir };
        disk.run("mount", &["-t", "tmpfs", "-o", SIZE, "tmpfs"])
            .context("failed to mount a small disk: run as root")?;
        Ok(disk)
    }

    /// Returns a data directory for a node on this disk.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Fills it with junk until nothing more can be written.
    pub fn fill(&self) -> Result<()> {
        let mut junk = File::create(self.junk())?;
        loop {
            match junk.write_all(&[b'x'; PAGE_BYTES]) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(()),
                Err(error) => return Err(error).context("failed to fill the disk"),
            }
        }
    }

    /// Grows the disk, as an operator would resize a volume.
    pub fn enlarge(&self) -> Result<()> {
        self.resize(LARGER_MEBIBYTES)
    }

    /// Sets the size of the disk.
    pub fn resize(&self, mebibytes: u64) -> Result<()> {
        self.run("mount", &["-o", &format!("remount,size={mebibytes}m")])
    }

    /// Fills it with junk, except for this many bytes.
    pub fn fill_except(&self, bytes: u64) -> Result<()> {
        self.fill()?;
        let junk = File::options().write(true).open(self.junk())?;
        Ok(junk.set_len(junk.metadata()?.len().saturating_sub(bytes))?)
    }

    /// Removes the junk.
    pub fn clear(&self) -> Result<()> {
        Ok(fs::remove_file(self.junk())?)
    }

    fn junk(&self) -> PathBuf {
        self.dir.path().join("junk")
    }

    /// Runs a command with the mount point as its last argument.
    fn run(&self, program: &str, arguments: &[&str]) -> Result<()> {
        let output = Command::new(program).args(arguments).arg(self.dir.path()).output()?;
        if !output.status.success() {
            bail!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A leftover mount only wastes memory, and `drop` cannot report errors.
        let _ = self.run("umount", &["--lazy"]);
    }
}
