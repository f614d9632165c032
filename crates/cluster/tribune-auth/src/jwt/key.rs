//! Public keys, parsed from PEM and from JSON Web Keys.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, EcdsaVerificationAlgorithm, RSA_PKCS1_2048_8192_SHA256,
    RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512, RSA_PSS_2048_8192_SHA256, RSA_PSS_2048_8192_SHA384,
    RSA_PSS_2048_8192_SHA512, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde::Deserialize;
use tribune_core::acl::JwtAlgorithm;
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384};
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::{PublicKey, RSAPublicKey};
use x509_parser::x509::SubjectPublicKeyInfo;

/// Maximum number of keys per source. Large providers publish about ten.
const KEYS_MAX: usize = 100;

/// A public key that verifies signatures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VerificationKey {
    /// The key ID (`kid`) by which tokens refer to it.
    pub(crate) id: Option<String>,
    /// The only algorithm that the key may be used with, if specified.
    algorithm: Option<String>,
    material: KeyMaterial,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum KeyMaterial {
    /// Big-endian integers without leading zeros.
    Rsa { modulus: Vec<u8>, exponent: Vec<u8> },
    /// An uncompressed point.
    P256(Vec<u8>),
    /// An uncompressed point.
    P384(Vec<u8>),
}

/// A signature verification algorithm.
enum SignatureScheme {
    Rsa(&'static RsaParameters),
    P256(&'static EcdsaVerificationAlgorithm),
    P384(&'static EcdsaVerificationAlgorithm),
}

/// A key in a JSON Web Key Set. Unsupported key types have other fields.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct JsonWebKey {
    kty: String,
    kid: Option<String>,
    alg: Option<String>,
    r#use: Option<String>,
    crv: String,
    n: String,
    e: String,
    x: String,
    y: String,
}

#[derive(Deserialize)]
struct JsonWebKeySet {
    keys: Vec<serde_json::Value>,
}

impl VerificationKey {
    /// Parses the public keys and certificates in PEM text. Other blocks are ignored.
    pub(crate) fn parse_pem(text: &str) -> Vec<Self> {
        let blocks = Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok).take(KEYS_MAX);
        let material = blocks.filter_map(|block| match block.label.as_str() {
            "PUBLIC KEY" => KeyMaterial::from_public_key(&SubjectPublicKeyInfo::from_der(&block.contents).ok()?.1),
            "CERTIFICATE" => KeyMaterial::from_public_key(block.parse_x509().ok()?.public_key()),
            "RSA PUBLIC KEY" => Some(KeyMaterial::from_rsa(&RSAPublicKey::from_der(&block.contents).ok()?.1)),
            _ => None,
        });
        material.map(|material| Self { id: None, algorithm: None, material }).collect()
    }

    /// Parses the signature keys of supported types from a JSON Web Key Set.
    pub(crate) fn parse_set(json: &[u8]) -> Result<Vec<Self>, serde_json::Error> {
        let set: JsonWebKeySet = serde_json::from_slice(json)?;
        let keys = set.keys.into_iter().filter_map(|key| Self::from_jwk(serde_json::from_value(key).ok()?));
        Ok(keys.take(KEYS_MAX).collect())
    }

    fn from_jwk(key: JsonWebKey) -> Option<Self> {
        if key.r#use.is_some_and(|purpose| purpose != "sig") {
            return None;
        }

        let decode = |text: &str| BASE64_URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok();
        let point = |bytes: usize| {
            let x = decode(&key.x)?;
            let y = decode(&key.y)?;
            (x.len() == bytes && y.len() == bytes).then(|| [&[4], x.as_slice(), &y].concat())
        };

        let material = match (key.kty.as_str(), key.crv.as_str()) {
            ("RSA", _) => KeyMaterial::rsa(&decode(&key.n)?, &decode(&key.e)?),
            ("EC", "P-256") => KeyMaterial::P256(point(32)?),
            ("EC", "P-384") => KeyMaterial::P384(point(48)?),
            _ => return None,
        };
        Some(Self { id: key.kid, algorithm: key.alg, material })
    }

    /// Returns whether `signature` is a valid signature of `message` by this key.
    pub(crate) fn verifies(&self, algorithm: JwtAlgorithm, message: &[u8], signature: &[u8]) -> bool {
        if self.algorithm.as_ref().is_some_and(|only| only != algorithm.as_str()) {
            return false;
        }
        match (&self.material, scheme_of(algorithm)) {
            (KeyMaterial::Rsa { modulus, exponent }, SignatureScheme::Rsa(scheme)) => {
                RsaPublicKeyComponents { n: modulus, e: exponent }.verify(scheme, message, signature).is_ok()
            }
            (KeyMaterial::P256(point), SignatureScheme::P256(scheme))
            | (KeyMaterial::P384(point), SignatureScheme::P384(scheme)) => {
                UnparsedPublicKey::new(scheme, point).verify(message, signature).is_ok()
            }
            _ => false,
        }
    }
}

impl KeyMaterial {
    fn from_public_key(key: &SubjectPublicKeyInfo<'_>) -> Option<Self> {
        match key.parsed().ok()? {
            PublicKey::RSA(key) => Some(Self::from_rsa(&key)),
            PublicKey::EC(point) => {
                let curve = key.algorithm.parameters.as_ref()?.as_oid().ok()?;
                let is_uncompressed = point.data().first() == Some(&4);
                match point.data().to_vec() {
                    point if is_uncompressed && curve == OID_EC_P256 => Some(Self::P256(point)),
                    point if is_uncompressed && curve == OID_NIST_EC_P384 => Some(Self::P384(point)),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    fn from_rsa(key: &RSAPublicKey<'_>) -> Self {
        Self::rsa(key.modulus, key.exponent)
    }

    fn rsa(modulus: &[u8], exponent: &[u8]) -> Self {
        let strip = |number: &[u8]| number.iter().copied().skip_while(|byte| *byte == 0).collect();
        Self::Rsa { modulus: strip(modulus), exponent: strip(exponent) }
    }
}

fn scheme_of(algorithm: JwtAlgorithm) -> SignatureScheme {
    match algorithm {
        JwtAlgorithm::Rs256 => SignatureScheme::Rsa(&RSA_PKCS1_2048_8192_SHA256),
        JwtAlgorithm::Rs384 => SignatureScheme::Rsa(&RSA_PKCS1_2048_8192_SHA384),
        JwtAlgorithm::Rs512 => SignatureScheme::Rsa(&RSA_PKCS1_2048_8192_SHA512),
        JwtAlgorithm::Ps256 => SignatureScheme::Rsa(&RSA_PSS_2048_8192_SHA256),
        JwtAlgorithm::Ps384 => SignatureScheme::Rsa(&RSA_PSS_2048_8192_SHA384),
        JwtAlgorithm::Ps512 => SignatureScheme::Rsa(&RSA_PSS_2048_8192_SHA512),
        JwtAlgorithm::Es256 => SignatureScheme::P256(&ECDSA_P256_SHA256_FIXED),
        JwtAlgorithm::Es384 => SignatureScheme::P384(&ECDSA_P384_SHA384_FIXED),
    }
}
