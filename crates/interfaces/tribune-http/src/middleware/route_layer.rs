//! The layer around every handler: authorizes the request, collects its body, runs the handler and records the latency.
//!
//! The client controls how long its body takes to arrive, so a request is authorized again after waiting for it.

use std::convert::Infallible;
use std::future::ready;
use std::pin::pin;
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
use tracing::debug;
use tribune_api::routes::RouteAccess;
use tribune_api::{ApiError, ApiRoute};
use tribune_core::Authority;

use crate::error::Error;
use crate::middleware::authorize::{authorize_again, authorize_cached, authorize_request};
use crate::middleware::body_limit::{BodyLimit, collect_request, drain_refused_body};
use crate::middleware::metrics::RouteMetrics;
use crate::read::mirror_base::MirrorBaseRequest;
use crate::read::plan_cache::RoutePlan;
use crate::service_context::ServiceContext;

/// Wraps these routes in the layer.
pub(crate) fn guard_routes<S>(routes: Router<S>) -> Router<S>
where
    S: Clone + Send + Sync + 'static,
{
    routes.route_layer(layer_fn(|handler| GuardedRoute { handler, metrics: Arc::default() }))
}

/// One method of a route. Implemented as a service because every request passes through it, and a layer built with
/// axum's `from_fn` allocates several times per request.
#[derive(Clone)]
struct GuardedRoute {
    handler: Route,
    /// Registered on the first request, because a layer is not told its route or method.
    metrics: Arc<OnceLock<Arc<RouteMetrics>>>,
}

impl Service<Request> for GuardedRoute {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request) -> Self::Future {
        let route = ApiRoute::of(&request);
        let matched = request.extensions().get::<MatchedPath>().map_or("", MatchedPath::as_str);
        if matched != route.pattern {
            // Everything so far was decided by the row, so no other route's handler may run.
            let error = ApiError::server_error(format!("{matched} is not in the table of routes"));
            return Box::pin(ready(Ok(Error::from(error).into_response())));
        }
        self.metrics.get_or_init(|| Arc::new(RouteMetrics::new(request.method(), route.pattern)));

        let service = ServiceContext::of(request.extensions());
        let access = route.access(request.method());
        // Most reads have nothing to wait for before the handler, and nothing to check after it.
        if request.body().is_end_stream()
            && !access.needs_permission()
            && let Some(Ok(authority)) = authorize_cached(&service, access, &request)
        {
            log_authorized(access, &authority);
            request.extensions_mut().insert(authority);
            return self.handle(access, request);
        }

        let guarded = self.clone();
        Box::pin(async move { Ok(guarded.authorize_and_handle(&service, route, &mut request).await.into_response()) })
    }
}

impl GuardedRoute {
    async fn authorize_and_handle(
        mut self,
        service: &ServiceContext,
        route: &ApiRoute,
        request: &mut Request,
    ) -> Result<Response, Error> {
        let access = route.access(request.method());
        let authorizer = service.authorizer_for(route);
        // This comes first, so that a caller without the permission cannot make this node buffer a body.
        let mut authority = match authorize_request(service, access, request).await {
            Ok(authority) => authority,
            Err(error) => {
                drain_refused_body(request.body_mut()).await;
                return Err(error);
            }
        };
        // The handler of a restore decodes the archive while it arrives, and then authorizes the caller again.
        if !request.body().is_end_stream() && !route.takes_archive(request.method()) {
            let limit = BodyLimit::of(route, &service.origin_of(request.extensions()).settings);
            let mut collecting = pin!(collect_request(request, limit));
            if let Poll::Ready(collected) = futures::poll!(&mut collecting) {
                collected?;
            } else {
                collecting.await?;
                // The token may have been revoked while the body arrived.
                authority = authorize_again(service, authorizer, access, &authority).await?;
            }
        }

        log_authorized(access, &authority);
        let is_guarded_read = request.method() == Method::GET && access.needs_permission();
        request.extensions_mut().insert(authority.clone());
        let Ok(response) = self.handle(access, std::mem::take(request)).await;
        if is_guarded_read && response.status().is_success() {
            // The handler may have waited for a leader or in a queue, and does not check this permission itself.
            authorize_again(service, authorizer, access, &authority).await?;
        }
        Ok(response)
    }

    /// Runs the handler, and records its latency and its plan.
    fn handle(&mut self, access: RouteAccess, request: Request) -> BoxFuture<'static, Result<Response, Infallible>> {
        if request.extensions().get::<MirrorBaseRequest>().is_some() {
            // This is only a step of a request that another datacenter serves.
            return Box::pin(self.handler.call(request));
        }
        let metrics = Arc::clone(&self.metrics);
        let started = Instant::now();
        let record = move |mut response: Response| {
            // Clients can send arbitrary methods, so unhandled ones are not recorded.
            if response.status() != StatusCode::METHOD_NOT_ALLOWED
                && let Some(metrics) = metrics.get()
            {
                metrics.record_response(response.status(), started.elapsed());
                RoutePlan::complete(&mut response, access, metrics);
            }
            response
        };
        Box::pin(self.handler.call(request).map_ok(record))
    }
}

/// Logs as whom a request reaches its handler. A denial is logged with its response, like every error.
fn log_authorized(required: RouteAccess, authority: &Authority) {
    match authority {
        Authority::Token(token) => match &token.accessor {
            Some(accessor) => debug!(?required, %accessor, "authorized the request with its token"),
            None if authority.is_delegated() => debug!(?required, "authorized the request with its token's rules"),
            None => debug!(?required, "authorized the request as anonymous"),
        },
        Authority::Bearer(_) => debug!(?required, "passing the request to its handler with an unresolved token"),
        Authority::Anonymous | Authority::Unrestricted => {
            debug!(?required, "skipping authorization because the route is open or ACLs are disabled");
        }
    }
}
