//! `local.commit`: the number of the last commit of `local.redb`, kept outside that file.
//!
//! redb cannot tell a damaged last commit from an interrupted one, and silently falls back to the commit before. The
//! witness is written after a commit is durable and before it is acknowledged, so a database that is behind it has lost
//! data.
//!
//! Updates are not synced, because that would double the cost of a registration. They survive `kill -9`. After a power
//! failure the witness may be a few commits behind, and then vouches only for the earlier ones.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

const FILE_NAME: &str = "local.commit";

/// The open file.
pub(super) struct CommitWitness(File);

impl CommitWitness {
    /// Returns the last commit that was acknowledged, or `None` if the directory has no usable witness.
    pub(super) fn read(directory: &Path) -> io::Result<Option<u64>> {
        let path = directory.join(FILE_NAME);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let commit =
            bytes.first_chunk().map(|number| u64::from_le_bytes(*number)).filter(|commit| encode(*commit) == bytes);
        if commit.is_none() {
            tracing::warn!(path = %path.display(), "replacing a damaged file that is only used to detect lost writes; \
                                                    no registrations are affected, but check the disk");
        }
        Ok(commit)
    }

    /// Creates or replaces the witness, durably.
    pub(super) fn create(directory: &Path, commit: u64) -> io::Result<Self> {
        let file = File::options().write(true).create(true).truncate(false).open(directory.join(FILE_NAME))?;
        let encoded = encode(commit);
        file.write_all_at(&encoded, 0)?;
        file.set_len(encoded.len() as u64)?;
        file.sync_all()?;
        tribune_os::sync_directory(directory)?;
        Ok(Self(file))
    }

    /// Records a commit that is durable.
    pub(super) fn record(&self, commit: u64) -> io::Result<()> {
        self.0.write_all_at(&encode(commit), 0)
    }
}

/// The number, followed by its checksum.
fn encode(commit: u64) -> Vec<u8> {
    let number = commit.to_le_bytes();
    [number.as_slice(), &crc32fast::hash(&number).to_le_bytes()].concat()
}
