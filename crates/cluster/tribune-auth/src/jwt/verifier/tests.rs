//! Tests with locally signed tokens and keys served by a local HTTP server.

use std::sync::Mutex as StdMutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair, EcdsaSigningAlgorithm, KeyPair,
};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use rustls::pki_types::PrivateKeyDer;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;

const ALL: &[JwtAlgorithm] = &JwtAlgorithm::ALL;

/// A token signer.
struct Signer {
    id: &'static str,
    pair: EcdsaKeyPair,
    algorithm: JwtAlgorithm,
}

impl Signer {
    fn new(id: &'static str, algorithm: JwtAlgorithm) -> Self {
        let scheme: &'static EcdsaSigningAlgorithm = match algorithm {
            JwtAlgorithm::Es384 => &ECDSA_P384_SHA384_FIXED_SIGNING,
            _ => &ECDSA_P256_SHA256_FIXED_SIGNING,
        };
        Self { id, pair: EcdsaKeyPair::generate(scheme).unwrap(), algorithm }
    }

    fn sign(&self, claims: &Value) -> String {
        self.sign_with_header(&json!({"alg": self.algorithm.as_str(), "kid": self.id}), claims)
    }

    fn sign_with_header(&self, header: &Value, claims: &Value) -> String {
        let [header, claims] = [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
        let message = format!("{header}.{claims}");
        let signature = self.pair.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
        format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
    }

    fn to_jwk(&self) -> Value {
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(self.pair.public_key().as_ref().len() / 2);
        let curve = if self.algorithm == JwtAlgorithm::Es384 { "P-384" } else { "P-256" };
        let [x, y] = [x, y].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part));
        json!({"kty": "EC", "kid": self.id, "use": "sig", "crv": curve, "x": x, "y": y})
    }
}

/// A server that responds with the entry of `documents` for the request path.
#[derive(Default)]
struct KeyServer {
    documents: StdMutex<Vec<(String, String)>>,
    requests: AtomicUsize,
}

impl KeyServer {
    /// Starts the server and returns its address.
    async fn start(tls: Option<TlsAcceptor>) -> (Arc<Self>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let server = Arc::new(Self::default());
        let serving = Arc::clone(&server);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                match &tls {
                    None => serving.respond(stream).await,
                    Some(tls) => {
                        if let Ok(stream) = tls.accept(stream).await {
                            serving.respond(stream).await;
                        }
                    }
                }
            }
        });
        (server, url)
    }

    fn publish(&self, path: &str, document: &Value) {
        let mut documents = self.documents.lock().unwrap();
        documents.retain(|(known, _)| known != path);
        documents.push((path.to_owned(), document.to_string()));
    }

    async fn respond(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin) {
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            let Ok(byte) = stream.read_u8().await else { return };
            request.push(byte);
        }

        self.requests.fetch_add(1, Ordering::SeqCst);
        let request = String::from_utf8(request).unwrap();
        let path = request.split(' ').nth(1).unwrap();
        let found = self.documents.lock().unwrap().iter().find(|(known, _)| known == path).cloned();
        let (status, body) =
            found.map_or(("302 Found\r\nLocation: /keys", String::new()), |(_, body)| ("200 OK", body));
        let length = body.len();
        let response = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
        let _ = stream.write_all(response.as_bytes()).await;
        let _ = stream.shutdown().await;
    }
}

fn key_set(url: &str) -> JwtKeySource {
    JwtKeySource::KeySet { url: format!("{url}/keys"), authorities: String::new() }
}

#[tokio::test]
async fn rsa_tokens_verify_with_each_allowed_algorithm() {
    let key = include_str!("../../../testdata/rsa_public_key.pem").to_owned();
    let source = JwtKeySource::Given(vec![key]);
    let verifier = JwtVerifier::default();
    let tokens: Vec<&str> = include_str!("../../../testdata/rsa_tokens.txt").lines().collect();
    assert_eq!(tokens.len(), 6);
    for (token, algorithm) in tokens.into_iter().zip(JwtAlgorithm::ALL) {
        assert_eq!(verifier.verify(token, &source, &[algorithm]).await, Ok(json!({"sub": "ann"})), "{algorithm:?}");
        let others: Vec<_> = ALL.iter().copied().filter(|other| *other != algorithm).collect();
        assert_eq!(verifier.verify(token, &source, &others).await, Err(Error::UnknownSignature));
        let (message, _) = token.rsplit_once('.').unwrap();
        let forged = format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode([0; 256]));
        assert_eq!(verifier.verify(&forged, &source, ALL).await, Err(Error::UnknownSignature));
    }
}

