//! `tribune-kubernetes init-agent`: the init container of a client agent. Prepares the data directory on the node.
//!
//! The kubelet creates a `hostPath` directory for root, and does not apply `fsGroup` to it. So this runs as root, and
//! the agent need not.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use sha2::{Digest as _, Sha256};
use tracing::info;

/// The start of the name of an empty file in the data directory. The hash of the datacenter's CA follows.
const CA_MARKER_PREFIX: &str = "kubernetes-ca-";

/// Gives a client agent's data directory to the agent's user, and empties it if it is of another datacenter.
#[derive(clap::Args)]
pub(crate) struct InitAgentArguments {
    /// The agent's data directory.
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: PathBuf,
    /// The user that the agent runs as.
    #[arg(long, value_name = "UID")]
    user: u32,
    /// A CA certificate that lasts as long as the datacenter. Data that was written under another one is deleted.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

pub(crate) fn run(arguments: &InitAgentArguments) -> anyhow::Result<()> {
    let directory = &arguments.data_dir;
    let failed = || format!("failed to prepare {}", directory.display());
    if let Some(file) = &arguments.ca_file {
        let certificate = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        let marker = format!("{CA_MARKER_PREFIX}{}", hex::encode(Sha256::digest(certificate)));
        discard_foreign_data(directory, &marker).with_context(failed)?;
    }

    if fs::metadata(directory).with_context(failed)?.uid() != arguments.user {
        fs::set_permissions(directory, Permissions::from_mode(0o700)).with_context(failed)?;
        change_owner(directory, arguments.user).with_context(failed)?;
    }
    Ok(())
}

/// The directory outlasts the release. With the keys of a deleted datacenter, the agent could not join a new one.
fn discard_foreign_data(directory: &Path, marker: &str) -> io::Result<()> {
    if directory.join(marker).try_exists()? {
        return Ok(());
    }

    let entries = fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
    let (markers, data): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|entry| entry.file_name().to_string_lossy().starts_with(CA_MARKER_PREFIX));
    if !markers.is_empty() {
        info!("deleting the data of an earlier datacenter, because the servers have generated another CA");
        // The markers go last, so that an interrupted deletion is repeated.
        for entry in data.into_iter().chain(markers) {
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else {
                fs::remove_file(entry.path())?;
            }
        }
    }
    fs::File::create_new(directory.join(marker)).map(drop)
}

/// Follows no symbolic links. A directory comes after its contents, so that an interrupted change is repeated.
fn change_owner(path: &Path, user: u32) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        for entry in fs::read_dir(path)? {
            change_owner(&entry?.path(), user)?;
        }
    }
    lchown(path, Some(user), None)
}
