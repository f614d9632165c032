//! Fetches keys from the URLs configured in auth methods.

use std::time::Duration;

use reqwest::Method;
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tribune_core::acl::JwtKeySource;

use crate::guarded_request::{guarded_request, read_response};
use crate::jwt::key::VerificationKey;

/// Timeout for fetching keys, including discovery and name lookups. A login blocks for this time.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10).saturating_add(tribune_core::NAME_LOOKUP_TIMEOUT);

/// Maximum size of a document, in bytes. Key sets with a certificate per key take a few tens of kilobytes.
const DOCUMENT_BYTES_MAX: usize = 512 << 10;

/// Maximum number of concurrent fetches across all logins.
const FETCHES_MAX: usize = 8;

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
                fetched.map_err(|reason| KeysUnavailable(format!("error checking JWKSURL: {reason}")))
            }
            JwtKeySource::Discovery { issuer, authorities } => {
                let fetched = self.within_limits(discover(issuer, authorities)).await;
                fetched.map_err(|reason| KeysUnavailable(format!("error checking OIDCDiscoveryURL: {reason}")))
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
    let request = guarded_request(Method::GET, url, authorities).await?;
    let (status, document) = read_response(request, DOCUMENT_BYTES_MAX).await?;
    if status.is_success() { Ok(document) } else { Err(format!("{url} responded with {status}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_http_urls_are_fetched() {
        // If the guard were broken, a request to the unspecified address would reach only this listener.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let [plain, encrypted] = ["http", "https"].map(|scheme| format!("{scheme}://0.0.0.0:{port}/keys"));
        for (url, expected) in [
            ("file:///etc/passwd", "unsupported protocol scheme \"file\""),
            ("/etc/passwd", "is not a valid URL"),
            ("ftp://127.0.0.1/x", "unsupported protocol scheme \"ftp\""),
            (plain.as_str(), "http is only allowed for private addresses"),
            (encrypted.as_str(), "from which keys may not be fetched"),
        ] {
            let refused = fetch_document(url, "").await.unwrap_err();
            assert!(refused.contains(expected), "{url}: {refused}");
        }
        let refused = fetch_document("https://127.0.0.1:1/", "/etc/ssl/cert.pem").await.unwrap_err();
        assert_eq!(refused, "could not parse CA PEM value successfully");
    }
}
