//! Checksums that two nodes compare. They are part of the protocol, so they must not depend on the compiler, on the
//! layout of a type or on the platform, as those of [`std::hash`] may.

use sha2::{Digest, Sha256};

/// The first 64 bits of the SHA-256 of a sequence of numbers and strings.
#[derive(Default)]
pub(super) struct StableChecksum(Sha256);

impl StableChecksum {
    pub(super) fn number(&mut self, number: u64) -> &mut Self {
        self.0.update(number.to_be_bytes());
        self
    }

    pub(super) fn text(&mut self, text: &str) -> &mut Self {
        self.bytes(text.as_bytes())
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.number(bytes.len() as u64).0.update(bytes);
        self
    }

    pub(super) fn finish(&self) -> u64 {
        self.0.clone().finalize().iter().take(8).fold(0, |sum, byte| sum << 8 | u64::from(*byte))
    }
}
