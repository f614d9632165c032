//! The file from which a datacenter is rebuilt after the loss of all its servers.
//!
//! ```text
//!   format line | nonce | AES-256-GCM(manifest as JSON, newline, snapshot archive) | CRC-32 of all that
//! ```
//!
//! The checksum adds no security. It distinguishes a damaged file from a wrong secret, whose remedies differ.

use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, anyhow, ensure};
use jiff::Timestamp;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use serde::{Deserialize, Serialize};
use tribune_core::DatacenterName;
use tribune_net::AgentCa;

use super::backup_secret::BackupSecret;

const FORMAT_LINE: &[u8] = b"tribune backup 1\n";
const HEADER_BYTES: usize = FORMAT_LINE.len() + NONCE_LEN;

/// Maximum size of a backup, which is held in memory: the largest snapshot, if it did not compress, and a margin.
pub const BACKUP_BYTES_MAX: usize = (1 << 30) + (16 << 20);

/// The decrypted contents of a backup.
pub struct DatacenterBackup {
    /// What a snapshot lacks.
    pub manifest: BackupManifest,
    /// A snapshot archive.
    pub archive: Vec<u8>,
}

/// What a rebuild needs besides the state. Hosts fetch a new gossip key by themselves.
#[derive(Serialize, Deserialize)]
pub struct BackupManifest {
    /// The name of the datacenter.
    pub datacenter: DatacenterName,
    /// Its primary datacenter.
    pub primary_datacenter: DatacenterName,
    /// Its DNS domain.
    pub domain: String,
    /// The RPC addresses of its servers.
    pub servers: Vec<String>,
    /// When the backup was saved.
    pub saved: Timestamp,
    /// Its CA, with the key.
    pub ca: AgentCa,
}

impl DatacenterBackup {
    /// Returns whether a file that starts with these bytes is a backup.
    pub fn is_start(bytes: &[u8]) -> bool {
        bytes.starts_with(FORMAT_LINE)
    }

    /// Reads, authenticates and decrypts a file, or standard input for `-`.
    pub fn read(file: &Path, secret: &BackupSecret) -> anyhow::Result<Self> {
        let read = || {
            let mut bytes = Vec::new();
            let input = tribune_os::open_input(file)?;
            (&input).take(FORMAT_LINE.len() as u64).read_to_end(&mut bytes)?;
            // Another kind of file is refused by its start, however large it is.
            if Self::is_start(&bytes) {
                input.take(BACKUP_BYTES_MAX as u64).read_to_end(&mut bytes)?;
            }
            Self::decrypt(bytes, secret)
        };
        read().with_context(|| format!("cannot use {}", file.display()))
    }

    /// Returns the content of the file.
    pub fn encrypt(&self, secret: &BackupSecret) -> anyhow::Result<Vec<u8>> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut bytes = FORMAT_LINE.to_vec();
        bytes.extend_from_slice(&nonce);
        serde_json::to_writer(&mut bytes, &self.manifest)?;
        bytes.push(b'\n');
        bytes.extend_from_slice(&self.archive);

        let tag = derive_key(secret)?
            .seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes[HEADER_BYTES..])
            .map_err(|_| anyhow!("failed to encrypt the backup"))?;
        bytes.extend_from_slice(tag.as_ref());
        let checksum = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        ensure!(bytes.len() <= BACKUP_BYTES_MAX, "the backup exceeds {BACKUP_BYTES_MAX} bytes");
        Ok(bytes)
    }

    fn decrypt(mut bytes: Vec<u8>, secret: &BackupSecret) -> anyhow::Result<Self> {
        const DAMAGED: &str = "the backup is damaged or incomplete; copy it again, or use an earlier one";
        ensure!(
            Self::is_start(&bytes),
            "the file is damaged, is from a later version, or was not written by `tribune backup save`. For a \
             snapshot, use `tribune snapshot restore`"
        );
        let (checked, checksum) = bytes.split_last_chunk_mut::<4>().context(DAMAGED)?;
        ensure!(crc32fast::hash(checked) == u32::from_le_bytes(*checksum), DAMAGED);

        let (header, encrypted) = checked.split_at_mut_checked(HEADER_BYTES).context(DAMAGED)?;
        let nonce = Nonce::try_assume_unique_for_key(&header[FORMAT_LINE.len()..]).ok().context(DAMAGED)?;
        let plain = derive_key(secret)?.open_in_place(nonce, Aad::empty(), encrypted).ok().context(
            "the secret is wrong, or the backup was tampered with; use the secret that `tribune backup secret` printed \
             in that datacenter at the time of the backup",
        )?;
        let newline = plain.iter().position(|byte| *byte == b'\n').context(DAMAGED)?;
        let manifest = serde_json::from_slice(&plain[..newline]).context(DAMAGED)?;
        Ok(Self { manifest, archive: plain[newline + 1..].to_vec() })
    }
}

/// Derives the key. The format line is the salt, which authenticates it.
fn derive_key(secret: &BackupSecret) -> anyhow::Result<LessSafeKey> {
    let extracted = Salt::new(HKDF_SHA256, FORMAT_LINE).extract(secret.expose_secret().as_bytes());
    let material = extracted.expand(&[], &AES_256_GCM).map_err(|_| anyhow!("failed to derive the backup key"))?;
    Ok(LessSafeKey::new(UnboundKey::from(material)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_opens_only_unchanged_and_with_its_secret() {
        let manifest = BackupManifest {
            datacenter: DatacenterName::new("dc2").unwrap(),
            primary_datacenter: DatacenterName::new("dc1").unwrap(),
            domain: "consul".to_owned(),
            servers: Vec::new(),
            saved: Timestamp::UNIX_EPOCH,
            ca: AgentCa::generate(uuid::Uuid::new_v4().to_string()).unwrap(),
        };
        let backup = DatacenterBackup { manifest, archive: b"PRIVATE\nstate".to_vec() };
        let secret = super::super::generate_backup_secret();
        let bytes = backup.encrypt(&secret).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains("PRIVATE"));
        assert_ne!(bytes, backup.encrypt(&secret).unwrap());

        let copied = BackupSecret::parse(&format!(" {}\r\n", secret.expose_secret())).unwrap();
        let opened = DatacenterBackup::decrypt(bytes.clone(), &copied).unwrap();
        assert!(opened.archive == backup.archive && opened.manifest.ca == backup.manifest.ca);

        let failure = |bytes: &[u8], secret: &BackupSecret| {
            DatacenterBackup::decrypt(bytes.to_vec(), secret).map(drop).unwrap_err().to_string()
        };
        assert!(failure(&bytes, &super::super::generate_backup_secret()).contains("the secret is wrong"));
        for position in 0..bytes.len() - 4 {
            assert!(failure(&bytes[..position], &secret).contains("damaged"), "{position}");
            let mut changed = bytes.clone();
            changed[position] ^= 1;
            assert!(failure(&changed, &secret).contains("damaged"), "{position}");

            let (checked, checksum) = changed.split_last_chunk_mut::<4>().unwrap();
            *checksum = crc32fast::hash(checked).to_le_bytes();
            assert!(DatacenterBackup::decrypt(changed, &secret).is_err(), "{position}");
        }
    }
}
