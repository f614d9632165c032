//! Stored token secrets: plaintext in the datacenter that created the token, a hash in all others.
//!
//! A hash has its own type and is encoded as a map, while a secret is always a string. So no request can present or
//! create a hash as a secret.

use std::fmt;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::object::TokenSecret;
use crate::secret::MASK;

/// The secret of a token, or as much of it as is needed to verify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum StoredSecret {
    /// The secret itself.
    Plain(TokenSecret),
    /// Only the hash of the secret.
    Hashed(SecretHash),
}

/// The SHA-256 hash of a token's secret. `Debug` masks it, because a weak secret can be guessed from it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretHash {
    sha256: [u8; 32],
}

impl StoredSecret {
    /// Returns the secret, or `None` if only its hash is stored.
    pub fn plaintext(&self) -> Option<&TokenSecret> {
        match self {
            Self::Plain(secret) => Some(secret),
            Self::Hashed(_) => None,
        }
    }

    /// Returns the hash of the secret.
    pub fn hash(&self) -> SecretHash {
        match self {
            Self::Plain(secret) => SecretHash::of(secret),
            Self::Hashed(hash) => *hash,
        }
    }

    /// Returns whether `presented` is this secret.
    pub fn matches(&self, presented: &TokenSecret) -> bool {
        self.hash() == SecretHash::of(presented)
    }
}

impl From<TokenSecret> for StoredSecret {
    fn from(secret: TokenSecret) -> Self {
        Self::Plain(secret)
    }
}

impl SecretHash {
    /// A hash for which no secret can be found.
    pub(super) const UNMATCHABLE: Self = Self { sha256: [0; 32] };

    /// Hashes a secret.
    pub fn of(secret: &TokenSecret) -> Self {
        Self { sha256: Sha256::digest(secret.expose_secret()).into() }
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.sha256
    }
}

impl fmt::Debug for SecretHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(MASK)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_is_never_decoded_as_a_secret() {
        let secret = TokenSecret::new("s3cret");
        let plain = StoredSecret::from(secret.clone());
        let hashed = StoredSecret::Hashed(SecretHash::of(&secret));
        let encode = |stored: &StoredSecret| rmp_serde::to_vec_named(stored).unwrap();
        assert_eq!(rmp_serde::from_slice::<TokenSecret>(&encode(&plain)).unwrap(), secret);
        assert!(rmp_serde::from_slice::<TokenSecret>(&encode(&hashed)).is_err());
        for stored in [plain, hashed] {
            assert_eq!(rmp_serde::from_slice::<StoredSecret>(&encode(&stored)).unwrap(), stored);
            assert!(stored.matches(&secret) && !stored.matches(&TokenSecret::new("other")));
        }
    }
}
