//! Verifies tokens that were mutated after signing, which must fail, and before signing, which reaches the claims.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};

use super::*;
use crate::fuzzer::fuzz_target;

#[test]
fn fuzz_jwt_forgery() {
    let keys = VerificationKey::parse_pem(include_str!("../../../testdata/rsa_public_key.pem"));
    let signed: Vec<&str> = include_str!("../../../testdata/rsa_tokens.txt").lines().collect();
    fuzz_target!(&signed, ". = e30 é", |bytes| {
        let text = String::from_utf8_lossy(bytes);
        let Ok(token) = SignedToken::parse(&text) else { return false };
        let is_genuine = matches!(token.verify(&keys, &JwtAlgorithm::ALL), SignatureVerdict::Genuine(_));
        assert_eq!(is_genuine, signed.iter().any(|signed| **signed == *text));
        true
    });
}

#[test]
fn fuzz_jwt_content() {
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let random = SystemRandom::new();
    let keys = VerificationKey::parse_pem(&pair.public_key_pem());
    let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &pair.serialize_der()).unwrap();
    let seeds = [r#"{"alg":"ES256","kid":"a","typ":"JWT"}.{"sub":"ann","aud":["a","b"],"exp":1800000000}"#];
    fuzz_target!(seeds, "none HS256 ES384 RS256 crit null \\u0041 1e999", |bytes| {
        let parts: Vec<&[u8]> = bytes.splitn(2, |byte| *byte == b'.').collect();
        let [header, claims] = parts[..] else { return false };
        let message = [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join(".");
        let signature = BASE64_URL_SAFE_NO_PAD.encode(pair.sign(&random, message.as_bytes()).unwrap());
        let text = format!("{message}.{signature}");
        let Ok(token) = SignedToken::parse(&text) else { return false };
        let expected = if token.algorithm == "ES256" { serde_json::from_slice::<Value>(claims).ok() } else { None };
        let verified = match token.verify(&keys, &JwtAlgorithm::ALL) {
            SignatureVerdict::Genuine(claims) => Some(claims),
            SignatureVerdict::OfUnknownKey | SignatureVerdict::Forged => None,
        };
        assert_eq!(verified, expected);
        verified.is_some()
    });
}
