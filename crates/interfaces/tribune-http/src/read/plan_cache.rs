//! A cache of read plans by URL. A repeated request skips routing, parsing and the response cache lookup.
//!
//! ```text
//!   first request ─▶ routes ─▶ handler ─▶ response with its ReadPlan ─▶ PlanCache
//!   next request  ─▶ PlanCache ─▶ ReadPlan ─▶ response
//! ```
//!
//! A plan applies to one URL, authority and set of origin settings. It lasts until another plan takes its slot or its
//! response is evicted.

use std::hash::BuildHasher;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use arc_swap::ArcSwapOption;
use axum::body::HttpBody;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use foldhash::quality::RandomState;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Uri};
use tribune_api::routes::RouteAccess;
use tribune_api::{EntrySettings, headers};
use tribune_core::Authority;

use crate::forwarded_call::VIA;
use crate::middleware::authorize::authorize_cached;
use crate::middleware::metrics::RouteMetrics;
use crate::read::plan::ReadPlan;
use crate::read::response_cache::is_worth_caching;
use crate::service_context::ServiceContext;

/// Number of cache slots. A hash of the request selects the slot, so a new plan evicts at most one other.
const PLANS_MAX: usize = 16_384;

/// Maximum length of a cached URL, in bytes. Together with the slot count, this bounds memory use.
const URL_BYTES_MAX: usize = 512;

/// Headers that cannot change the plan of a URL: planned reads ignore them, or read them again for every request. A
/// request with any other header takes the normal route, and its plan is not cached.
const PLAN_NEUTRAL_HEADERS: [&str; 12] = [
    "host",
    "user-agent",
    "accept",
    "accept-encoding",
    "connection",
    "content-length",
    "content-type",
    "authorization",
    headers::TOKEN,
    headers::FORWARDED_FOR,
    headers::DELTA_BASE,
    VIA,
];

/// A cache of recent plans. Lookups are lock-free.
#[derive(Default)]
pub(crate) struct PlanCache {
    hasher: RandomState,
    /// Allocated on first use, because an agent without datacenter routes never has a plan.
    slots: OnceLock<Box<[ArcSwapOption<CachedPlan>]>>,
}

struct CachedPlan {
    url: Box<str>,
    /// The settings of the agent at which the request entered, which determine the consistency and layout.
    settings: EntrySettings,
    route: RoutePlan,
}

/// A read plan together with its route's metrics.
#[derive(Clone)]
pub(crate) struct RoutePlan {
    plan: ReadPlan,
    metrics: Arc<RouteMetrics>,
}

impl RoutePlan {
    /// Attaches the route's metrics to the plan that a handler left in its response.
    pub(crate) fn complete(response: &mut Response, access: RouteAccess, metrics: &Arc<RouteMetrics>) {
        if access == RouteAccess::ByName
            && let Some(plan) = response.extensions_mut().remove()
        {
            response.extensions_mut().insert(Self { plan, metrics: Arc::clone(metrics) });
        }
    }
}

impl PlanCache {
    /// Caches the plan attached to the response for `uri`, if any.
    pub(crate) fn take_from(&self, response: &mut Response, uri: &Uri, settings: EntrySettings) {
        let Some(route) = response.extensions_mut().remove::<RoutePlan>() else { return };
        let url = uri.path_and_query().map_or("", |url| url.as_str());
        if url.len() <= URL_BYTES_MAX && is_worth_caching(route.plan.authority()) {
            let slots = self.slots.get_or_init(|| (0..PLANS_MAX).map(|_| ArcSwapOption::empty()).collect());
            let slot = self.slot_of(url, route.plan.authority(), &settings);
            slots[slot].store(Some(Arc::new(CachedPlan { url: url.into(), settings, route })));
        }
    }

    /// Returns the response future if the request's plan is cached. Boxed to keep the future of other requests small.
    pub(crate) fn handle(&self, service: &ServiceContext, request: &Request) -> Option<BoxFuture<'static, Response>> {
        let slots = self.slots.get()?;
        if request.method() != Method::GET || !request.body().is_end_stream() || !allows_plan(request.headers()) {
            return None;
        }

        let started = Instant::now();
        let authority = authorize_cached(service, RouteAccess::ByName, request)?.ok()?;
        let url = request.uri().path_and_query()?.as_str();
        let settings = &service.origin_of(request.extensions()).settings;
        let cached = slots[self.slot_of(url, &authority, settings)].load_full()?;
        if *cached.url != *url || cached.settings != *settings || *cached.route.plan.authority() != authority {
            return None;
        }

        let read = cached.route.plan.repeat(service, authority, request)?;
        Some(Box::pin(async move {
            let response = read.respond().await.into_response();
            cached.route.metrics.record_response(response.status(), started.elapsed());
            response
        }))
    }

    fn slot_of(&self, url: &str, authority: &Authority, settings: &EntrySettings) -> usize {
        self.hasher.hash_one((url, authority, settings)) as usize % PLANS_MAX
    }
}

/// Returns whether a request with these headers may use a cached plan, or leave one.
pub(crate) fn allows_plan(headers: &HeaderMap) -> bool {
    headers.keys().all(|name| PLAN_NEUTRAL_HEADERS.contains(&name.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_header_bypasses_the_cache() {
        let with = |name| Request::get("/").header("host", "h").header(name, "1").body(()).unwrap();
        assert!(allows_plan(with("X-Consul-Token").headers()));
        assert!(allows_plan(with(headers::DELTA_BASE).headers()));
        assert!(!allows_plan(with("X-Consul-Partition").headers()));
    }
}
