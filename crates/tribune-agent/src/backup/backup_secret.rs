//! The secret that encrypts the backups of a datacenter. Its first server generates it, and others receive it when they
//! join. It is never in the log, so a snapshot does not reveal it.

use std::path::Path;

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use tribune_core::acl::TokenSecret;

use crate::data_dir::owned_files::write_for_agent;
use crate::data_dir::{BACKUP_SECRET_FILE, CA_FILE};

/// The length of 32 bytes in Base64.
const SECRET_CHARACTERS: usize = 44;

/// 256 random bits in Base64. A passphrase is not accepted, because the thief of a backup could guess it offline.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupSecret(TokenSecret);

impl BackupSecret {
    /// Generates a secret.
    pub fn generate() -> Self {
        Self(TokenSecret::new(tribune_gossip::generate_key()))
    }

    /// Parses a secret, ignoring the whitespace around it.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let text = text.trim();
        ensure!(
            text.len() == SECRET_CHARACTERS && text.ends_with('='),
            "this is not a backup secret: expected the {SECRET_CHARACTERS} characters from `tribune backup secret`"
        );
        Ok(Self(TokenSecret::new(text.to_owned())))
    }

    /// Reads the secret of a server.
    pub fn read(data_dir: &Path) -> anyhow::Result<Self> {
        require_server(data_dir)?;
        let file = data_dir.join(BACKUP_SECRET_FILE);
        let read = || Self::parse(&std::fs::read_to_string(&file)?);
        read().with_context(|| format!("cannot read {} (`tribune backup secret -new` replaces it)", file.display()))
    }

    /// Replaces the secret of a server.
    pub fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        require_server(data_dir)?;
        write_for_agent(data_dir, BACKUP_SECRET_FILE, self.expose_secret().as_bytes())
    }

    /// Returns the secret as text.
    pub fn expose_secret(&self) -> &str {
        self.0.expose_secret()
    }
}

fn require_server(data_dir: &Path) -> anyhow::Result<()> {
    let dir = data_dir.display();
    let has_ca = data_dir.join(CA_FILE).try_exists().with_context(|| format!("cannot read {dir}; use sudo"))?;
    ensure!(
        has_ca,
        "{dir} has no CA: run this on a server that `tribune init` or `tribune join` has set up. With an external PKI, \
         use `tribune snapshot save`"
    );
    Ok(())
}
