//! Gossip encryption keys. The primary key encrypts; the others only decrypt, during a rotation.
//!
//! Keys are 16, 24 or 32 bytes long. 16- and 32-byte keys are used for AES-128-GCM and AES-256-GCM. The format has no
//! AES-192: every member hashes a 24-byte key to 256 bits, which preserves its strength.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::aead::{AES_128_GCM, AES_256_GCM, LessSafeKey, UnboundKey};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::key_history::KeyHistory;

/// Maximum number of keys in a keyring. Each undecryptable packet costs one attempt per key.
const KEYS_MAX: usize = 16;

/// Maximum size of a keyring file.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// An invalid key or keyring change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The text is not base64.
    #[error("the key is not valid base64; generate one with `keygen`")]
    NotBase64,
    /// The key has an unsupported length.
    #[error("key size must be 16, 24 or 32 bytes, not {0}; generate one with `keygen`")]
    Length(usize),
    /// The key is not in the keyring.
    #[error("Requested key is not in the keyring")]
    Absent,
    /// The key is the primary one.
    #[error("Removing the primary key is not allowed; use another key first")]
    Primary,
    /// The keyring has reached its maximum size.
    #[error("the keyring holds {KEYS_MAX} keys already; remove one first")]
    Full,
    /// A keyring must hold a key.
    #[error("a keyring must hold at least one key")]
    Empty,
}

/// An error reading or writing a keyring file.
#[derive(Debug, thiserror::Error)]
pub enum KeyringFileError {
    /// Reading or writing failed.
    #[error("keyring file {path}: {reason}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        reason: std::io::Error,
    },
    /// The file does not hold a list of keys.
    #[error(
        "keyring file {path} does not hold a list of keys ({reason}); restore it, or remove it to start from `encrypt`"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The reason the content is invalid.
        reason: String,
    },
}

/// One key.
#[derive(Clone)]
pub(crate) struct GossipKey {
    text: String,
    pub(crate) cipher: Arc<LessSafeKey>,
}

impl GossipKey {
    fn parse(text: &str) -> Result<Self, KeyError> {
        let bytes = STANDARD.decode(text.trim()).map_err(|_| KeyError::NotBase64)?;
        let unbound = match bytes.len() {
            16 => UnboundKey::new(&AES_128_GCM, &bytes),
            24 => UnboundKey::new(&AES_256_GCM, stretch_to_256_bits(&bytes).as_ref()),
            32 => UnboundKey::new(&AES_256_GCM, &bytes),
            other => return Err(KeyError::Length(other)),
        };
        let cipher = LessSafeKey::new(unbound.map_err(|_| KeyError::Length(bytes.len()))?);
        Ok(Self { text: STANDARD.encode(&bytes), cipher: Arc::new(cipher) })
    }
}

fn stretch_to_256_bits(bytes: &[u8]) -> aws_lc_rs::digest::Digest {
    digest(&SHA256, &[b"tribune gossip key of 192 bits\n", bytes].concat())
}

/// Compares only the text, because the cipher is derived from it.
impl PartialEq for GossipKey {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for GossipKey {}

/// Keys are secret: only a fingerprint is ever printed.
impl std::fmt::Debug for GossipKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&fingerprint(&self.text))
    }
}

/// The keys of a pool. The first is the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyring {
    keys: Vec<GossipKey>,
}

impl Keyring {
    /// Creates a keyring from one base64 key.
    pub fn new(primary: &str) -> Result<Self, KeyError> {
        Ok(Self { keys: vec![GossipKey::parse(primary)?] })
    }

    /// Creates a keyring from several keys. The first becomes the primary.
    pub fn from_keys<'a>(keys: impl IntoIterator<Item = &'a str>) -> Result<Self, KeyError> {
        let mut keys = keys.into_iter();
        let mut ring = Self::new(keys.next().ok_or(KeyError::Empty)?)?;
        for key in keys {
            ring.install(key)?;
        }
        Ok(ring)
    }

    /// The keys in base64, the primary first.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().map(|key| key.text.as_str())
    }

    /// The primary key, in base64.
    pub fn primary(&self) -> &str {
        &self.keys[0].text
    }

    /// Returns whether the keyring contains the key.
    pub fn contains(&self, key: &str) -> bool {
        self.key_position(key).is_some()
    }

    /// Adds a key for decryption. Returns whether it was new.
    pub fn install(&mut self, key: &str) -> Result<bool, KeyError> {
        let key = GossipKey::parse(key)?;
        if self.contains(&key.text) {
            return Ok(false);
        }
        if self.keys.len() >= KEYS_MAX {
            return Err(KeyError::Full);
        }
        self.keys.push(key);
        Ok(true)
    }

    /// Makes a key the primary one.
    pub fn use_key(&mut self, key: &str) -> Result<(), KeyError> {
        let at = self.key_position(key).ok_or(KeyError::Absent)?;
        self.keys[..=at].rotate_right(1);
        Ok(())
    }

    /// Removes a key. Returns whether it was present.
    pub fn remove(&mut self, key: &str) -> Result<bool, KeyError> {
        match self.key_position(key) {
            None => Ok(false),
            Some(0) => Err(KeyError::Primary),
            Some(at) => {
                self.keys.remove(at);
                Ok(true)
            }
        }
    }

    /// Reads a keyring file: a JSON list of keys, primary first. Returns `None` if the file does not exist.
    pub fn load(path: &Path) -> Result<Option<Self>, KeyringFileError> {
        let io = |reason| KeyringFileError::Io { path: path.to_owned(), reason };
        let damaged = |reason: String| KeyringFileError::Damaged { path: path.to_owned(), reason };
        match fs::metadata(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io(error)),
            Ok(about) if about.len() > FILE_BYTES_MAX => return Err(damaged("file is too large".into())),
            Ok(_) => {}
        }
        let text = fs::read_to_string(path).map_err(io)?;
        let keys: Vec<String> = serde_json::from_str(&text).map_err(|error| damaged(error.to_string()))?;
        let ring = Self::from_keys(keys.iter().map(String::as_str));
        ring.map(Some).map_err(|error| damaged(error.to_string()))
    }

    /// Writes the keyring file atomically, readable only by its owner, and adds its keys to the history.
    pub fn save(&self, path: &Path) -> Result<(), KeyringFileError> {
        KeyHistory::load(path)?.record(self, None)?;
        let keys: Vec<&str> = self.keys().collect();
        let text = serde_json::to_string_pretty(&keys).unwrap_or_default() + "\n";
        write_private_file(path, text.as_bytes())
            .map_err(|reason| KeyringFileError::Io { path: path.to_owned(), reason })
    }

    pub(crate) fn all_keys(&self) -> impl Iterator<Item = &GossipKey> {
        self.keys.iter()
    }

    /// Returns the key with this text, in the form that [`keys`](Self::keys) returns.
    pub(crate) fn find_key(&self, text: &str) -> Option<&GossipKey> {
        self.keys.iter().find(|key| key.text == text)
    }

    pub(crate) fn primary_key(&self) -> &GossipKey {
        &self.keys[0]
    }

    fn key_position(&self, key: &str) -> Option<usize> {
        let key = key.trim();
        self.keys.iter().position(|known| known.text == key)
    }
}

