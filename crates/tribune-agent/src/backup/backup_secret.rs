//! A server's copy of the backup secret. The first server generates it, and others receive it when they join.
//!
//! Once an operator has replaced the secret, the one in the replicated state counts, so that no two servers differ. The
//! file then has the one that this server last used, for the day on which no agent runs.

use std::path::Path;

use anyhow::{Context as _, ensure};
pub use tribune_api::backup_secret::BackupSecret;
use tribune_core::acl::TokenSecret;
use tribune_os::{SECRET_FILE_BYTES_MAX, read_text_file};

use crate::data_dir::owned_files::write_for_agent;
use crate::data_dir::{BACKUP_SECRET_FILE, CA_FILE, HOST_KEY_FILE};

/// Generates a secret.
pub fn generate_backup_secret() -> BackupSecret {
    BackupSecret(TokenSecret::new(tribune_gossip::generate_key()))
}

/// Reads a server's copy.
pub fn read_backup_secret(data_dir: &Path) -> anyhow::Result<BackupSecret> {
    require_ca(data_dir)?;
    let file = data_dir.join(BACKUP_SECRET_FILE);
    let read = || anyhow::Ok(BackupSecret::parse(&read_text_file(&file, SECRET_FILE_BYTES_MAX)?)?);
    read().with_context(|| format!("cannot read {} (`tribune backup secret -new` replaces it)", file.display()))
}

/// Replaces a server's copy.
pub(super) fn write_backup_secret(data_dir: &Path, secret: &BackupSecret) -> anyhow::Result<()> {
    write_for_agent(data_dir, BACKUP_SECRET_FILE, secret.expose_secret().as_bytes())
}

/// Returns whether `init` or `join` has set this server up. One with `auto_encrypt` has a CA too, but no host key.
pub(super) fn has_builtin_ca(data_dir: &Path) -> anyhow::Result<bool> {
    let has = |file| {
        data_dir.join(file).try_exists().with_context(|| format!("cannot read {}; use sudo", data_dir.display()))
    };
    Ok(has(CA_FILE)? && has(HOST_KEY_FILE)?)
}

pub(super) fn require_ca(data_dir: &Path) -> anyhow::Result<()> {
    let dir = data_dir.display();
    ensure!(
        has_builtin_ca(data_dir)?,
        "{dir} has no CA: run this on a server that `tribune init` or `tribune join` has set up. With an external PKI, \
         backups are plain snapshots, which have no secret"
    );
    Ok(())
}
