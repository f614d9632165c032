//! Token parsing and signature verification against a set of keys.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jsonwebtoken::Algorithm;
use serde::Deserialize;
use serde_json::Value;
use tribune_core::acl::JwtAlgorithm;

use crate::jwt::key::VerificationKey;
use crate::jwt::verifier::Error;

/// A parsed token. None of it is trusted yet.
pub(crate) struct SignedToken<'a> {
    text: &'a str,
    /// The signed part: header and claims.
    message: &'a str,
    algorithm: String,
    key_id: Option<String>,
    signature: &'a str,
}

/// The result of verifying a signature against a set of keys.
#[derive(Debug, PartialEq)]
pub(crate) enum SignatureVerdict {
    /// One of the keys signed the token. Contains the claims.
    Genuine(Value),
    /// No key matches and the token names none of them, so a newer key may exist.
    OfUnknownKey,
    /// The key that the token names did not sign it.
    Forged,
}

/// The header fields that matter here. jsonwebtoken's `Header` also checks the types of unused fields, such as `nonce`,
/// and its `decode` accepts `b64` as a critical extension.
#[derive(Deserialize)]
struct TokenHeader {
    alg: String,
    kid: Option<String>,
    /// Extensions that the recipient must understand. None is supported.
    crit: Option<Value>,
}

impl<'a> SignedToken<'a> {
    /// Parses a token.
    pub(crate) fn parse(token: &'a str) -> Result<Self, Error> {
        let malformed = |reason: &'static str| Error::Malformed(reason);
        let parts: Vec<&str> = token.splitn(4, '.').collect();
        let [header, claims, signature] = parts[..] else { return Err(malformed("expected three parts")) };
        let decode = |part: &str| BASE64_URL_SAFE_NO_PAD.decode(part).map_err(|_| malformed("invalid base64"));
        let header_json = decode(header)?;
        let TokenHeader { alg, kid, crit } =
            serde_json::from_slice(&header_json).map_err(|_| malformed("invalid header"))?;
        if crit.is_some() {
            return Err(malformed("unsupported critical header extension"));
        }
        decode(signature)?;

        let message = &token[..header.len() + 1 + claims.len()];
        Ok(Self { text: token, message, algorithm: alg, key_id: kid, signature })
    }

    /// Verifies the signature against `keys` with one of the `allowed` algorithms.
    pub(crate) fn verify(&self, keys: &[VerificationKey], allowed: &[JwtAlgorithm]) -> SignatureVerdict {
        if !allowed.iter().any(|allowed| allowed.as_str() == self.algorithm) {
            return SignatureVerdict::Forged;
        }
        let Ok(algorithm) = self.algorithm.parse::<Algorithm>() else { return SignatureVerdict::Forged };

        let is_candidate = |key: &&VerificationKey| key.id.is_none() || self.key_id.is_none() || key.id == self.key_id;
        let mut candidates = keys.iter().filter(is_candidate).peekable();
        let names_key = self.key_id.is_some() && candidates.peek().is_some();
        if candidates.any(|key| key.verifies(algorithm, self.message, self.signature)) {
            // The signature is verified, and the caller validates the claims.
            let claims = jsonwebtoken::dangerous::insecure_decode_claims::<Value>(self.text);
            return claims.map_or(SignatureVerdict::Forged, SignatureVerdict::Genuine);
        }
        if names_key { SignatureVerdict::Forged } else { SignatureVerdict::OfUnknownKey }
    }
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use jsonwebtoken::EncodingKey;
    use serde_json::json;

    use super::*;

    /// Signs a token with ES256, whatever its header says, and verifies it.
    fn verdict_of(header: &Value, claims: &Value) -> Result<SignatureVerdict, Error> {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let private = EncodingKey::from_ec_der(&pair.serialize_der());
        let message = [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = jsonwebtoken::crypto::sign(message.as_bytes(), &private, Algorithm::ES256).unwrap();
        let text = format!("{message}.{signature}");
        let keys = VerificationKey::parse_pem(&pair.public_key_pem());
        let token = SignedToken::parse(&text)?;
        Ok(token.verify(&keys, &JwtAlgorithm::ALL))
    }

    #[test]
    fn unused_header_fields_may_have_any_type() {
        for name in ["typ", "cty", "jwk", "x5c", "nonce", "zip", "b64", "version"] {
            let mut header = json!({"alg": "ES256"});
            header[name] = json!(7);
            assert_eq!(verdict_of(&header, &json!({})), Ok(SignatureVerdict::Genuine(json!({}))), "{name}");
        }
    }

    #[test]
    fn critical_extensions_are_rejected() {
        for crit in [json!(["b64"]), json!(["exp"]), json!([]), json!("b64")] {
            let verdict = verdict_of(&json!({"alg": "ES256", "crit": crit, "b64": true}), &json!({}));
            assert_eq!(verdict, Err(Error::Malformed("unsupported critical header extension")), "{crit}");
        }
    }

    #[test]
    fn unsupported_algorithms_count_as_forgery() {
        for name in ["none", "HS256", "EdDSA", "ES512", "es256"] {
            assert_eq!(verdict_of(&json!({"alg": name}), &json!({})), Ok(SignatureVerdict::Forged), "{name}");
        }
    }

    #[test]
    fn claims_are_left_to_the_caller() {
        for claims in [json!({"exp": 1, "aud": "other"}), json!({"sub": 7, "nbf": "soon"}), json!(7)] {
            assert_eq!(verdict_of(&json!({"alg": "ES256"}), &claims), Ok(SignatureVerdict::Genuine(claims)));
        }
    }
}
