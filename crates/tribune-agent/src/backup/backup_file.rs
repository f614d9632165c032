//! The file from which a datacenter is rebuilt after the loss of all its servers.
//!
//! Its content is a manifest as JSON, a newline and a snapshot archive. It is written in format 2, a piece at a time.
//! Earlier releases wrote format 1, which can only be read whole:
//!
//! ```text
//!   2:  format line | salt | check value of the secret | CRC-32 of these | content in segments of AES-256-GCM
//!   1:  format line | nonce | AES-256-GCM(content) | CRC-32 of all that
//! ```
//!
//! The checksums add no security. They distinguish a damaged file from a wrong secret, whose remedies differ.

use std::io::{BufRead, BufReader, Cursor, Read, Write};

use anyhow::{Context as _, anyhow, bail, ensure};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tribune_core::DatacenterName;
use tribune_net::AgentCa;
use tribune_snapshot::ArchiveChunkReader;

use super::backup_secret::BackupSecret;
use super::segments::{DAMAGED, DecryptedSegments, SegmentWriter};

/// The start of the first line, in every format.
const FORMAT_PREFIX: &[u8] = b"tribune backup ";
const FORMAT_1_LINE: &[u8] = b"tribune backup 1\n";
const FORMAT_2_LINE: &[u8] = b"tribune backup 2\n";

/// The salt gives each file its own key. It has as many bytes as that, and so has the check value.
const SALT_BYTES: usize = 32;
const CHECKSUM_BYTES: usize = size_of::<u32>();

/// Maximum size of a backup in format 1. No release has written a larger one.
const FORMAT_1_BYTES_MAX: u64 = (1 << 30) + (16 << 20);

/// Maximum size of the manifest, which has a few certificates for each rotation of the CA.
const MANIFEST_BYTES_MAX: u64 = 16 << 20;

const WRONG_SECRET: &str = "the secret is wrong, or the backup was tampered with; use the secret that the datacenter \
                            had at the time of the backup. On its servers, `tribune backup secret -all` also prints \
                            the replaced ones";

/// An opened backup.
pub struct DatacenterBackup {
    /// What a snapshot lacks.
    pub manifest: BackupManifest,
    /// A snapshot archive. It yields only authentic bytes, and fails at the first that are damaged or missing.
    pub archive: Box<dyn BufRead + Send>,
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
        bytes.starts_with(FORMAT_PREFIX)
    }

    /// Begins a backup, and returns the writer for its archive.
    pub fn create<W: Write>(
        mut output: W,
        manifest: &BackupManifest,
        secret: &BackupSecret,
    ) -> anyhow::Result<SegmentWriter<W>> {
        let salt: [u8; SALT_BYTES] = rand::random();
        let salted = [FORMAT_2_LINE, &salt].concat();
        let header = [salted.as_slice(), &derive_check_value(&salted, secret)?].concat();
        output.write_all(&header)?;
        output.write_all(&crc32fast::hash(&header).to_le_bytes())?;

        let mut content = SegmentWriter::new(output, derive_key(&salted, secret)?);
        serde_json::to_writer(&mut content, manifest)?;
        content.write_all(b"\n")?;
        Ok(content)
    }

    /// Opens a backup of any release with the one of `secrets` that fits.
    pub fn open(mut input: impl Read + Send + 'static, secrets: &[BackupSecret]) -> anyhow::Result<Self> {
        let mut line = Vec::new();
        input.by_ref().take(FORMAT_2_LINE.len() as u64).read_to_end(&mut line)?;
        let mut content: Box<dyn BufRead + Send> = match line.as_slice() {
            FORMAT_1_LINE => Box::new(Cursor::new(decrypt_format_1(&mut input, secrets)?)),
            FORMAT_2_LINE => {
                let key = read_format_2_header(&mut input, secrets)?;
                Box::new(BufReader::new(ArchiveChunkReader::new(DecryptedSegments::new(input, key))))
            }
            _ => bail!(
                "the file is damaged, is from a later version, or was not written by `tribune backup save`. For a \
                 snapshot, use `tribune snapshot restore`"
            ),
        };

        let mut manifest = Vec::new();
        content.by_ref().take(MANIFEST_BYTES_MAX).read_until(b'\n', &mut manifest)?;
        Ok(Self { manifest: serde_json::from_slice(&manifest).context(DAMAGED)?, archive: content })
    }
}

