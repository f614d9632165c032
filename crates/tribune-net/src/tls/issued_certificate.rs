//! Certificates that servers give to client agents which have none (`auto_encrypt`).
//!
//! ```text
//!   CA (ca_file) ─▶ server.dc1.consul ─▶ client.dc1.consul      the agent shows the last two
//! ```
//!
//! A server signs them with the key of its own certificate, which the agent shows behind its own. So nodes trust no CA
//! but that of `ca_file`, and every server can check them at once (for HTTPS, see `agent_ca.rs`). Such a certificate
//! makes its holder a client agent of the server's datacenter and nothing else, for a few days, and counts only on the
//! port between the nodes of that datacenter.

use std::fmt;
use std::sync::Arc;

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

/// For how many days a client agent may use such a certificate. It asks for the next one after half of them.
pub const ISSUED_DAYS: u32 = 3;

/// Most certificates that are taken from a server: the agent's own, the server's, and those of CAs behind that.
const CHAIN_LENGTH_MAX: usize = 10;

/// The kinds of keys that servers have, and what they sign with them.
static ALGORITHMS: [(SignatureScheme, &rcgen::SignatureAlgorithm); 4] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
    (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
    (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
];

/// A new key of a client agent, for which it asks for a certificate. It never leaves the agent.
pub struct AgentKey(KeyPair);

impl AgentKey {
    /// Makes one.
    pub fn generate() -> Result<Self, AuthorityError> {
        ca::fresh_key().map(Self)
    }

    /// The public half, as a `SubjectPublicKeyInfo` in DER.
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
    /// Gives a client agent of this datacenter a certificate for its public key. Returns it in DER, with our own and those
    /// of CAs behind it.
    pub fn issue_certificate(
        &self,
        datacenter: &DatacenterName,
        public_key: &[u8],
    ) -> Result<Vec<Vec<u8>>, AuthorityError> {
        let own = self.own_certificate();
        let own = own.ok_or_else(|| AuthorityError::Failed("this server has no certificate itself".to_owned()))?;
        let public_key = SubjectPublicKeyInfo::from_der(public_key).map_err(ca::generation_error)?;
        let request = CertificateRequest::new(CertificateHolder::Client, datacenter.clone(), self.domain());
        let mut params = ca::node_params(&CertificateRequest { days: ISSUED_DAYS, ..request })?;
        // Nobody can vouch for longer than others vouch for him.
        if let Some(expiry) = self.expiry().filter(|expiry| *expiry < params.not_after) {
            params.not_after = expiry.into();
        }
        let issuer = Issuer::from_ca_cert_der(&own.cert[0], OwnKey::new(&own)?).map_err(ca::generation_error)?;
        let issued = params.signed_by(&public_key, &issuer).map_err(ca::generation_error)?;
        Ok(std::iter::once(issued.der()).chain(&own.cert).map(|certificate| certificate.to_vec()).collect())
    }

    /// Shows from now on the certificate that a server has given for this key.
    pub fn install_certificate(&self, key: &AgentKey, chain: Vec<Vec<u8>>) -> Result<(), AuthorityError> {
        let unusable = |why: String| AuthorityError::Failed(format!("the server's answer cannot be used: {why}"));
        if !(1..=CHAIN_LENGTH_MAX).contains(&chain.len()) {
            return Err(unusable(format!("it holds {} certificates", chain.len())));
        }
        let private_key = PrivateKeyDer::try_from(key.0.serialize_der()).map_err(|why| unusable(why.to_owned()))?;
        let private_key = self.provider().key_provider.load_private_key(private_key);
        let private_key = private_key.map_err(|error| unusable(error.to_string()))?;
        let own = CertifiedKey::new(chain.into_iter().map(CertificateDer::from).collect(), private_key);
        own.keys_match().map_err(|error| unusable(error.to_string()))?;
        self.replace_issued(own).map_err(|error| unusable(error.why))
    }

    /// Shows the issued certificate of `other` from now on, if ours is missing or expires earlier.
    pub fn copy_newer_certificate(&self, other: &Self) {
        if let Some(certificate) = other.own_certificate().filter(|_| self.expiry() < other.expiry()) {
            // It was parsed when `other` installed it.
            let _ = self.replace_issued(CertifiedKey::clone(&certificate));
        }
    }
}

/// The key of our own certificate, in the form in which certificates are signed with it.
struct OwnKey {
    signer: Box<dyn Signer>,
    algorithm: &'static rcgen::SignatureAlgorithm,
    public_key: Vec<u8>,
}

impl OwnKey {
    fn new(own: &Arc<CertifiedKey>) -> Result<Self, AuthorityError> {
        let signer = |(scheme, algorithm)| Some((own.key.choose_scheme(&[scheme])?, algorithm));
        let unusable = || AuthorityError::Failed("the key of this server cannot sign: make an EC P-256 key".to_owned());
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

/// Whether the holder of the `server` certificate has made the holder of the other one a client agent of this
/// datacenter, and that still holds. Whether the former is genuine, and one of a server, is asked elsewhere.
pub(crate) fn is_issued_by(
    certificate: &[u8],
    server: &[u8],
    (datacenter, domain): (&DatacenterName, &str),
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
