//! The sync's own HTTP port: `/live`, `/ready` and `/metrics`.

use std::convert::Infallible;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use http::{Request, Response, StatusCode};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tribune_api::acl::is_permission_denied;
use tribune_net::{Acceptor, AcceptorLimits, RequestBody};

/// Maximum number of connections. Only the kubelet and Prometheus connect.
const CONNECTIONS_MAX: usize = 512;
const NOT_READY: &str = "has not listed the cluster's objects and reached the registry yet";

/// The state of the sync. [`SyncStatus::metrics`] describes the fields.
#[derive(Default)]
pub(super) struct SyncStatus {
    /// Whether Services, EndpointSlices and nodes have all been listed, and the node has been claimed.
    pub(super) is_ready: AtomicBool,
    pub(super) is_active: AtomicBool,
    pub(super) instances: AtomicU64,
    pub(super) failed_services: AtomicU64,
    pub(super) transactions: AtomicU64,
    pub(super) kubernetes_writes: AtomicU64,
    pub(super) errors: AtomicU64,
    /// Notified when the token lacks a permission for the node or the lock.
    pub(super) denied: Notify,
}

impl SyncStatus {
    /// Counts a failure that concerns the node or the lock.
    pub(super) fn record_failure(&self, error: &str) {
        self.errors.fetch_add(1, Relaxed);
        // A failed transaction has only this text to tell a denial from other causes.
        if is_permission_denied(error) {
            self.denied.notify_waiters();
        }
    }

    /// Never returns.
    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener) {
        let limits = AcceptorLimits { connections_max: CONNECTIONS_MAX, ..AcceptorLimits::new("too many connections") };
        let service = tower::service_fn(move |request: Request<RequestBody>| {
            let (status, text) = match request.uri().path() {
                "/live" => (StatusCode::OK, String::new()),
                "/ready" if self.is_ready.load(Relaxed) => (StatusCode::OK, "ready".to_owned()),
                "/ready" => (StatusCode::SERVICE_UNAVAILABLE, NOT_READY.to_owned()),
                "/metrics" => (StatusCode::OK, self.metrics()),
                _ => (StatusCode::NOT_FOUND, "this port serves /live, /ready and /metrics".to_owned()),
            };
            let mut response = Response::new(text);
            *response.status_mut() = status;
            response.headers_mut().insert("content-type", http::HeaderValue::from_static("text/plain; version=0.0.4"));
            std::future::ready(Ok::<_, Infallible>(response))
        });
        Acceptor::new(listener, limits).serve(service, std::future::pending()).await;
    }

    fn metrics(&self) -> String {
        let mut text = String::new();
        for (name, value, about) in [
            ("active", self.is_active.load(Relaxed).into(), "Whether this replica holds the lock."),
            ("instances", self.instances.load(Relaxed), "Instances that this replica last synced."),
            ("failed_services", self.failed_services.load(Relaxed), "Services that cannot be registered."),
            ("transactions_total", self.transactions.load(Relaxed), "Transactions committed in the registry."),
            ("kubernetes_writes_total", self.kubernetes_writes.load(Relaxed), "Services and slices written."),
            ("errors_total", self.errors.load(Relaxed), "Failed calls to the registry or to Kubernetes."),
        ] {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            let name = format!("tribune_sync_{name}");
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "# HELP {name} {about}\n# TYPE {name} {kind}\n{name} {value}");
        }
        text
    }
}
