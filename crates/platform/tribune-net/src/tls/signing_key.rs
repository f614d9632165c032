//! Reads the private key of a CA. rcgen accepts only PKCS #8, whereas Consul writes SEC 1 and PKCS #1.

use rcgen::KeyPair;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{PrivateKeyDer, alg_id};

const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const SEQUENCE: u8 = 0x30;

/// Parses a PEM key in any of the three formats.
pub(super) fn parse_signing_key(pem: &str) -> Result<KeyPair, rcgen::Error> {
    match PrivateKeyDer::from_pem_slice(pem.as_bytes()) {
        Ok(PrivateKeyDer::Sec1(key)) => wrap_key(&alg_id::ECDSA_P256, key.secret_sec1_der())
            .or_else(|_| wrap_key(&alg_id::ECDSA_P384, key.secret_sec1_der())),
        Ok(PrivateKeyDer::Pkcs1(key)) => wrap_key(&alg_id::RSA_ENCRYPTION, key.secret_pkcs1_der()),
        _ => KeyPair::from_pem(pem),
    }
}

/// Puts a key into a `PrivateKeyInfo` (RFC 5208, section 5), and parses that.
fn wrap_key(algorithm: &[u8], key: &[u8]) -> Result<KeyPair, rcgen::Error> {
    let fields = [encode_der(INTEGER, &[0]), encode_der(SEQUENCE, algorithm), encode_der(OCTET_STRING, key)];
    KeyPair::try_from(encode_der(SEQUENCE, &fields.concat()).as_slice())
}

fn encode_der(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut encoded = vec![tag];
    if content.len() < 0x80 {
        encoded.push(content.len() as u8);
    } else {
        let length: Vec<u8> = content.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
        encoded.push(0x80 | length.len() as u8);
        encoded.extend(length);
    }
    encoded.extend_from_slice(content);
    encoded
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::prelude::BASE64_STANDARD;

    use super::*;

    #[test]
    fn sec1_keys_of_both_curves_are_read() {
        for (curve, header_bytes) in [(&rcgen::PKCS_ECDSA_P256_SHA256, 29), (&rcgen::PKCS_ECDSA_P384_SHA384, 27)] {
            let key = KeyPair::generate_for(curve).unwrap();
            let inner = BASE64_STANDARD.encode(&key.serialize_der()[header_bytes..]);
            let pem = format!("-----BEGIN EC PRIVATE KEY-----\n{inner}\n-----END EC PRIVATE KEY-----\n");
            assert_eq!(parse_signing_key(&pem).unwrap().public_key_raw(), key.public_key_raw());
        }
    }

    #[test]
    fn the_length_of_an_rsa_key_takes_two_bytes() {
        assert_eq!(encode_der(OCTET_STRING, &[7; 0x4a7])[..5], [OCTET_STRING, 0x82, 0x04, 0xa7, 7]);
    }
}
