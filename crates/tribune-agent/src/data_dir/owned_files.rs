//! Writes the agent's files from a command, which may run as root while the agent does not.

use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;
use std::{fs, io};

use tribune_os::{PRIVATE_MODE, rename_durably};

/// Writes a private file that belongs to the owner of the data directory, even if root calls this.
pub(crate) fn write_for_agent(data_dir: &Path, name: &str, content: &[u8]) -> anyhow::Result<()> {
    let owner = data_dir.metadata()?;
    write_prepared(&data_dir.join(name), content, |file| {
        if nix::unistd::Uid::effective().is_root() {
            lchown(file, Some(owner.uid()), Some(owner.gid())).map_err(|error| failed(file, error))?;
        }
        Ok(())
    })
}

/// Replaces a file with one that already has its owner and mode. It is private until `prepare` has set them.
pub(crate) fn write_prepared(
    file: &Path,
    content: &[u8],
    prepare: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let staged = file.with_added_extension("staged");
    tribune_os::replace_file(&staged, content, PRIVATE_MODE).map_err(|error| failed(file, error))?;
    prepare(&staged)?;
    let renamed = fs::File::open(&staged).and_then(|it| it.sync_all()).and_then(|()| rename_durably(&staged, file));
    renamed.map_err(|error| failed(file, error))
}

pub(crate) fn remove_if_present(file: &Path) -> anyhow::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(file, error)),
        _ => Ok(()),
    }
}

pub(crate) fn failed(path: &Path, error: io::Error) -> anyhow::Error {
    anyhow::anyhow!("cannot write {}: {error}; run this as root, or set -config-dir and -data-dir", path.display())
}
