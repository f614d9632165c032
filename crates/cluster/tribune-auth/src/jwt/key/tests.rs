//! Tests of which keys are accepted, especially where jsonwebtoken alone would decide differently.

use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE, BASE64_URL_SAFE_NO_PAD};
use jsonwebtoken::EncodingKey;
use rcgen::{
    CertificateParams, Issuer, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ECDSA_P521_SHA512,
    PKCS_ED25519,
};
use serde_json::json;

use super::*;

const RSA_PEM: &str = include_str!("../../../testdata/rsa_public_key.pem");

fn parse_entries(entries: &[Value]) -> Vec<VerificationKey> {
    VerificationKey::parse_set(json!({"keys": entries}).to_string().as_bytes()).unwrap()
}

fn jwk_of(pem: &str) -> Value {
    let keys = VerificationKey::parse_pem(pem);
    serde_json::to_value(Jwk::from_decoding_key(&keys[0].material, None).unwrap()).unwrap()
}

fn with_member(jwk: &Value, name: &str, value: Value) -> Value {
    let mut jwk = jwk.clone();
    jwk[name] = value;
    jwk
}

fn decode_member(jwk: &Value, name: &str) -> Vec<u8> {
    BASE64_URL_SAFE_NO_PAD.decode(jwk[name].as_str().unwrap()).unwrap()
}

/// Returns whether one of `keys` verifies the RS256 token that belongs to `RSA_PEM`.
fn verifies_rs256(keys: &[VerificationKey]) -> bool {
    let token = include_str!("../../../testdata/rsa_tokens.txt").lines().next().unwrap();
    let (message, signature) = token.rsplit_once('.').unwrap();
    keys.iter().any(|key| key.verifies(Algorithm::RS256, message, signature))
}

/// Returns whether one of `keys` verifies a signature by `pair`.
fn verifies_ecdsa(keys: &[VerificationKey], pair: &KeyPair, algorithm: Algorithm) -> bool {
    let private = EncodingKey::from_ec_der(&pair.serialize_der());
    let signature = jsonwebtoken::crypto::sign(b"message", &private, algorithm).unwrap();
    keys.iter().any(|key| key.verifies(algorithm, "message", &signature))
}

#[test]
fn padding_and_leading_zeros_are_accepted() {
    let jwk = jwk_of(RSA_PEM);
    for name in ["n", "e"] {
        let number = [vec![0], decode_member(&jwk, name)].concat();
        let padded = BASE64_URL_SAFE.encode(number);
        assert!(padded.ends_with('='), "{padded}");
        assert!(verifies_rs256(&parse_entries(&[with_member(&jwk, name, json!(padded))])), "{name}");
    }

    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let jwk = jwk_of(&pair.public_key_pem());
    let padded = with_member(&jwk, "x", json!(BASE64_URL_SAFE.encode(decode_member(&jwk, "x"))));
    assert!(verifies_ecdsa(&parse_entries(&[padded]), &pair, Algorithm::ES256));
}

#[test]
fn unused_members_may_have_any_type() {
    let jwk = jwk_of(RSA_PEM);
    for name in ["key_ops", "x5c", "x5t", "x5t#S256", "x5u", "issuer"] {
        assert!(verifies_rs256(&parse_entries(&[with_member(&jwk, name, json!(7))])), "{name}");
    }
}

#[test]
fn unusable_entries_are_skipped() {
    let rsa = jwk_of(RSA_PEM);
    let p256 = jwk_of(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap().public_key_pem());
    let p384 = jwk_of(&KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap().public_key_pem());
    let zeros = |bytes: usize| BASE64_URL_SAFE_NO_PAD.encode(vec![0; bytes]);
    for entry in [
        json!(7),
        json!({}),
        json!({"kty": "AKP"}),
        json!({"kty": "oct", "k": zeros(32)}),
        json!({"kty": "OKP", "crv": "Ed25519", "x": zeros(32)}),
        json!({"kty": "EC", "crv": "P-521", "x": zeros(66), "y": zeros(66)}),
        json!({"kty": "EC", "crv": "P-256", "x": zeros(31), "y": zeros(33)}),
        json!({"kty": "EC", "crv": "P-256", "x": "", "y": ""}),
        with_member(&p256, "crv", json!("secp256k1")),
        with_member(&p384, "crv", json!("P-256")),
        with_member(&rsa, "use", json!("enc")),
        with_member(&rsa, "use", json!("tls")),
        with_member(&rsa, "kid", json!(7)),
        with_member(&rsa, "n", json!("?")),
    ] {
        let keys = parse_entries(&[entry.clone(), rsa.clone()]);
        assert_eq!(keys.len(), 1, "{entry}");
        assert!(verifies_rs256(&keys), "{entry}");
    }
}

#[test]
fn degenerate_keys_verify_nothing() {
    let rsa = jwk_of(RSA_PEM);
    for (name, number) in [("n", ""), ("n", "AA"), ("n", "AQ"), ("e", ""), ("e", "AA"), ("e", "AQ")] {
        assert!(!verifies_rs256(&parse_entries(&[with_member(&rsa, name, json!(number))])), "{name}: {number}");
    }

    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let jwk = jwk_of(&pair.public_key_pem());
    let off_curve = with_member(&jwk, "y", jwk["x"].clone());
    assert!(!verifies_ecdsa(&parse_entries(&[off_curve]), &pair, Algorithm::ES256));
}

#[test]
fn keys_verify_only_their_own_algorithms() {
    let jwk = jwk_of(RSA_PEM);
    for name in ["RS256", "RS384", "PS256", "RSA-OAEP", "unknown"] {
        let keys = parse_entries(&[with_member(&jwk, "alg", json!(name))]);
        assert_eq!(verifies_rs256(&keys), name == "RS256", "{name}");
    }

    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let keys = VerificationKey::parse_pem(&pair.public_key_pem());
    assert!(!verifies_rs256(&keys));

    let secret = EncodingKey::from_secret(pair.public_key_raw()).unwrap();
    let signature = jsonwebtoken::crypto::sign(b"message", &secret, Algorithm::HS256).unwrap();
    assert!(!keys[0].verifies(Algorithm::HS256, "message", &signature));
}

#[test]
fn every_supported_pem_block_is_read() {
    let p256 = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let p384 = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap();
    let issuer = Issuer::new(CertificateParams::default(), KeyPair::generate_for(&PKCS_ED25519).unwrap());
    let certificate = CertificateParams::default().signed_by(&p384, &issuer).unwrap();

    let block = Pem::iter_from_buffer(RSA_PEM.as_bytes()).next().unwrap().unwrap();
    let (_, info) = SubjectPublicKeyInfo::from_der(&block.contents).unwrap();
    let pkcs1 = BASE64_STANDARD.encode(&info.subject_public_key.data);
    let pkcs1 = format!("-----BEGIN RSA PUBLIC KEY-----\n{pkcs1}\n-----END RSA PUBLIC KEY-----\n");

    let blocks = [
        p256.serialize_pem(),
        KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512).unwrap().public_key_pem(),
        KeyPair::generate_for(&PKCS_ED25519).unwrap().public_key_pem(),
        p256.public_key_pem(),
        certificate.pem(),
        pkcs1,
    ];
    let keys = VerificationKey::parse_pem(&blocks.concat());
    assert_eq!(keys.len(), 3);
    assert!(verifies_ecdsa(&keys, &p256, Algorithm::ES256));
    assert!(verifies_ecdsa(&keys, &p384, Algorithm::ES384));
    assert!(verifies_rs256(&keys));
}