/// Returns a short identifier for a key that does not reveal the key.
pub(crate) fn fingerprint(key: &str) -> String {
    let digest = digest(&SHA256, key.trim().as_bytes());
    hex::encode(&digest.as_ref()[..4])
}

/// Generates a random 32-byte AES-256 key, encoded as base64.
pub fn generate_key() -> String {
    STANDARD.encode(rand::random::<[u8; 32]>())
}

/// Atomically replaces a file that only its owner may read. Creates its directory if necessary.
pub(crate) fn write_private_file(path: &Path, content: &[u8]) -> std::io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    tribune_os::replace_file(path, content, tribune_os::PRIVATE_MODE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8, length: usize) -> String {
        STANDARD.encode(vec![byte; length])
    }

    #[test]
    fn keys_have_one_of_three_lengths() {
        for length in [16, 24, 32] {
            assert!(Keyring::new(&key(1, length)).is_ok(), "{length}");
        }
        assert_eq!(Keyring::new(&key(1, 15)).unwrap_err(), KeyError::Length(15));
        assert_eq!(Keyring::new("no base64!").unwrap_err(), KeyError::NotBase64);
        assert_eq!(Keyring::from_keys([]).unwrap_err(), KeyError::Empty);
    }

    #[test]
    fn generated_keys_are_valid_and_distinct() {
        let one = generate_key();
        let two = generate_key();
        assert!(Keyring::from_keys([one.as_str(), two.as_str()]).is_ok());
        assert_ne!(one, two);
    }

    #[test]
    fn rotation_installs_uses_and_removes_keys() {
        let old = key(1, 16);
        let new = key(2, 32);
        let mut ring = Keyring::new(&old).unwrap();
        assert_eq!(ring.use_key(&new), Err(KeyError::Absent));
        assert_eq!(ring.install(&new), Ok(true));
        assert_eq!(ring.install(&new), Ok(false));
        assert_eq!(ring.remove(&old), Err(KeyError::Primary));
        ring.use_key(&new).unwrap();
        assert_eq!(ring.keys().collect::<Vec<_>>(), [new.as_str(), old.as_str()]);
        assert_eq!(ring.remove(&old), Ok(true));
        assert_eq!(ring.remove(&old), Ok(false));
        assert_eq!(ring.primary(), new);
    }

    #[test]
    fn a_keyring_is_bounded() {
        let mut ring = Keyring::new(&key(0, 16)).unwrap();
        for byte in 1..KEYS_MAX as u8 {
            ring.install(&key(byte, 16)).unwrap();
        }
        assert_eq!(ring.install(&key(99, 16)), Err(KeyError::Full));
    }

    #[test]
    fn keyring_file_round_trips_and_reports_corruption() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("serf/local.keyring");
        assert!(Keyring::load(&path).unwrap().is_none());
        let ring = Keyring::from_keys([key(1, 16).as_str(), key(2, 24).as_str()]).unwrap();
        ring.save(&path).unwrap();
        let again = Keyring::load(&path).unwrap().unwrap();
        assert_eq!(ring.keys().collect::<Vec<_>>(), again.keys().collect::<Vec<_>>());
        for text in ["", "[]", "{}", "[\"abc\"]", "[1]"] {
            fs::write(&path, text).unwrap();
            let error = Keyring::load(&path).unwrap_err();
            assert!(matches!(error, KeyringFileError::Damaged { .. }), "{text}: {error}");
        }
    }

    #[test]
    fn debug_output_redacts_keys() {
        let secret = key(7, 32);
        let printed = format!("{:?}", Keyring::new(&secret).unwrap());
        assert!(!printed.contains(&secret[..8]) && printed.contains(&fingerprint(&secret)));
    }
}
