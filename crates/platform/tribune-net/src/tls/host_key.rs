//! The key with which an enrolled host proves who it is. Its record has the public key.
//!
//! The host presents it as a self-signed client certificate, so the proof is the TLS handshake's signature. That cannot
//! be replayed or relayed, and a server that has seen it learns nothing. Such a connection has no role: it may make only
//! the calls that need no certificate.

use std::fmt;
use std::sync::Arc;

use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PublicKeyData as _};
use rustls::sign::CertifiedKey;
use rustls_pki_types::PrivateKeyDer;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tribune_core::acl::{HostCredential, HostPublicKey, SecretHash, TokenSecret};
use tribune_trust_store::crypto_provider;
use x509_parser::parse_x509_certificate;

use crate::tls::ca::{self, AuthorityError};

/// The common name that marks a certificate as the container of a host's key. Nothing else in it has any meaning.
const COMMON_NAME: &str = "Tribune host key";

/// Separates the derivation of the token from any other use of the key.
const TOKEN_CONTEXT: &str = "tribune host token";

/// Maximum size of a public key, which the log stores. One for P-256 has 91 bytes.
const PUBLIC_KEY_BYTES_MAX: usize = 128;

/// A host's key pair. It is serialized as PEM, and only for the host's own disk.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostKey {
    pair: Arc<KeyPair>,
    pub(crate) certificate: Arc<CertifiedKey>,
}

impl HostKey {
    /// Generates the key of a new host.
    pub fn generate() -> Result<Self, AuthorityError> {
        Self::new(ca::fresh_key()?)
    }

    fn new(pair: KeyPair) -> Result<Self, AuthorityError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, COMMON_NAME);
        let certificate = params.self_signed(&pair).map_err(ca::generation_error)?;

        let private_key = PrivateKeyDer::Pkcs8(pair.serialize_der().into());
        let certificate = CertifiedKey::from_der(vec![certificate.into()], private_key, &crypto_provider());
        let certificate = certificate.map_err(|error| AuthorityError::Failed(error.to_string()))?;
        Ok(Self { pair: Arc::new(pair), certificate: Arc::new(certificate) })
    }

    /// Returns the secret of the host's token. It reveals nothing about the key.
    pub fn token(&self) -> TokenSecret {
        let digest = Sha256::new().chain_update(TOKEN_CONTEXT).chain_update(self.pair.serialized_der()).finalize();
        TokenSecret::for_host(std::array::from_fn(|at| digest[at]))
    }

    /// Returns what the servers store about this key.
    pub fn credential(&self) -> HostCredential {
        HostCredential { key: HostPublicKey(self.pair.subject_public_key_info()), token: SecretHash::of(&self.token()) }
    }
}

impl TryFrom<String> for HostKey {
    type Error = AuthorityError;

    fn try_from(pem: String) -> Result<Self, AuthorityError> {
        Self::new(KeyPair::from_pem(&pem).map_err(ca::generation_error)?)
    }
}

impl From<HostKey> for String {
    fn from(key: HostKey) -> Self {
        key.pair.serialize_pem()
    }
}

impl fmt::Debug for HostKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostKey").finish_non_exhaustive()
    }
}

/// Returns the key in a certificate that is marked as a host's. Anyone can make one, so its names must be ignored.
pub(crate) fn presented_host_key(certificate: &[u8]) -> Option<HostPublicKey> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let is_marked = parsed.subject().iter_common_name().any(|name| name.as_slice() == COMMON_NAME.as_bytes());
    let key = parsed.public_key().raw;
    (is_marked && key.len() <= PUBLIC_KEY_BYTES_MAX).then(|| HostPublicKey(key.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_key_has_the_same_credential_and_presents_it() {
        let key = HostKey::generate().unwrap();
        let stored = HostKey::try_from(String::from(key.clone())).unwrap();
        assert_eq!(stored.credential(), key.credential());
        assert_eq!(presented_host_key(&stored.certificate.cert[0]), Some(key.credential().key));
        assert!(key.token().is_of_host() && key.token() != HostKey::generate().unwrap().token());
    }
}
