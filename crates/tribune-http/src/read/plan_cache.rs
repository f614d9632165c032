//! The plans of recent reads by their URLs: the next request for the same URL is answered without finding its route,
//! parsing it and looking its answer up.
//!
//! ```text
//!   first request ─▶ routes ─▶ handler ─▶ response with its ReadPlan ─▶ PlanCache
//!   the next one  ─▶ PlanCache ─▶ ReadPlan ─▶ response
//! ```

use std::hash::BuildHasher;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use arc_swap::ArcSwapOption;
use axum::body::HttpBody;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use foldhash::quality::RandomState;
use futures::future::BoxFuture;
use http::header::CACHE_CONTROL;
use http::{HeaderName, Method, Uri};
use tribune_api::{EntrySettings, headers};
use tribune_core::Authority;

use crate::http_service::HttpService;
use crate::middleware::authorize::authorize_cached;
use crate::middleware::metrics::RouteMetrics;
use crate::middleware::route_access::RouteAccess;
use crate::read::plan::ReadPlan;

/// Plans that are kept. Each has its place by a hash of its request, so that a new one replaces at most one other.
const PLANS_MAX: usize = 16_384;

/// Longest URL whose plan is kept, in bytes: with the number of plans this bounds their memory.
const URL_BYTES_MAX: usize = 512;

/// Headers that may change what a URL amounts to. Requests with one of them are left to the routes.
const SHAPING_HEADERS: [HeaderName; 2] = [CACHE_CONTROL, HeaderName::from_static(headers::NAMESPACE)];

/// The recent plans. Finding one takes no lock.
#[derive(Default)]
pub(crate) struct PlanCache {
    hasher: RandomState,
    /// Made for the first plan: an agent without a datacenter has none.
    places: OnceLock<Box<[ArcSwapOption<CachedPlan>]>>,
}

struct CachedPlan {
    url: Box<str>,
    /// The settings of the agent at which the request entered: they decide the consistency and the layout.
    settings: EntrySettings,
    route: RoutePlan,
}

/// The plan of a read, and what is measured of its route.
#[derive(Clone)]
pub(crate) struct RoutePlan {
    plan: ReadPlan,
    metrics: Arc<RouteMetrics>,
}

impl RoutePlan {
    /// Adds its route to the plan that a handler has left in its response.
    pub(crate) fn complete(response: &mut Response, access: RouteAccess, metrics: &Arc<RouteMetrics>) {
        if access == RouteAccess::ByName
            && let Some(plan) = response.extensions_mut().remove()
        {
            response.extensions_mut().insert(Self { plan, metrics: Arc::clone(metrics) });
        }
    }
}

impl PlanCache {
    /// Keeps the plan that the response to a URL brings, if it does.
    pub(crate) fn take_from(&self, response: &mut Response, uri: &Uri, settings: EntrySettings) {
        let Some(route) = response.extensions_mut().remove::<RoutePlan>() else { return };
        let url = uri.path_and_query().map_or("", |url| url.as_str());
        if url.len() <= URL_BYTES_MAX {
            let places = self.places.get_or_init(|| (0..PLANS_MAX).map(|_| ArcSwapOption::empty()).collect());
            let place = self.place_of(url, route.plan.authority(), &settings);
            places[place].store(Some(Arc::new(CachedPlan { url: url.into(), settings, route })));
        }
    }

    /// The answer to a request whose plan is here, in the making. In a box, so that requests without a plan are no larger
    /// for it.
    pub(crate) fn answer(&self, service: &HttpService, request: &Request) -> Option<BoxFuture<'static, Response>> {
        let places = self.places.get()?;
        let is_shaped = || SHAPING_HEADERS.iter().any(|name| request.headers().contains_key(name));
        if request.method() != Method::GET || !request.body().is_end_stream() || is_shaped() {
            return None;
        }
        let begun = Instant::now();
        let authority = authorize_cached(service, RouteAccess::ByName, request)?.ok()?;
        let url = request.uri().path_and_query()?.as_str();
        let settings = &service.origin_of(request.extensions()).settings;
        let cached = places[self.place_of(url, &authority, settings)].load_full()?;
        if *cached.url != *url || cached.settings != *settings || *cached.route.plan.authority() != authority {
            return None;
        }
        let read = cached.route.plan.repeat(service, authority, request)?;
        Some(Box::pin(async move {
            let response = read.respond().await.into_response();
            cached.route.metrics.record_response(response.status(), begun.elapsed());
            response
        }))
    }

    fn place_of(&self, url: &str, authority: &Authority, settings: &EntrySettings) -> usize {
        self.hasher.hash_one((url, authority, settings)) as usize % PLANS_MAX
    }
}
