//! Fetches keys from the URLs configured in auth methods.
//!
//! Operators set these URLs, but a server can reach more than they can, such as files and host-local addresses. To
//! prevent server-side request forgery, only HTTP and HTTPS are supported, addresses are validated before use, and
//! redirects are not followed.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use reqwest::{Client, Url, redirect};
use rustls::ClientConfig;
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tribune_core::acl::JwtKeySource;
use tribune_trust::TrustedCertificates;
use x509_parser::pem::Pem;

use crate::jwt::key::VerificationKey;

/// Timeout for fetching keys, including discovery. A login blocks for this time.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a document, in bytes. Key sets with a certificate per key take a few tens of kilobytes.
const DOCUMENT_BYTES_MAX: usize = 512 << 10;

/// Maximum number of concurrent fetches across all logins.
const FETCHES_MAX: usize = 8;

/// The IPv6 counterpart of 169.254.169.254, the cloud metadata service that gives machines their credentials.
const CLOUD_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// The reason keys could not be fetched. Meant for operators; login clients should not learn network details.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct KeysUnavailable(pub(crate) String);

/// Fetches keys with bounded concurrency.
pub(crate) struct KeyFetcher {
    permits: Semaphore,
}

/// The relevant fields of an OpenID provider's discovery document.
#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
}

impl KeyFetcher {
    pub(crate) fn new() -> Self {
        Self { permits: Semaphore::new(FETCHES_MAX) }
    }

    /// Fetches the keys of a source.
    pub(crate) async fn fetch(&self, source: &JwtKeySource) -> Result<Vec<VerificationKey>, KeysUnavailable> {
        match source {
            JwtKeySource::Given(keys) => parse_given(keys),
            JwtKeySource::KeySet { url, authorities } => {
                let fetched = self.within_limits(fetch_key_set(url, authorities)).await;
                fetched.map_err(|why| KeysUnavailable(format!("error checking JWKSURL: {why}")))
            }
            JwtKeySource::Discovery { issuer, authorities } => {
                let fetched = self.within_limits(discover(issuer, authorities)).await;
                fetched.map_err(|why| KeysUnavailable(format!("error checking OIDCDiscoveryURL: {why}")))
            }
        }
    }

    async fn within_limits<T>(&self, fetch: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let fetch = async {
            let _permit = self.permits.acquire().await.map_err(|closed| closed.to_string())?;
            fetch.await
        };
        let too_late = |_| format!("no response within {} seconds", FETCH_TIMEOUT.as_secs());
        Box::pin(timeout(FETCH_TIMEOUT, fetch)).await.map_err(too_late)?
    }
}

fn parse_given(texts: &[String]) -> Result<Vec<VerificationKey>, KeysUnavailable> {
    let mut keys = Vec::new();
    for (at, text) in texts.iter().enumerate() {
        let found = VerificationKey::parse_pem(text);
        if found.is_empty() {
            return Err(KeysUnavailable(format!(
                "error parsing public key JWTValidationPubKeys[{at}]: data does not contain any valid RSA or ECDSA \
                 public keys"
            )));
        }
        keys.extend(found);
    }
    Ok(keys)
}

/// Fetches keys through OpenID discovery. Rejects a document that names a different issuer, wherever it was found.
async fn discover(issuer: &str, authorities: &str) -> Result<Vec<VerificationKey>, String> {
    let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
    let document = fetch_document(&url, authorities).await?;
    let document: DiscoveryDocument = serde_json::from_slice(&document).map_err(|error| format!("{url}: {error}"))?;
    if document.issuer != issuer {
        return Err(format!("issuer did not match the issuer returned by provider, expected {issuer:?}"));
    }
    fetch_key_set(&document.jwks_uri, authorities).await
}

async fn fetch_key_set(url: &str, authorities: &str) -> Result<Vec<VerificationKey>, String> {
    let document = fetch_document(url, authorities).await?;
    let keys = VerificationKey::parse_set(&document).map_err(|error| format!("{url}: {error}"))?;
    if keys.is_empty() { Err(format!("{url} contains no supported signing key")) } else { Ok(keys) }
}

async fn fetch_document(url: &str, authorities: &str) -> Result<Vec<u8>, String> {
    let parsed = Url::parse(url).map_err(|error| format!("{url:?} is not a valid URL: {error}"))?;
    let is_encrypted = match parsed.scheme() {
        "https" => true,
        "http" => false,
        other => return Err(format!("unsupported protocol scheme {other:?}")),
    };
    let host = parsed.host_str().ok_or("the URL has no host")?.to_owned();
    let addresses = resolve(&host, parsed.port_or_known_default().unwrap_or_default(), is_encrypted).await?;
    let client = Client::builder()
        .redirect(redirect::Policy::none())
        .no_proxy()
        .tls_backend_preconfigured(tls_config(authorities.to_owned()).await?)
        .resolve_to_addrs(&host, &addresses)
        .build()
        .map_err(|error| error.to_string())?;
    let mut response = client.get(parsed).send().await.map_err(|error| error_chain(&error))?;
    if !response.status().is_success() {
        return Err(format!("{url} responded with {}", response.status()));
    }
    let mut document = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| error_chain(&error))? {
        document.extend_from_slice(&chunk);
        if document.len() > DOCUMENT_BYTES_MAX {
            return Err(format!("{url} returned more than {DOCUMENT_BYTES_MAX} bytes"));
        }
    }
    Ok(document)
}

