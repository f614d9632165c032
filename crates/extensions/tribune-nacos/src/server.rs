//! The Nacos server of one agent: the state that both ports share, and its background work.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::Full;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tribune_api::in_process::InProcessAgent;
use tribune_core::Authorizer;
use tribune_local::LocalAgent;
use tribune_net::RequestBody;

use crate::agent_api::AgentApi;
use crate::error::Error;
use crate::grpc_api::{self, OpenStreams};
use crate::host::NacosHost;
use crate::http_api;
use crate::names::{ConfigName, ServiceSource};
use crate::registry::{ForwardOutcome, ForwardedChange, InstanceRegistry};
use crate::watches::SharedWatches;

/// Clients add this to the HTTP port to get the gRPC port.
pub const GRPC_PORT_OFFSET: u16 = 1000;

/// Maximum size of a request body: a configuration of the default maximum size, even if every byte is escaped.
pub(crate) const BODY_BYTES_MAX: usize = 4 << 20;
/// Timeout for receiving a request body.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of concurrent searches for configurations. Each can hold a whole namespace in memory.
const SEARCHES_MAX: usize = 4;

/// The step in which heartbeat timeouts advance.
const TICK: Duration = Duration::from_millis(500);

/// Serves the Nacos protocols for one agent.
pub struct NacosServer {
    pub(crate) api: AgentApi,
    pub(crate) registry: InstanceRegistry,
    pub(crate) services: Arc<SharedWatches<ServiceSource>>,
    pub(crate) configs: Arc<SharedWatches<ConfigName>>,
    pub(crate) searches: Semaphore,
    pub(crate) streams: OpenStreams,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
}

/// The current load of a Nacos server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NacosStats {
    /// Number of gRPC clients.
    pub connections: usize,
    /// Number of ephemeral instances that this agent holds.
    pub ephemeral_instances: usize,
    /// Number of services and configurations that clients follow, counted once per token.
    pub watches: usize,
}

impl NacosServer {
    /// Creates a server. When `stop` is cancelled it disconnects its clients, but leaves their instances registered.
    pub fn new(
        host: Arc<dyn NacosHost>,
        api: InProcessAgent,
        authorizer: Arc<dyn Authorizer>,
        agent: LocalAgent,
        stop: CancellationToken,
    ) -> Self {
        let api = AgentApi::new(host, api, authorizer);
        let tasks = TaskTracker::new();
        Self {
            registry: InstanceRegistry::new(api.clone(), agent),
            services: SharedWatches::new(api.clone(), tasks.clone(), stop.clone()),
            configs: SharedWatches::new(api.clone(), tasks.clone(), stop.clone()),
            searches: Semaphore::new(SEARCHES_MAX),
            streams: OpenStreams::default(),
            api,
            tasks,
            stop,
        }
    }

    /// Expires instances and idle watches, and completes deferred registrations, until the server is stopped. Then
    /// waits for its tasks.
    pub fn run(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let expire = async {
                // Steps are counted, not measured, so that a pause of this process does not count against clients.
                while self.stop.run_until_cancelled(sleep(TICK)).await.is_some() {
                    self.registry.expire_heartbeats(TICK);
                    self.services.release_idle();
                    self.configs.release_idle();
                }
            };
            tokio::join!(expire, self.stop.run_until_cancelled(self.admit_deferred()));
            self.tasks.close();
            self.tasks.wait().await;
        })
    }

    async fn admit_deferred(&self) {
        loop {
            sleep(TICK).await;
            self.registry.admit_deferred().await;
        }
    }

    /// Handles a request on the HTTP port.
    pub fn handle_http(&self, request: Request<RequestBody>) -> BoxFuture<'_, Response<Full<Bytes>>> {
        Box::pin(async move { http_api::handle(self, request).await })
    }

    /// Handles a request on the gRPC port.
    pub fn handle_grpc(self: &Arc<Self>, request: Request<RequestBody>) -> BoxFuture<'_, Response<tonic::body::Body>> {
        Box::pin(async move { grpc_api::handle(self, request).await })
    }

    /// Applies a change from another server if this one holds the instance. The change is authorized again.
    pub fn apply_forwarded<'a>(&'a self, change: &'a ForwardedChange) -> BoxFuture<'a, ForwardOutcome> {
        Box::pin(async move {
            // After the stop, another server must take the instance over.
            if self.stop.is_cancelled() { ForwardOutcome::NotHeld } else { self.registry.apply_forwarded(change).await }
        })
    }

    /// Fails a request as soon as the server stops. The Python client never listens for changes again if it reconnects
    /// while such a request is pending.
    pub(crate) async fn unless_stopped<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        self.stop.run_until_cancelled(request).await.unwrap_or_else(|| Err(Error::stopping()))
    }

    /// Returns the current load.
    pub fn stats(&self) -> NacosStats {
        NacosStats {
            connections: self.streams.count(),
            ephemeral_instances: self.registry.ephemeral_count(),
            watches: self.services.count() + self.configs.count(),
        }
    }
}
