//! The secret that encrypts the backups of a datacenter.

use serde::{Deserialize, Serialize};
use tribune_core::acl::TokenSecret;

/// The length of 32 bytes in Base64.
const SECRET_CHARACTERS: usize = 44;

/// 256 random bits in Base64. A passphrase is not accepted, because the thief of a backup could guess it offline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSecret(pub TokenSecret);

/// A text that is not a [`BackupSecret`].
#[derive(Debug, thiserror::Error)]
#[error("this is not a backup secret: expected the {SECRET_CHARACTERS} characters from `tribune backup secret`")]
pub struct InvalidBackupSecret;

impl BackupSecret {
    /// Parses a secret, ignoring the whitespace around it.
    pub fn parse(text: &str) -> Result<Self, InvalidBackupSecret> {
        let text = text.trim();
        if text.len() != SECRET_CHARACTERS || !text.ends_with('=') {
            return Err(InvalidBackupSecret);
        }
        Ok(Self(TokenSecret::new(text.to_owned())))
    }

    /// Returns the secret as text.
    pub fn expose_secret(&self) -> &str {
        self.0.expose_secret()
    }
}
