//! Verifies tokens with the cached keys of their source, and refetches the keys when a token requires it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use moka::sync::Cache;
use serde_json::Value;
use tokio::sync::Mutex;
use tracing::warn;
use tribune_core::acl::{JwtAlgorithm, JwtKeySource};

use crate::jwt::key::VerificationKey;
use crate::jwt::key_fetcher::{KeyFetcher, KeysUnavailable};
use crate::jwt::signed_token::{SignatureVerdict, SignedToken};

/// Maximum number of cached key sources. Each auth method has one.
const SOURCES_MAX: u64 = 256;

/// Keys are refetched after this time, so that a revoked key is not accepted for long.
const KEYS_FRESH: Duration = Duration::from_secs(5 * 60);

/// How long keys stay usable if newer ones cannot be fetched. Providers publish new keys days in advance.
const KEYS_USABLE: Duration = Duration::from_secs(60 * 60);

/// Minimum interval between fetches from one source, because any client can send a token with a made-up key ID.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(5);

/// The reason a token failed verification.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The token is malformed.
    #[error("error parsing token: {0}")]
    Malformed(&'static str),
    /// No trusted key signed the token.
    #[error("no known key successfully validated the token signature")]
    UnknownSignature,
    /// The verification keys could not be fetched.
    #[error(transparent)]
    KeysUnavailable(#[from] KeysUnavailable),
}

/// Verifies tokens and caches the keys of their sources.
pub struct JwtVerifier {
    sources: Cache<JwtKeySource, Arc<SourceKeys>>,
    fetcher: KeyFetcher,
}

/// The cached state of one key source.
#[derive(Default)]
struct SourceKeys {
    /// The latest keys, readable without blocking.
    newest: ArcSwapOption<FetchedKeys>,
    /// The time and error of the last fetch. The lock holder fetches for all waiters (single-flight).
    last_fetch: Mutex<Option<(Instant, Option<KeysUnavailable>)>>,
}

struct FetchedKeys {
    keys: Vec<VerificationKey>,
    fetched: Instant,
}

impl Default for JwtVerifier {
    fn default() -> Self {
        Self { sources: Cache::new(SOURCES_MAX), fetcher: KeyFetcher::new() }
    }
}

impl JwtVerifier {
    /// Checks that a source's keys can be fetched now, for use when configuring it. Always fetches, ignoring the cache.
    pub async fn check_source(&self, source: &JwtKeySource) -> Result<(), KeysUnavailable> {
        let keys = self.fetcher.fetch(source).await?;
        self.source(source).newest.store(Some(Arc::new(FetchedKeys { keys, fetched: Instant::now() })));
        Ok(())
    }

    /// Returns a token's claims if a key of `source` signed it with one of `algorithms`.
    pub async fn verify(
        &self,
        token: &str,
        source: &JwtKeySource,
        algorithms: &[JwtAlgorithm],
    ) -> Result<Value, Error> {
        let token = SignedToken::parse(token)?;
        let known = self.source(source);
        let newest = known.newest.load_full();
        let usable = newest.as_ref().filter(|newest| newest.fetched.elapsed() < KEYS_USABLE);
        let mut verdict =
            usable.map_or(SignatureVerdict::OfUnknownKey, |usable| token.verify(&usable.keys, algorithms));

        // A source may be slow, so while one login refetches the keys, the others use the cached ones.
        let is_current = usable.is_some_and(|usable| usable.fetched.elapsed() < KEYS_FRESH);
        if verdict == SignatureVerdict::OfUnknownKey || !is_current && known.last_fetch.try_lock().is_ok() {
            let newer = self.fetch_newer(source, &known, newest.map(|newest| newest.fetched)).await?;
            verdict = token.verify(&newer.keys, algorithms);
        }

        match verdict {
            SignatureVerdict::Genuine(claims) => Ok(claims),
            SignatureVerdict::OfUnknownKey | SignatureVerdict::Forged => Err(Error::UnknownSignature),
        }
    }

    fn source(&self, source: &JwtKeySource) -> Arc<SourceKeys> {
        self.sources.get_with_by_ref(source, Arc::default)
    }

    /// Returns keys newer than those fetched at `newer_than` if the rate limit allows a fetch, and otherwise the latest
    /// cached keys.
    async fn fetch_newer(
        &self,
        source: &JwtKeySource,
        known: &SourceKeys,
        newer_than: Option<Instant>,
    ) -> Result<Arc<FetchedKeys>, KeysUnavailable> {
        let mut last_fetch = known.last_fetch.lock().await;
        let newest = known.newest.load_full();
        if let Some(newest) = newest.as_ref().filter(|newest| Some(newest.fetched) != newer_than) {
            return Ok(Arc::clone(newest));
        }

        if last_fetch.as_ref().is_none_or(|(fetched_at, _)| fetched_at.elapsed() >= FETCH_INTERVAL_MIN) {
            // Record the attempt first, so that a canceled fetch still counts toward the rate limit.
            let given_up = KeysUnavailable("the key fetch was canceled".to_owned());
            *last_fetch = Some((Instant::now(), Some(given_up)));
            let fetched = self.fetcher.fetch(source).await;
            *last_fetch = Some((Instant::now(), fetched.as_ref().err().cloned()));
            match fetched {
                Ok(keys) => {
                    let newer = Arc::new(FetchedKeys { keys, fetched: Instant::now() });
                    known.newest.store(Some(Arc::clone(&newer)));
                    return Ok(newer);
                }
                Err(error) => warn!(%error, "failed to fetch auth method keys"),
            }
        }

        let failure = last_fetch.as_ref().and_then(|(_, failure)| failure.clone());
        let failure = || failure.unwrap_or_else(|| KeysUnavailable("no keys are available".to_owned()));
        newest.filter(|newest| newest.fetched.elapsed() < KEYS_USABLE).ok_or_else(failure)
    }
}

#[cfg(test)]
mod tests;