/// Reads the header after its format line, and returns the key of the content.
fn read_format_2_header(input: &mut dyn Read, secrets: &[BackupSecret]) -> anyhow::Result<LessSafeKey> {
    let mut header = FORMAT_2_LINE.to_vec();
    input.take((2 * SALT_BYTES + CHECKSUM_BYTES) as u64).read_to_end(&mut header)?;
    let (salted, check_value) = without_checksum(&header)?.split_last_chunk::<SALT_BYTES>().context(DAMAGED)?;
    for secret in secrets {
        if derive_check_value(salted, secret)? == *check_value {
            return derive_key(salted, secret);
        }
    }
    bail!(WRONG_SECRET)
}

/// Reads a file after its format line, and returns its content.
fn decrypt_format_1(input: &mut dyn Read, secrets: &[BackupSecret]) -> anyhow::Result<Vec<u8>> {
    let mut file = FORMAT_1_LINE.to_vec();
    input.take(FORMAT_1_BYTES_MAX).read_to_end(&mut file)?;
    let body = without_checksum(&file)?.strip_prefix(FORMAT_1_LINE).context(DAMAGED)?;
    let (nonce, sealed) = body.split_first_chunk::<NONCE_LEN>().context(DAMAGED)?;
    for secret in secrets {
        // A failed attempt overwrites its buffer.
        let mut content = sealed.to_vec();
        let key = derive_key(FORMAT_1_LINE, secret)?;
        if key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut content).is_ok() {
            content.truncate(sealed.len() - MAX_TAG_LEN);
            return Ok(content);
        }
    }
    bail!(WRONG_SECRET)
}

/// Verifies the checksum at the end of `bytes`, and returns what it covers.
fn without_checksum(bytes: &[u8]) -> anyhow::Result<&[u8]> {
    let (checked, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().context(DAMAGED)?;
    ensure!(crc32fast::hash(checked) == u32::from_le_bytes(*checksum), DAMAGED);
    Ok(checked)
}

/// Derives the key. The salt starts with the format line, which authenticates that.
fn derive_key(salt: &[u8], secret: &BackupSecret) -> anyhow::Result<LessSafeKey> {
    let extracted = Salt::new(HKDF_SHA256, salt).extract(secret.expose_secret().as_bytes());
    let material = extracted.expand(&[], &AES_256_GCM).map_err(|_| anyhow!("failed to derive the backup key"))?;
    Ok(LessSafeKey::new(UnboundKey::from(material)))
}

/// Derives a value that identifies the secret of one file, and says nothing about its key.
fn derive_check_value(salt: &[u8], secret: &BackupSecret) -> anyhow::Result<[u8; SALT_BYTES]> {
    let extracted = Salt::new(HKDF_SHA256, salt).extract(secret.expose_secret().as_bytes());
    let mut value = [0; SALT_BYTES];
    let derived = extracted.expand(&[b"check value"], HKDF_SHA256).and_then(|material| material.fill(&mut value));
    derived.map_err(|_| anyhow!("failed to derive the check value of the backup secret"))?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::generate_backup_secret;

    fn read(bytes: &[u8], secrets: &[BackupSecret]) -> anyhow::Result<(BackupManifest, Vec<u8>)> {
        let mut backup = DatacenterBackup::open(Cursor::new(bytes.to_vec()), secrets)?;
        let mut archive = Vec::new();
        backup.archive.read_to_end(&mut archive)?;
        Ok((backup.manifest, archive))
    }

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
        let secret = generate_backup_secret();
        let save = || {
            let mut bytes = Vec::new();
            let mut archive = DatacenterBackup::create(&mut bytes, &manifest, &secret).unwrap();
            archive.write_all(b"PRIVATE\nstate").unwrap();
            archive.finish().unwrap();
            bytes
        };
        let bytes = save();
        assert!(!String::from_utf8_lossy(&bytes).contains("PRIVATE"));
        assert_ne!(bytes, save());

        let copied = BackupSecret::parse(&format!(" {}\r\n", secret.expose_secret())).unwrap();
        let secrets = [generate_backup_secret(), copied];
        let (opened, archive) = read(&bytes, &secrets).unwrap();
        assert!(archive == b"PRIVATE\nstate" && opened.ca == manifest.ca);

        let failure = |bytes: &[u8], secrets| read(bytes, secrets).map(drop).unwrap_err().to_string();
        assert!(failure(&bytes, &secrets[..1]).contains("the secret is wrong"));
        for position in 0..bytes.len() {
            assert!(failure(&bytes[..position], &secrets).contains("damaged"), "{position}");
            let mut changed = bytes.clone();
            changed[position] ^= 1;
            assert!(failure(&changed, &secrets).contains("damaged"), "{position}");
        }
    }
}
