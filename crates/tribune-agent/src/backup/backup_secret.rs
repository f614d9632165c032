//! A server's copy of the backup secret. The first server generates it, and others receive it when they join.
//!
//! Once an operator has replaced the secret, the one in the replicated state counts, so that no two servers differ. The
//! file then has the one that this server last used, for the day on which no agent runs. A second file keeps those that it
//! had before, so a server can open every backup that it has saved.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, ensure};
pub use tribune_api::backup_secret::BackupSecret;
use tribune_api::backup_secret::InvalidBackupSecret;
use tribune_core::acl::TokenSecret;
use tribune_os::{SECRET_FILE_BYTES_MAX, read_text, read_text_file};

use crate::data_dir::owned_files::write_for_agent;
use crate::data_dir::{BACKUP_SECRET_FILE, CA_FILE, EARLIER_SECRETS_FILE, HOST_KEY_FILE};

/// Maximum number of replaced secrets that a server keeps. With the present one, they fit into a file for secrets.
const EARLIER_SECRETS_MAX: usize = 1000;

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

/// Reads a server's copy, followed by the secrets that it has replaced, newest first.
pub fn read_backup_secrets(data_dir: &Path) -> anyhow::Result<Vec<BackupSecret>> {
    let present = read_backup_secret(data_dir)?;
    let mut secrets = read_earlier_secrets(data_dir)?;
    secrets.retain(|secret| *secret != present);
    secrets.insert(0, present);
    Ok(secrets)
}

/// Reads a file with a secret on each line. Fails unless it has at least one.
pub fn read_secret_file(file: &File) -> anyhow::Result<Vec<BackupSecret>> {
    let text = read_text(file, SECRET_FILE_BYTES_MAX)?;
    let secrets = text.split_whitespace().map(BackupSecret::parse).collect::<Result<Vec<_>, _>>()?;
    ensure!(!secrets.is_empty(), InvalidBackupSecret);
    Ok(secrets)
}

/// Replaces a server's copy. The `replaced` secret is stored first, so that no interruption loses it.
pub(super) fn replace_backup_secret(
    data_dir: &Path,
    replaced: Option<BackupSecret>,
    secret: &BackupSecret,
) -> anyhow::Result<()> {
    if let Some(replaced) = replaced {
        let mut earlier = read_earlier_secrets(data_dir)?;
        earlier.retain(|secret| *secret != replaced);
        earlier.insert(0, replaced);
        let lines: Vec<&str> = earlier.iter().take(EARLIER_SECRETS_MAX).map(BackupSecret::expose_secret).collect();
        write_for_agent(data_dir, EARLIER_SECRETS_FILE, lines.join("\n").as_bytes())?;
    }
    write_for_agent(data_dir, BACKUP_SECRET_FILE, secret.expose_secret().as_bytes())
}

fn read_earlier_secrets(data_dir: &Path) -> anyhow::Result<Vec<BackupSecret>> {
    let file = data_dir.join(EARLIER_SECRETS_FILE);
    let read = || if file.try_exists()? { read_secret_file(&File::open(&file)?) } else { Ok(Vec::new()) };
    read().with_context(|| format!("cannot read the replaced secrets in {}; repair or remove it", file.display()))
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
