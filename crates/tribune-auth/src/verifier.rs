//! Verifies tokens with the newest keys of their source, and asks for newer ones when a token needs them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use moka::sync::Cache;
use serde_json::Value;
use tokio::sync::Mutex;
use tracing::warn;
use tribune_core::acl::{JwtAlgorithm, JwtKeySource};

use crate::key::VerificationKey;
use crate::key_fetcher::{KeyFetcher, KeysUnavailable};
use crate::signed_token::{SignatureVerdict, SignedToken};

/// Of how many sources the keys are kept. Each auth method has one.
const SOURCES_MAX: u64 = 256;

/// After this time keys are fetched anew, so that one that was withdrawn does not count for long.
const KEYS_FRESH: Duration = Duration::from_secs(5 * 60);

/// As long as this keys count when newer ones cannot be had. Providers announce new keys days ahead.
const KEYS_USABLE: Duration = Duration::from_secs(60 * 60);

/// A source is asked again no sooner than after this time, whatever tokens are shown: anybody may make up a key's name.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(5);

/// Why a token is not believed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// It is no token.
    #[error("error parsing token: {0}")]
    Malformed(&'static str),
    /// Nobody who may has signed it.
    #[error("no known key successfully validated the token signature")]
    UnknownSignature,
    /// There are no keys to verify it with.
    #[error(transparent)]
    KeysUnavailable(#[from] KeysUnavailable),
}

/// Verifies tokens. It keeps the keys of their sources.
pub struct JwtVerifier {
    sources: Cache<JwtKeySource, Arc<SourceKeys>>,
    fetcher: KeyFetcher,
}

/// What is known of the keys of one source.
#[derive(Default)]
struct SourceKeys {
    /// The newest ones, which nobody waits for.
    newest: ArcSwapOption<FetchedKeys>,
    /// When they were last asked for, and why they did not come. Whoever holds it asks for all who wait (single-flight).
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
    /// Refuses a source whose keys cannot be had now. It is asked in any case, for whoever sets it up.
    pub async fn check_source(&self, source: &JwtKeySource) -> Result<(), KeysUnavailable> {
        let keys = self.fetcher.fetch(source).await?;
        self.source(source).newest.store(Some(Arc::new(FetchedKeys { keys, fetched: Instant::now() })));
        Ok(())
    }

    /// The claims of a token, if a key of the source has signed it in one of these ways.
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
        // While one login asks for newer keys, the others do with what there is: a source may take long.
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

    /// Keys that are newer than those fetched at `than`, if the source may be asked by now; else the newest there are.
    async fn fetch_newer(
        &self,
        source: &JwtKeySource,
        known: &SourceKeys,
        than: Option<Instant>,
    ) -> Result<Arc<FetchedKeys>, KeysUnavailable> {
        let mut last_fetch = known.last_fetch.lock().await;
        let newest = known.newest.load_full();
        if let Some(newest) = newest.as_ref().filter(|newest| Some(newest.fetched) != than) {
            return Ok(Arc::clone(newest));
        }
        if last_fetch.as_ref().is_none_or(|(asked, _)| asked.elapsed() >= FETCH_INTERVAL_MIN) {
            // Noted first: whoever gives up waiting has asked all the same.
            let given_up = KeysUnavailable("the keys were not waited for".to_owned());
            *last_fetch = Some((Instant::now(), Some(given_up)));
            let fetched = self.fetcher.fetch(source).await;
            *last_fetch = Some((Instant::now(), fetched.as_ref().err().cloned()));
            match fetched {
                Ok(keys) => {
                    let newer = Arc::new(FetchedKeys { keys, fetched: Instant::now() });
                    known.newest.store(Some(Arc::clone(&newer)));
                    return Ok(newer);
                }
                Err(error) => warn!(%error, "the keys of an auth method cannot be fetched"),
            }
        }
        let failure = last_fetch.as_ref().and_then(|(_, failure)| failure.clone());
        let failure = || failure.unwrap_or_else(|| KeysUnavailable("there are no keys".to_owned()));
        newest.filter(|newest| newest.fetched.elapsed() < KEYS_USABLE).ok_or_else(failure)
    }
}

#[cfg(test)]
mod tests;