#[tokio::test]
async fn tokens_without_a_valid_signature_are_rejected() {
    let signer = Signer::new("a", JwtAlgorithm::Es256);
    let (server, url) = KeyServer::start(None).await;
    server.publish("/keys", &json!({"keys": [signer.to_jwk(), {"kty": "oct", "k": "AA"}, 7]}));
    let verifier = JwtVerifier::default();
    let source = key_set(&url);
    let claims = json!({"sub": "ann"});
    let token = signer.sign(&claims);
    assert_eq!(verifier.verify(&token, &source, ALL).await, Ok(claims.clone()));
    assert_eq!(verifier.verify(&token, &source, &[JwtAlgorithm::Rs256]).await, Err(Error::UnknownSignature));

    let encode = |part: &Value| BASE64_URL_SAFE_NO_PAD.encode(part.to_string());
    let unsigned = format!("{}.{}.", encode(&json!({"alg": "none"})), encode(&claims));
    assert_eq!(verifier.verify(&unsigned, &source, ALL).await, Err(Error::UnknownSignature));
    let parts: Vec<&str> = token.split('.').collect();
    let changed = format!("{}.{}.{}", parts[0], encode(&json!({"sub": "root"})), parts[2]);
    assert_eq!(verifier.verify(&changed, &source, ALL).await, Err(Error::UnknownSignature));
    let impostor = Signer::new("a", JwtAlgorithm::Es256);
    assert_eq!(verifier.verify(&impostor.sign(&claims), &source, ALL).await, Err(Error::UnknownSignature));
    let critical = signer.sign_with_header(&json!({"alg": "ES256", "crit": ["b64"], "b64": false}), &claims);
    for malformed in ["", "a", "a.b", "a.b.c", "e30.e30.AA", &format!("{token}.x"), &format!("{token}="), &critical] {
        let refused = verifier.verify(malformed, &source, ALL).await;
        assert!(matches!(refused, Err(Error::Malformed(_))), "{malformed}: {refused:?}");
    }
}

#[tokio::test]
async fn key_fetches_are_single_flight_and_rate_limited() {
    let [old, new, unknown] = ["old", "new", "unknown"].map(|id| Signer::new(id, JwtAlgorithm::Es384));
    let (server, url) = KeyServer::start(None).await;
    server.publish("/keys", &json!({"keys": [old.to_jwk()]}));

    let verifier = Arc::new(JwtVerifier::default());
    let source = key_set(&url);
    let claims = json!({});
    let mut logins = tokio::task::JoinSet::new();
    for _ in 0..20 {
        let verifier = Arc::clone(&verifier);
        let source = source.clone();
        let token = old.sign(&claims);
        logins.spawn(async move { verifier.verify(&token, &source, ALL).await });
    }

    assert!(logins.join_all().await.iter().all(Result::is_ok));
    assert_eq!(server.requests.load(Ordering::SeqCst), 1);

    server.publish("/keys", &json!({"keys": [old.to_jwk(), new.to_jwk()]}));
    for _ in 0..20 {
        assert_eq!(verifier.verify(&unknown.sign(&claims), &source, ALL).await, Err(Error::UnknownSignature));
    }
    assert_eq!(server.requests.load(Ordering::SeqCst), 1, "key fetches must be rate limited");
    let known = verifier.source(&source);
    *known.last_fetch.lock().await = None;
    assert!(verifier.verify(&new.sign(&claims), &source, ALL).await.is_ok());
    assert_eq!(server.requests.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn discovery_document_must_match_its_provider() {
    let signer = Signer::new("a", JwtAlgorithm::Es256);
    let (server, url) = KeyServer::start(None).await;
    let discovery = "/.well-known/openid-configuration";
    server.publish("/keys", &json!({"keys": [signer.to_jwk()]}));
    server.publish(discovery, &json!({"issuer": url, "jwks_uri": format!("{url}/keys")}));
    let source = |issuer: &str| JwtKeySource::Discovery { issuer: issuer.to_owned(), authorities: String::new() };
    let verifier = JwtVerifier::default();
    assert!(verifier.verify(&signer.sign(&json!({})), &source(&url), ALL).await.is_ok());

    for document in [
        json!({"issuer": "https://other", "jwks_uri": format!("{url}/keys")}),
        json!({"issuer": url, "jwks_uri": "file:///etc/passwd"}),
        json!({"issuer": url, "jwks_uri": format!("{url}/elsewhere")}),
        json!({"issuer": url}),
    ] {
        server.publish(discovery, &document);
        let refused = verifier.check_source(&source(&url)).await.unwrap_err().to_string();
        assert!(refused.starts_with("error checking OIDCDiscoveryURL: "), "{document}: {refused}");
    }
}

#[tokio::test]
async fn fetches_enforce_size_limit_and_server_certificate() {
    let signer = Signer::new("a", JwtAlgorithm::Es256);
    let certified = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(tribune_trust_store::crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![certified.cert.der().clone()],
            PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into()),
        )
        .unwrap();
    let (server, url) = KeyServer::start(Some(TlsAcceptor::from(Arc::new(config)))).await;
    server.publish("/keys", &json!({"keys": [signer.to_jwk()]}));

    let source = |authorities: String| JwtKeySource::KeySet { url: format!("{url}/keys"), authorities };
    let verifier = JwtVerifier::default();
    assert_eq!(verifier.check_source(&source(certified.cert.pem())).await, Ok(()));

    let other = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
    for untrusted_ca in [String::new(), other.cert.pem()] {
        let refused = verifier.check_source(&source(untrusted_ca)).await.unwrap_err().to_string();
        assert!(refused.contains("certificate"), "{refused}");
    }
    server.publish("/keys", &json!({"keys": [signer.to_jwk()], "x": "x".repeat(1 << 20)}));
    let refused = verifier.check_source(&source(certified.cert.pem())).await.unwrap_err().to_string();
    assert!(refused.ends_with("bytes"), "{refused}");
}
