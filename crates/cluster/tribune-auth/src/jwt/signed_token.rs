//! Token parsing and signature verification against a set of keys.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde_json::Value;
use tribune_core::acl::JwtAlgorithm;

use crate::jwt::key::VerificationKey;
use crate::jwt::verifier::Error;

/// A parsed token. None of it is trusted yet.
pub(crate) struct SignedToken<'a> {
    /// The signed part: header and claims.
    message: &'a str,
    algorithm: String,
    key_id: Option<String>,
    claims: &'a str,
    signature: Vec<u8>,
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
        let message = &token[..header.len() + 1 + claims.len()];
        Ok(Self { message, algorithm: alg, key_id: kid, claims, signature: decode(signature)? })
    }

    /// Verifies the signature against `keys` with one of the `allowed` algorithms.
    pub(crate) fn verify(&self, keys: &[VerificationKey], allowed: &[JwtAlgorithm]) -> SignatureVerdict {
        let Some(algorithm) = allowed.iter().copied().find(|allowed| allowed.as_str() == self.algorithm) else {
            return SignatureVerdict::Forged;
        };
        let is_candidate = |key: &&VerificationKey| key.id.is_none() || self.key_id.is_none() || key.id == self.key_id;
        let mut candidates = keys.iter().filter(is_candidate).peekable();
        let names_key = self.key_id.is_some() && candidates.peek().is_some();
        if candidates.any(|key| key.verifies(algorithm, self.message.as_bytes(), &self.signature)) {
            let claims = BASE64_URL_SAFE_NO_PAD.decode(self.claims).ok();
            let claims = claims.and_then(|json| serde_json::from_slice(&json).ok());
            return claims.map_or(SignatureVerdict::Forged, SignatureVerdict::Genuine);
        }
        if names_key { SignatureVerdict::Forged } else { SignatureVerdict::OfUnknownKey }
    }
}

#[cfg(test)]
mod fuzz;
