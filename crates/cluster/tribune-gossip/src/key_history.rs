//! The fingerprints of the gossip keys that an agent has held, in a file beside its keyring.
//!
//! The stored keyring takes precedence over `encrypt`, which is outdated after each rotation. The history tells such a
//! former key from a new one that an operator has configured, and that would have no effect.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::keyring::{Keyring, KeyringFileError, fingerprint, write_private_file};

/// Maximum number of fingerprints. Each expulsion adds one, and the configured key is never evicted.
const FINGERPRINTS_MAX: usize = 4096;

/// The keys that were in a keyring file, oldest first. The key that was last configured precedes them.
#[derive(Debug)]
pub struct KeyHistory {
    path: PathBuf,
    fingerprints: Vec<String>,
}

impl KeyHistory {
    /// Reads the history of a keyring file. It is empty if it has not been written yet, as for a keyring of Consul.
    pub fn load(keyring_file: &Path) -> Result<Self, KeyringFileError> {
        let path = keyring_file.with_added_extension("history");
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(reason) => return Err(KeyringFileError::Io { path, reason }),
        };
        let fingerprints = String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect();
        Ok(Self { path, fingerprints })
    }

    /// Returns whether nothing has been recorded yet.
    pub fn is_empty(&self) -> bool {
        self.fingerprints.is_empty()
    }

    /// Returns whether the history shows that the keyring never had this key. An empty history shows nothing.
    pub fn excludes(&self, key: &str) -> bool {
        !self.is_empty() && !self.fingerprints.contains(&fingerprint(key))
    }

    /// Adds the keys of `keyring`, and the key in `encrypt` if it is given. Writes the file only if it changes.
    pub(crate) fn record(self, keyring: &Keyring, configured: Option<&str>) -> Result<(), KeyringFileError> {
        let mut fingerprints = self.fingerprints.clone();
        if let Some(configured) = configured.map(fingerprint) {
            fingerprints.retain(|known| *known != configured);
            fingerprints.insert(0, configured);
        }
        for held in keyring.keys().map(fingerprint) {
            if !fingerprints.contains(&held) {
                fingerprints.push(held);
            }
        }
        let excess = fingerprints.len().saturating_sub(FINGERPRINTS_MAX);
        fingerprints.drain(1..1 + excess);

        if fingerprints == self.fingerprints {
            return Ok(());
        }
        let text = fingerprints.join("\n") + "\n";
        write_private_file(&self.path, text.as_bytes())
            .map_err(|reason| KeyringFileError::Io { path: self.path, reason })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate_key;

    #[test]
    fn former_keys_are_known_and_new_ones_are_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("local.keyring");
        let [first, second, never_held] = [(); 3].map(|()| generate_key());
        assert!(!KeyHistory::load(&path).unwrap().excludes(&never_held));

        for key in [&first, &second, &generate_key()] {
            Keyring::new(key).unwrap().save(&path).unwrap();
        }
        let history = KeyHistory::load(&path).unwrap();
        assert!(!history.excludes(&first) && !history.excludes(&second) && history.excludes(&never_held));
    }

    #[test]
    fn a_full_history_keeps_the_configured_key() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("local.keyring");
        let [configured, current] = [(); 2].map(|()| generate_key());
        let mut history = KeyHistory::load(&path).unwrap();
        history.fingerprints = (0..FINGERPRINTS_MAX).map(|number| number.to_string()).collect();
        history.record(&Keyring::new(&generate_key()).unwrap(), Some(&configured)).unwrap();
        Keyring::new(&current).unwrap().save(&path).unwrap();

        let history = KeyHistory::load(&path).unwrap();
        assert_eq!(history.fingerprints.len(), FINGERPRINTS_MAX);
        assert!(!history.excludes(&configured) && !history.excludes(&current));
    }
}
