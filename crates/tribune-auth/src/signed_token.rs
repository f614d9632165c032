//! A token taken apart, and whether one of some keys has signed it.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde_json::Value;
use tribune_core::acl::JwtAlgorithm;

use crate::key::VerificationKey;
use crate::verifier::Error;

/// The parts of a token. Nothing in it is believed yet.
pub(crate) struct SignedToken<'a> {
    /// What is signed.
    message: &'a str,
    algorithm: String,
    key_id: Option<String>,
    claims: &'a str,
    signature: Vec<u8>,
}

/// What keys say about a signature.
#[derive(Debug, PartialEq)]
pub(crate) enum SignatureVerdict {
    /// One of them has made it. These are the claims.
    Genuine(Value),
    /// None of them has, but it names none of them either: there may be a newer one.
    OfUnknownKey,
    /// The key that it names has not made it.
    Forged,
}

#[derive(Deserialize)]
struct TokenHeader {
    alg: String,
    kid: Option<String>,
    /// What whoever reads the token must understand. Nothing of that kind is understood here.
    crit: Option<Value>,
}

impl<'a> SignedToken<'a> {
    /// Takes a token apart.
    pub(crate) fn parse(token: &'a str) -> Result<Self, Error> {
        let malformed = |why: &'static str| Error::Malformed(why);
        let parts: Vec<&str> = token.splitn(4, '.').collect();
        let [header, claims, signature] = parts[..] else { return Err(malformed("it must have three parts")) };
        let decode = |part: &str| BASE64_URL_SAFE_NO_PAD.decode(part).map_err(|_| malformed("it is not in base64"));
        let header_json = decode(header)?;
        let TokenHeader { alg, kid, crit } =
            serde_json::from_slice(&header_json).map_err(|_| malformed("its header cannot be read"))?;
        if crit.is_some() {
            return Err(malformed("its header asks for an extension that is not known here"));
        }
        let message = &token[..header.len() + 1 + claims.len()];
        Ok(Self { message, algorithm: alg, key_id: kid, claims, signature: decode(signature)? })
    }

    /// Whether one of these keys has signed it, in one of these ways.
    pub(crate) fn verify(&self, keys: &[VerificationKey], allowed: &[JwtAlgorithm]) -> SignatureVerdict {
        let Some(algorithm) = allowed.iter().copied().find(|allowed| allowed.as_str() == self.algorithm) else {
            return SignatureVerdict::Forged;
        };
        let is_meant = |key: &&VerificationKey| key.id.is_none() || self.key_id.is_none() || key.id == self.key_id;
        let mut meant = keys.iter().filter(is_meant).peekable();
        let names_key = self.key_id.is_some() && meant.peek().is_some();
        if meant.any(|key| key.verifies(algorithm, self.message.as_bytes(), &self.signature)) {
            let claims = BASE64_URL_SAFE_NO_PAD.decode(self.claims).ok();
            let claims = claims.and_then(|json| serde_json::from_slice(&json).ok());
            return claims.map_or(SignatureVerdict::Forged, SignatureVerdict::Genuine);
        }
        if names_key { SignatureVerdict::Forged } else { SignatureVerdict::OfUnknownKey }
    }
}
