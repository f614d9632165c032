//! Limits the token lookups of clients that exceed a rate limit.
//!
//! A lookup precedes the rate check, because a valid token has a higher rate. Charging it to the anonymous rate would
//! let a flood keep every uncached token out, so only the client that presents bad tokens loses its lookups.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tribune_core::acl::TokenSecret;
use tribune_core::fair_share::ShareHolder;

/// Number of distinct tokens after which a client gets no more lookups. A program that repeats a deleted token
/// therefore does not affect the others on its host.
const TOKENS_PER_CLIENT_MAX: usize = 8;
/// Interval at which all failures are forgotten, which also bounds their memory.
const RESET_INTERVAL: Duration = Duration::from_secs(5);

/// The unresolved tokens of requests that a rate limit has refused recently.
#[derive(Default)]
pub(super) struct FailedLookups(Mutex<FailureWindow>);

#[derive(Default)]
struct FailureWindow {
    ends: Option<Instant>,
    token_hashes: HashMap<ShareHolder, HashSet<u64>>,
}

impl FailedLookups {
    /// Returns whether a client's token may be looked up.
    pub(super) fn allows(&self, client: ShareHolder, secret: &TokenSecret) -> bool {
        let mut window = self.0.lock();
        if window.ends.is_some_and(|ends| ends <= Instant::now()) {
            *window = FailureWindow::default();
        }
        let Some(failed) = window.token_hashes.get(&client) else { return true };
        failed.len() < TOKENS_PER_CLIENT_MAX && !failed.contains(&window.token_hashes.hasher().hash_one(secret))
    }

    pub(super) fn record(&self, client: ShareHolder, secret: &TokenSecret) {
        let mut window = self.0.lock();
        window.ends.get_or_insert_with(|| Instant::now() + RESET_INTERVAL);
        let hash = window.token_hashes.hasher().hash_one(secret);
        let failed = window.token_hashes.entry(client).or_default();
        if failed.len() < TOKENS_PER_CLIENT_MAX {
            failed.insert(hash);
        }
    }
}
