//! The layer around every handler: authorizes the request, collects its body, runs the handler and records the latency.
//!
//! The client controls how long its body takes to arrive, so a request is authorized both before and after that.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Instant;

use axum::Router;
use axum::body::HttpBody;
use axum::extract::{MatchedPath, Request};
use axum::response::{IntoResponse, Response};
use axum::routing::Route;
use futures::TryFutureExt;
use futures::future::BoxFuture;
use http::{Method, StatusCode};
use tower::{Service, layer::layer_fn};
use tribune_core::Authority;

use crate::error::Error;
use crate::middleware::authorize::{authorize_again, authorize_cached, authorize_request};
use crate::middleware::body_limit::{BodyLimit, collect_request, drain_refused_body};
use crate::middleware::metrics::RouteMetrics;
use crate::middleware::route_access::RouteAccess;
use crate::read::plan_cache::RoutePlan;
use crate::service_context::ServiceContext;

/// Wraps these routes in the layer.
pub(crate) fn guard_routes<S>(routes: Router<S>) -> Router<S>
where
    S: Clone + Send + Sync + 'static,
{
    routes.route_layer(layer_fn(|handler| GuardedRoute { handler, profile: Arc::default() }))
}

/// One method of a route. Implemented as a service because every request passes through it, and a layer built with
/// axum's `from_fn` allocates several times per request.
#[derive(Clone)]
struct GuardedRoute {
    handler: Route,
    /// The route's profile, initialized on the first request.
    profile: Arc<OnceLock<RouteProfile>>,
}

/// A route's required permission and metrics.
struct RouteProfile {
    access: RouteAccess,
    metrics: Arc<RouteMetrics>,
}

impl Service<Request> for GuardedRoute {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request) -> Self::Future {
        let route = request.extensions().get::<MatchedPath>().map_or("", MatchedPath::as_str);
        let profile = self.profile.get_or_init(|| RouteProfile {
            access: RouteAccess::of(request.method(), route),
            metrics: Arc::new(RouteMetrics::new(request.method(), route)),
        });

        let service = ServiceContext::of(request.extensions());
        let access = profile.access;
        if request.body().is_end_stream()
            && !access.needs_permission()
            && let Some(Ok(authority)) = authorize_cached(&service, access, &request)
        {
            request.extensions_mut().insert(authority);
            return self.handle(request);
        }

        let route = self.clone();
        Box::pin(async move { Ok(route.authorize_and_handle(&service, access, request).await.into_response()) })
    }
}

impl GuardedRoute {
    async fn authorize_and_handle(
        mut self,
        service: &ServiceContext,
        access: RouteAccess,
        mut request: Request,
    ) -> Result<Response, Error> {
        let authorizer = service.authorizer_for(request.uri().path());
        let mut authority = match authorize_request(service, access, &request).await {
            Ok(authority) => authority,
            Err(error) => {
                drain_refused_body(request.body_mut()).await;
                return Err(error);
            }
        };
        // Only its handler knows whether a restore with an unresolved token is worth reading.
        let is_first_restore = access == RouteAccess::AclWriteOrFirst && matches!(authority, Authority::Bearer(_));
        if !request.body().is_end_stream() && !is_first_restore {
            let limit = BodyLimit::of(request.uri().path(), &service.origin_of(request.extensions()).settings);
            request = collect_request(request, limit).await?;
            authority = authorize_again(service, authorizer, access, &authority).await?;
        }

        let is_guarded_read = request.method() == Method::GET && access.needs_permission();
        request.extensions_mut().insert(authority.clone());
        let Ok(response) = self.handle(request).await;
        if is_guarded_read && response.status().is_success() {
            // The handler may have waited for a leader or in a queue, and does not check this permission itself.
            authorize_again(service, authorizer, access, &authority).await?;
        }
        Ok(response)
    }

    fn handle(&mut self, request: Request) -> BoxFuture<'static, Result<Response, Infallible>> {
        let profile = Arc::clone(&self.profile);
        let started = Instant::now();
        let record = move |mut response: Response| {
            // Clients can send arbitrary methods, so unhandled ones are not recorded.
            if response.status() != StatusCode::METHOD_NOT_ALLOWED
                && let Some(RouteProfile { access, metrics }) = profile.get()
            {
                metrics.record_response(response.status(), started.elapsed());
                RoutePlan::complete(&mut response, *access, metrics);
            }
            response
        };
        Box::pin(self.handler.call(request).map_ok(record))
    }
}
