//! Replacements for `axum::routing::get` and its siblings that erase the handler's type.
//!
//! axum wraps each type of handler in several services. The compiler would generate them for every handler, and prove
//! for each of their methods that the handler's future is `Send`. Combine methods with `get(a).merge(put(b))`, because
//! `get(a).put(b)` does not erase `b`.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter};
use futures::future::BoxFuture;

/// The future of a handler. axum boxes it anyway, so erasing the handler adds no allocation to a request.
type HandlerFuture = BoxFuture<'static, Response>;

/// An `async fn` whose parameters are the extractors `T`.
pub(crate) trait RouteHandler<T, S>: Handler<T, S, Future = HandlerFuture> {}

impl<H: Handler<T, S, Future = HandlerFuture>, T, S> RouteHandler<T, S> for H {}

/// The state of a router.
pub(crate) trait RouterState: Clone + Send + Sync + 'static {}

impl<S: Clone + Send + Sync + 'static> RouterState for S {}

/// Routes `GET` and `HEAD` requests to `handler`.
pub(crate) fn get<T, S: RouterState>(handler: impl RouteHandler<T, S>) -> MethodRouter<S> {
    on(MethodFilter::GET, handler)
}

/// Routes `PUT` requests to `handler`.
pub(crate) fn put<T, S: RouterState>(handler: impl RouteHandler<T, S>) -> MethodRouter<S> {
    on(MethodFilter::PUT, handler)
}

/// Routes `POST` requests to `handler`.
pub(crate) fn post<T, S: RouterState>(handler: impl RouteHandler<T, S>) -> MethodRouter<S> {
    on(MethodFilter::POST, handler)
}

/// Routes `DELETE` requests to `handler`.
pub(crate) fn delete<T, S: RouterState>(handler: impl RouteHandler<T, S>) -> MethodRouter<S> {
    on(MethodFilter::DELETE, handler)
}

/// Routes requests with one of `methods` to `handler`.
pub(crate) fn on<T, S: RouterState>(methods: MethodFilter, handler: impl RouteHandler<T, S>) -> MethodRouter<S> {
    let erased = ErasedHandler(Arc::new(move |request, state| handler.clone().call(request, state)));
    axum::routing::on(methods, erased)
}

#[derive(Clone)]
struct ErasedHandler<S>(Arc<dyn Fn(Request, S) -> HandlerFuture + Send + Sync>);

impl<S: RouterState> Handler<(), S> for ErasedHandler<S> {
    type Future = HandlerFuture;

    fn call(self, request: Request, state: S) -> HandlerFuture {
        (self.0)(request, state)
    }
}
