//! Public keys, parsed from PEM and from JSON Web Keys.

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyAlgorithm, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use serde::Deserialize;
use serde_json::{Map, Value};
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384};
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::{PublicKey, RSAPublicKey};
use x509_parser::x509::SubjectPublicKeyInfo;

/// Maximum number of keys per source. Large providers publish about ten.
const KEYS_MAX: usize = 100;

/// A public key that verifies signatures: RSA, P-256 or P-384, and never a shared secret.
#[derive(Debug)]
pub(crate) struct VerificationKey {
    /// The key ID (`kid`) by which tokens refer to it.
    pub(crate) id: Option<String>,
    /// The only algorithm that the key may be used with, if specified.
    algorithm: Option<KeyAlgorithm>,
    material: DecodingKey,
}

/// A key set whose entries are parsed one by one. jsonwebtoken's `JwkSet` fails as a whole if one is malformed.
#[derive(Deserialize)]
struct JsonWebKeySet {
    keys: Vec<Value>,
}

impl VerificationKey {
    /// Parses the public keys and certificates in PEM text. Other blocks are ignored.
    ///
    /// jsonwebtoken's PEM parser reads only the first block, takes private keys and unsupported curves, and mistakes
    /// the key in a certificate for an Ed25519 key if the issuer has one.
    pub(crate) fn parse_pem(text: &str) -> Vec<Self> {
        let blocks = Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok).take(KEYS_MAX);
        let material = blocks.filter_map(|block| match block.label.as_str() {
            "PUBLIC KEY" => subject_key(&SubjectPublicKeyInfo::from_der(&block.contents).ok()?.1),
            "CERTIFICATE" => subject_key(block.parse_x509().ok()?.public_key()),
            "RSA PUBLIC KEY" => {
                let (_, key) = RSAPublicKey::from_der(&block.contents).ok()?;
                Some(rsa_key(key.modulus, key.exponent))
            }
            _ => None,
        });
        material.map(|material| Self { id: None, algorithm: None, material }).collect()
    }

    /// Parses the signature keys of supported types from a JSON Web Key Set.
    pub(crate) fn parse_set(json: &[u8]) -> Result<Vec<Self>, serde_json::Error> {
        let set: JsonWebKeySet = serde_json::from_slice(json)?;
        Ok(set.keys.iter().filter_map(parse_jwk).filter_map(Self::from_jwk).take(KEYS_MAX).collect())
    }

    fn from_jwk(jwk: Jwk) -> Option<Self> {
        if jwk.common.public_key_use.as_ref().is_some_and(|purpose| *purpose != PublicKeyUse::Signature) {
            return None;
        }

        let decoded = DecodingKey::from_jwk(&jwk).ok()?;
        let material = match (&jwk.algorithm, decoded.kind()) {
            (AlgorithmParameters::RSA(_), DecodingKeyKind::RsaModulusExponent { n, e }) => rsa_key(n, e),
            (AlgorithmParameters::EllipticCurve(key), DecodingKeyKind::SecretOrDer(point))
                if key.x.len() == key.y.len() =>
            {
                ec_key(&key.curve, point)?
            }
            _ => return None,
        };
        Some(Self { id: jwk.common.key_id, algorithm: jwk.common.key_algorithm, material })
    }

    /// Returns whether `signature`, in base64, is a valid signature of `message` by this key.
    pub(crate) fn verifies(&self, algorithm: Algorithm, message: &str, signature: &str) -> bool {
        if self.algorithm.is_some_and(|only| only != KeyAlgorithm::from(algorithm)) {
            return false;
        }
        // The error means that the algorithm is for another type of key.
        jsonwebtoken::crypto::verify(signature, message.as_bytes(), &self.material, algorithm).unwrap_or(false)
    }
}

/// Parses an entry of a key set. jsonwebtoken rejects base64 padding, which some providers send, and checks the types
/// of members that play no part in verification, such as `x5c`. Both are removed first.
fn parse_jwk(entry: &Value) -> Option<Jwk> {
    let mut members = Map::new();
    for (name, value) in entry.as_object()? {
        let value = match name.as_str() {
            "n" | "e" | "x" | "y" => Value::from(value.as_str()?.trim_end_matches('=')),
            "kty" | "crv" => Value::from(value.as_str()?),
            "kid" | "alg" | "use" => value.clone(),
            _ => continue,
        };
        members.insert(name.clone(), value);
    }
    serde_json::from_value(Value::Object(members)).ok()
}

fn subject_key(key: &SubjectPublicKeyInfo<'_>) -> Option<DecodingKey> {
    match key.parsed().ok()? {
        PublicKey::RSA(key) => Some(rsa_key(key.modulus, key.exponent)),
        PublicKey::EC(point) => match key.algorithm.parameters.as_ref()?.as_oid().ok()? {
            curve if curve == OID_EC_P256 => ec_key(&EllipticCurve::P256, point.data()),
            curve if curve == OID_NIST_EC_P384 => ec_key(&EllipticCurve::P384, point.data()),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the key for two big-endian integers. Strips leading zeros, with which no signature would verify.
fn rsa_key(modulus: &[u8], exponent: &[u8]) -> DecodingKey {
    let strip = |number: &[u8]| -> Vec<u8> { number.iter().copied().skip_while(|byte| *byte == 0).collect() };
    DecodingKey::from_rsa_raw_components(&strip(modulus), &strip(exponent))
}

/// Returns the key for an uncompressed point. A `DecodingKey` has no curve, so only its length ties it to an algorithm.
fn ec_key(curve: &EllipticCurve, point: &[u8]) -> Option<DecodingKey> {
    let coordinate_bytes = match curve {
        EllipticCurve::P256 => 32,
        EllipticCurve::P384 => 48,
        _ => return None,
    };
    let is_uncompressed = point.first() == Some(&4) && point.len() == 1 + 2 * coordinate_bytes;
    is_uncompressed.then(|| DecodingKey::from_ec_der(point))
}

#[cfg(test)]
mod tests;
