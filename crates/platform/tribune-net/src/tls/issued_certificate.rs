//! Certificates that servers issue to client agents that have none (`auto_encrypt`).
//!
//! ```text
//!   CA (ca_file) ─▶ server.dc1.consul ─▶ client.dc1.consul      the agent presents the last two
//! ```
//!
//! A server signs them with the key of its own certificate, which the agent presents after its own. Nodes therefore
//! trust only the CA in `ca_file`, and every server can verify them immediately (for HTTPS, see `agent_ca.rs`). Such a
//! certificate grants only the client agent role in the server's datacenter, lasts a few days, and is accepted only on
//! that datacenter's node-to-node port.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use rcgen::{Issuer, KeyPair, PublicKeyData, SubjectPublicKeyInfo};
use rustls::SignatureScheme;
use rustls::sign::{CertifiedKey, Signer};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tribune_core::DatacenterName;
use x509_parser::parse_x509_certificate;
use x509_parser::time::ASN1Time;

use crate::tls::ca::{self, AuthorityError, CertificateHolder, CertificateRequest};
use crate::tls::certificates::TlsCredentials;
use crate::tls::identity::{self, PeerRole};

/// Validity period of an issued certificate, in days. The agent renews it after half that time.
pub const ISSUED_DAYS: u32 = 3;

/// Maximum length of a chain received from a server: the agent's certificate, the server's, and any CAs.
const CHAIN_LENGTH_MAX: usize = 10;

/// The supported server key types and their signature algorithms.
static ALGORITHMS: [(SignatureScheme, &rcgen::SignatureAlgorithm); 4] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
    (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
    (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
];

/// A key pair for a client agent's certificate request. The private key never leaves the agent.
pub struct AgentKey(KeyPair);

impl AgentKey {
    /// Generates a new key pair.
    pub fn generate() -> Result<Self, AuthorityError> {
        ca::fresh_key().map(Self)
    }

    /// Returns the public key as a DER `SubjectPublicKeyInfo`.
    pub fn public_key(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }
}

impl fmt::Debug for AgentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgentKey").finish_non_exhaustive()
    }
}

impl TlsCredentials {
    /// Issues a client agent certificate for `public_key` in this datacenter. Returns it in DER, followed by this
    /// server's chain.
    pub fn issue_certificate(
        &self,
        datacenter: &DatacenterName,
        public_key: &[u8],
    ) -> Result<Vec<Vec<u8>>, AuthorityError> {
        let own = self.own_certificate();
        let own = own.ok_or_else(|| AuthorityError::Failed("this server has no certificate".to_owned()))?;
        let public_key = SubjectPublicKeyInfo::from_der(public_key).map_err(ca::generation_error)?;
        let request = CertificateRequest::new(CertificateHolder::Client, datacenter.clone(), self.domain());
        let mut params = ca::node_params(&CertificateRequest { days: ISSUED_DAYS, ..request })?;
        // A certificate must not outlive its issuer.
        if let Some(expiry) = self.expiry().filter(|expiry| *expiry < params.not_after) {
            params.not_after = expiry.into();
        }
        let issuer = Issuer::from_ca_cert_der(&own.cert[0], OwnKey::new(&own)?).map_err(ca::generation_error)?;
        let issued = params.signed_by(&public_key, &issuer).map_err(ca::generation_error)?;
        Ok(std::iter::once(issued.der()).chain(&own.cert).map(|certificate| certificate.to_vec()).collect())
    }

    /// Activates the certificate that a server issued for this key.
    pub fn install_certificate(&self, key: &AgentKey, chain: Vec<Vec<u8>>) -> Result<(), AuthorityError> {
        let unusable = |reason: String| AuthorityError::Failed(format!("invalid response from the server: {reason}"));
        if !(1..=CHAIN_LENGTH_MAX).contains(&chain.len()) {
            return Err(unusable(format!("it contains {} certificates", chain.len())));
        }
        let private_key =
            PrivateKeyDer::try_from(key.0.serialize_der()).map_err(|reason| unusable(reason.to_owned()))?;
        let private_key = self.provider().key_provider.load_private_key(private_key);
        let private_key = private_key.map_err(|error| unusable(error.to_string()))?;
        let own = CertifiedKey::new(chain.into_iter().map(CertificateDer::from).collect(), private_key);
        own.keys_match().map_err(|error| unusable(error.to_string()))?;
        self.replace_issued(own).map_err(|error| unusable(error.reason))
    }

    /// Returns the expiry of the server certificate that issued this node's.
    pub fn issuer_expiry(&self) -> Option<SystemTime> {
        let own = self.own_certificate()?;
        let (_, issuer) = parse_x509_certificate(own.cert.get(1)?).ok()?;
        Some(identity::system_time(issuer.validity().not_after.timestamp()))
    }
}

/// This node's private key, adapted for signing certificates with rcgen.
struct OwnKey {
    signer: Box<dyn Signer>,
    algorithm: &'static rcgen::SignatureAlgorithm,
    public_key: Vec<u8>,
}

impl OwnKey {
    fn new(own: &Arc<CertifiedKey>) -> Result<Self, AuthorityError> {
        let signer = |(scheme, algorithm)| Some((own.key.choose_scheme(&[scheme])?, algorithm));
        let unusable =
            || AuthorityError::Failed("this server's key cannot sign certificates: use an EC P-256 key".to_owned());
        let (signer, algorithm) = ALGORITHMS.into_iter().find_map(signer).ok_or_else(unusable)?;
        let (_, parsed) = parse_x509_certificate(&own.cert[0]).map_err(|_| unusable())?;
        Ok(Self { signer, algorithm, public_key: parsed.public_key().subject_public_key.data.to_vec() })
    }
}

impl PublicKeyData for OwnKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        self.algorithm
    }
}

impl rcgen::SigningKey for OwnKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

/// Returns whether `certificate` is a currently valid client agent certificate for this datacenter, signed by `server`.
/// The caller must verify `server` and its role.
pub(crate) fn is_issued_by(
    certificate: &[u8],
    server: &[u8],
    datacenter: &DatacenterName,
    domain: &str,
    now: UnixTime,
) -> bool {
    let claims = identity::certificate_claims(certificate, domain);
    let is_agent = |claim: &identity::PeerIdentity| {
        claim.role == PeerRole::Client && identity::is_same_datacenter(&claim.datacenter, datacenter.as_str())
    };
    let (Ok((_, issued)), Ok((_, server))) = (parse_x509_certificate(certificate), parse_x509_certificate(server))
    else {
        return false;
    };
    let now = i64::try_from(now.as_secs()).ok().and_then(|seconds| ASN1Time::from_timestamp(seconds).ok());
    !claims.is_empty()
        && claims.iter().all(is_agent)
        && !issued.is_ca()
        && now.is_some_and(|now| issued.validity().is_valid_at(now))
        && issued.verify_signature(Some(server.public_key())).is_ok()
}