/// Resolves a host to its allowed addresses. The connection is pinned to these to prevent DNS rebinding.
async fn resolve(host: &str, port: u16, is_encrypted: bool) -> Result<Vec<SocketAddr>, String> {
    let name = host.trim_matches(['[', ']']);
    let found = tokio::net::lookup_host((name, port)).await.map_err(|error| format!("lookup {name}: {error}"))?;
    let allowed: Vec<SocketAddr> = found.filter(|address| may_ask(address.ip(), is_encrypted)).collect();
    match (allowed.is_empty(), is_encrypted) {
        (false, _) => Ok(allowed),
        (true, true) => Err(format!("{name} resolves to an address from which keys may not be fetched")),
        (true, false) => {
            Err(format!("keys must be fetched from {name} over https: http is only allowed for private addresses"))
        }
    }
}

/// Returns whether keys may be fetched from an address. Metadata service addresses are never allowed. Without TLS, only
/// loopback and private addresses (where Nomad and similar issuers run) are allowed, because an attacker who can modify
/// the response in transit can log in as anyone.
fn may_ask(address: IpAddr, is_encrypted: bool) -> bool {
    match address.to_canonical() {
        IpAddr::V4(it) => {
            let is_usual = !it.is_link_local() && !it.is_multicast() && !it.is_broadcast() && it.octets()[0] != 0;
            is_usual && (is_encrypted || it.is_loopback() || it.is_private())
        }
        IpAddr::V6(it) => {
            let is_usual = !it.is_unicast_link_local() && !it.is_multicast() && !it.is_unspecified();
            is_usual && it != CLOUD_METADATA && (is_encrypted || it.is_loopback() || it.is_unique_local())
        }
    }
}

/// Builds a TLS configuration that trusts only the given CAs or, if there are none, the host's.
async fn tls_config(authorities: String) -> Result<ClientConfig, String> {
    // Loading a few hundred certificates takes milliseconds and disk I/O.
    let trusted = tokio::task::spawn_blocking(move || trusted_certificates(&authorities)).await;
    let verifier = trusted.map_err(|error| error.to_string())??.into_verifier().map_err(|error| error.to_string())?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let versions = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let versions = versions.map_err(|error| error.to_string())?;
    let builder = versions.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    Ok(builder.with_no_client_auth())
}

fn trusted_certificates(authorities: &str) -> Result<TrustedCertificates, String> {
    if authorities.is_empty() {
        return Ok(TrustedCertificates::of_host());
    }
    let blocks = Pem::iter_from_buffer(authorities.as_bytes()).map_while(Result::ok);
    let certificates = blocks.filter(|block| block.label == "CERTIFICATE").map(|block| block.contents.into());
    let mut trusted = TrustedCertificates::default();
    match trusted.add(certificates) {
        0 => Err("could not parse CA PEM value successfully".to_owned()),
        _ => Ok(trusted),
    }
}

/// Formats an error with its chain of causes, which hold the details.
fn error_chain(error: &reqwest::Error) -> String {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_lends_nobody_its_place_in_the_network() {
        for (address, by_https, by_http) in [
            ("93.184.215.14", true, false),
            ("2606:2800::1", true, false),
            ("10.1.2.3", true, true),
            ("127.0.0.1", true, true),
            ("::1", true, true),
            ("fd12::1", true, true),
            ("::ffff:192.168.1.1", true, true),
            ("100.100.100.200", true, false),
            ("169.254.169.254", false, false),
            ("::ffff:169.254.169.254", false, false),
            ("fe80::1", false, false),
            ("fd00:ec2::254", false, false),
            ("0.0.0.0", false, false),
            ("::", false, false),
            ("255.255.255.255", false, false),
            ("224.0.0.1", false, false),
        ] {
            let ip: IpAddr = address.parse().unwrap();
            assert_eq!((may_ask(ip, true), may_ask(ip, false)), (by_https, by_http), "{address}");
        }
    }

    #[tokio::test]
    async fn nothing_but_http_is_asked() {
        for (url, expected) in [
            ("file:///etc/passwd", "unsupported protocol scheme \"file\""),
            ("/etc/passwd", "is not a valid URL"),
            ("ftp://127.0.0.1/x", "unsupported protocol scheme \"ftp\""),
            ("http://169.254.169.254/latest/meta-data", "http is only allowed for private addresses"),
            ("https://169.254.169.254/latest/meta-data", "from which keys may not be fetched"),
        ] {
            let refused = fetch_document(url, "").await.unwrap_err();
            assert!(refused.contains(expected), "{url}: {refused}");
        }
        let refused = fetch_document("https://127.0.0.1:1/", "/etc/ssl/cert.pem").await.unwrap_err();
        assert_eq!(refused, "could not parse CA PEM value successfully");
    }
}
