//! Fetches and caches the endpoints and keys of providers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use moka::sync::Cache;
use openidconnect::core::{
    CoreAuthDisplay, CoreClaimName, CoreClaimType, CoreClientAuthMethod, CoreGrantType, CoreJsonWebKey,
    CoreJweContentEncryptionAlgorithm, CoreJweKeyManagementAlgorithm, CoreResponseMode, CoreResponseType,
    CoreSubjectIdentifierType,
};
use openidconnect::url::Url;
use openidconnect::{AdditionalProviderMetadata, DeviceAuthorizationUrl, IssuerUrl, ProviderMetadata};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tracing::{debug, warn};
use tribune_core::acl::OidcClient;

use super::error::{Error, quoted};
use super::transport::ProviderTransport;
use crate::guarded_request::error_chain;

/// Maximum number of cached providers. Each auth method has one.
const PROVIDERS_MAX: u64 = 256;

/// A document is refetched after this time, so that a revoked key is not accepted for long.
const DOCUMENT_FRESH: Duration = Duration::from_secs(5 * 60);

/// How long a failure is repeated without another fetch, because anyone can start a sign-in.
const FAILURE_FRESH: Duration = Duration::from_secs(2);

/// The discovery document of a provider, with its keys.
pub(super) type ProviderDocument = ProviderMetadata<
    DeviceEndpoint,
    CoreAuthDisplay,
    CoreClientAuthMethod,
    CoreClaimName,
    CoreClaimType,
    CoreGrantType,
    CoreJweContentEncryptionAlgorithm,
    CoreJweKeyManagementAlgorithm,
    CoreJsonWebKey,
    CoreResponseMode,
    CoreResponseType,
    CoreSubjectIdentifierType,
>;

/// What RFC 8628 adds to the discovery document.
#[derive(Debug, Clone, Deserialize, Serialize)]
pub(super) struct DeviceEndpoint {
    pub(super) device_authorization_endpoint: Option<DeviceAuthorizationUrl>,
}

impl AdditionalProviderMetadata for DeviceEndpoint {}

/// The documents of providers, by issuer and CA certificates.
pub struct ProviderCache {
    /// The holder of a provider's lock fetches for all waiters (single-flight).
    providers: Cache<(String, String), Arc<Mutex<Option<DocumentFetch>>>>,
}

struct DocumentFetch {
    started: Instant,
    fresh_until: Instant,
    outcome: Result<Arc<ProviderDocument>, Error>,
}

impl Default for ProviderCache {
    fn default() -> Self {
        Self { providers: Cache::new(PROVIDERS_MAX) }
    }
}

impl ProviderCache {
    /// Checks that a provider can be used now, for use when configuring it. Always fetches, ignoring the cache.
    pub async fn check(&self, client: &OidcClient) -> Result<(), Error> {
        self.document(client, Some(Instant::now())).await.map(drop)
    }

    /// Returns a provider's document. With `newer_than`, it is one that was requested after that time.
    pub(super) async fn document(
        &self,
        client: &OidcClient,
        newer_than: Option<Instant>,
    ) -> Result<Arc<ProviderDocument>, Error> {
        let provider = self.providers.get_with((client.issuer.clone(), client.authorities.clone()), Arc::default);
        let mut last = provider.lock().await;
        if let Some(last) = last.as_ref()
            && Instant::now() < last.fresh_until
            && newer_than.is_none_or(|time| last.started > time)
        {
            return last.outcome.clone();
        }

        debug!(issuer = client.issuer, is_forced = newer_than.is_some(), "fetching a provider's endpoints and keys");
        let started = Instant::now();
        let outcome = discover(client).await.map(Arc::new).map_err(Error::Unavailable);
        if let Err(error) = &outcome {
            warn!(issuer = client.issuer, %error, "failed to fetch a provider's endpoints and keys");
        }
        let fresh_until = Instant::now() + if outcome.is_ok() { DOCUMENT_FRESH } else { FAILURE_FRESH };
        *last = Some(DocumentFetch { started, fresh_until, outcome: outcome.clone() });
        outcome
    }
}

/// Fetches a provider's document and keys. openidconnect rejects a document that names another issuer.
async fn discover(client: &OidcClient) -> Result<ProviderDocument, String> {
    let issuer = IssuerUrl::new(client.issuer.clone()).map_err(|error| format!("not a valid URL: {error}"))?;
    let transport = ProviderTransport { authorities: client.authorities.clone() };
    let document = ProviderDocument::discover_async(issuer, &transport).await;
    let document = document.map_err(|error| quoted(&error_chain(&error)))?;
    web_page(document.authorization_endpoint().as_str())?;
    if document.token_endpoint().is_none() {
        return Err("the provider has no token endpoint".to_owned());
    }
    Ok(document)
}

/// Returns a provider's URL in a form that a client may open. Any other scheme could start a program there.
pub(super) fn web_page(url: &str) -> Result<String, String> {
    match Url::parse(url) {
        Ok(parsed) if matches!(parsed.scheme(), "http" | "https") => Ok(parsed.into()),
        _ => Err(format!("the provider names the page {:?}, which is not an http or https URL", quoted(&url))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_web_pages_reach_a_client() {
        assert_eq!(web_page("https://example.com/a b").as_deref(), Ok("https://example.com/a%20b"));
        for url in ["javascript:void(0)", "file:///page", "-page", ""] {
            assert!(web_page(url).is_err(), "{url}");
        }
    }
}
