//! The effective options of a read: consistency mode, blocking and cache use.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::request::Parts;
use tribune_api::query_parameters::ReadOptions;
use tribune_api::routes::{ApiRoute, RouteSubject};
use tribune_core::{Authority, Index, ReadConsistency, SplitMix64};

use crate::extract::Authorized;
use crate::read::body_history::requested_base;
use crate::read::rendering_pool::RenderingClient;

/// The maximum jitter is the wait time divided by this. Jitter keeps clients that started waiting together from all
/// returning together.
const JITTER_DIVISOR: u32 = 16;

/// The options of a read after applying the configuration to those in the request.
pub(crate) struct EffectiveReadOptions {
    /// Consistency mode of the read.
    pub(crate) consistency: ReadConsistency,
    /// Maximum lag behind the leader for a stale read. Beyond it, the read uses the default mode.
    pub(crate) max_stale: Option<Duration>,
    /// Block until something is newer than this index; 0 does not block.
    pub(crate) index: Index,
    /// Block for at most this long.
    pub(crate) wait: Duration,
    /// Whether the client requested `?cached` and so gets the cache headers.
    pub(crate) cached: bool,
    /// Whether a stale read is served from the provisional catalog, if there is one.
    pub(crate) is_discovery: bool,
    /// The digest of the body that a client agent has, if it accepts a delta.
    pub(crate) delta_base: Option<u64>,
    /// The client that sent the request.
    pub(crate) client: RenderingClient,
    /// The client's permissions.
    pub(crate) authority: Authority,
}

impl EffectiveReadOptions {
    /// Combines the options of a request with the settings of the agent at which it entered.
    pub(crate) fn new<T>(options: &ReadOptions, request: &Parts, context: &Authorized<T>) -> Self {
        let settings = &context.origin.settings;
        let subject = ApiRoute::of_parts(&request.extensions, &request.uri).subject;
        let is_discovery = match subject {
            RouteSubject::Catalog | RouteSubject::Summary => true,
            // One route reads, explains and executes a query, because a name may contain slashes.
            RouteSubject::PreparedQuery => request.uri.path().ends_with("/execute"),
            RouteSubject::Process | RouteSubject::Identity | RouteSubject::Other => false,
        };
        let default_bound = if subject == RouteSubject::Catalog { settings.discovery_max_stale } else { None };
        let (consistency, max_stale) = match (options.consistency, default_bound) {
            (Some(requested), _) => (requested, options.max_stale),
            (None, Some(bound)) => (ReadConsistency::Stale, Some(bound)),
            (None, None) => (ReadConsistency::Default, None),
        };

        Self {
            consistency,
            max_stale,
            index: Index(options.index),
            wait: options.wait,
            cached: options.cached && settings.use_cache,
            is_discovery,
            delta_base: requested_base(&request.extensions, &request.headers),
            client: context.client.clone(),
            authority: context.authority.clone(),
        }
    }
}

/// Jitter for the waits of blocking queries, from a seeded generator.
#[derive(Debug)]
pub(crate) struct WaitJitter(AtomicU64);

impl WaitJitter {
    pub(crate) fn new(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }

    /// Returns `wait` with jitter added.
    pub(crate) fn add_to(&self, wait: Duration) -> Duration {
        let fraction = f64::from((self.next_random() >> 32) as u32) / f64::from(u32::MAX);
        wait + (wait / JITTER_DIVISOR).mul_f64(fraction)
    }

    /// Returns the next random number.
    pub(crate) fn next_random(&self) -> u64 {
        // Each step is a single atomic addition, so readers never block each other.
        SplitMix64(self.0.fetch_add(SplitMix64::STEP, Ordering::Relaxed)).next_u64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_jitter_is_at_most_one_sixteenth() {
        let wait = Duration::from_secs(160);
        let draw = |seed| {
            let jitter = WaitJitter::new(seed);
            (0..1000).map(|_| jitter.add_to(wait)).collect::<Vec<_>>()
        };
        let drawn = draw(7);
        assert_eq!(drawn, draw(7));
        assert_ne!(drawn, draw(8));
        assert!(drawn.iter().all(|drawn| *drawn >= wait && *drawn <= wait + Duration::from_secs(10)));
        assert!(drawn.iter().any(|drawn| *drawn > wait + Duration::from_secs(8)));
    }
}
