//! Finds the CA with which Consul signs the certificates of `auto_encrypt`. It is not part of an import, because its
//! key must stay out of the log.

use std::io::Read;

use super::stream::read_records;
use crate::ArchiveError;
use crate::read::read_files;

/// The record types of a root, and of the state of Consul's built-in provider.
const ROOT: u8 = 13;
const PROVIDER_STATE: u8 = 14;

/// The active Connect CA of a datacenter, as PEM.
#[derive(Default)]
pub struct ConnectCa {
    /// The UUID in the trust domain.
    pub cluster_id: String,
    /// The certificate that clients trust.
    pub root: String,
    /// Intermediate and cross-signed certificates, oldest first.
    pub intermediates: Vec<String>,
    /// The certificate that signs: the root in the primary datacenter, and an intermediate in the others.
    pub signer: String,
    /// Its private key.
    pub key: String,
}

impl ConnectCa {
    /// Reads an archive of Consul. Returns `None` if there is no CA, or if another provider, such as Vault, has its key.
    pub fn read(archive: impl Read) -> Result<Option<Self>, ArchiveError> {
        let mut active = Self::default();
        let mut signers: Vec<(String, String)> = Vec::new();
        read_files(archive, &mut |state| {
            read_records(state, &mut |record| {
                if ![ROOT, PROVIDER_STATE].contains(&record.record_type) {
                    return Ok(());
                }
                let fields = record.value.fields("the record")?;
                if record.record_type == PROVIDER_STATE {
                    let is_primary = fields.text("IntermediateCert")?.is_empty();
                    let certificate = fields.string(if is_primary { "RootCert" } else { "IntermediateCert" })?;
                    signers.push((certificate, fields.string("PrivateKey")?));
                } else if fields.flag("Active")? {
                    active.cluster_id = fields.string("ExternalTrustDomain")?;
                    active.root = fields.string("RootCert")?;
                    active.intermediates = fields.strings("IntermediateCerts")?;
                }
                Ok(())
            })
        })?;

        // The state of an earlier provider may have remained.
        let mut newest_first = active.intermediates.iter().rev().chain(std::iter::once(&active.root));
        let found = newest_first.find_map(|wanted| signers.iter().find(|(signer, _)| signer.trim() == wanted.trim()));
        let Some((signer, key)) = found.cloned() else { return Ok(None) };
        Ok(Some(Self { signer, key, ..active }))
    }
}
