//! The Consul-compatible HTTP API over a datacenter's [`Replica`] and a node's
//! [`LocalAgent`].
//!
//! [`agent_router`] answers for the node (`/v1/agent/…`), [`event_router`] for the events it sends and has received,
//! [`datacenter_router`] for the datacenter (catalog, health, status, keys, sessions, transactions). A server merges
//! all three, a client agent the first two, and [`HttpService`] puts Consul's rules around them. Handlers know one
//! datacenter, their own.
//!
//! ```text
//!   HttpService ──▶ route_layer ─▶ extract ─▶ handler ─▶ datacenter ───▶ response_cache ─▶ response
//!   paths, formats  token, body,   caller,       │       consistency,    rendered once,
//!      │            latency        parameters    │       blocking        shared
//!      ╰─ plan_cache: the same URL again ────────┼──────────▶
//!                                                └─▶ LocalAgent, AgentOperations, ServerOperations
//! ```

mod error;
mod limits;
mod response;

mod agent_operations;
mod extract;
mod forwarded_call;
mod forwarding;
mod server_context;
mod server_operations;
mod service_clients;
mod service_context;

mod http_service;
mod middleware;
mod read;
mod routes;

use std::sync::Arc;

use axum::Router;
use tribune_core::Authorizer;
use tribune_local::LocalAgent;
use tribune_raft::Replica;

pub use agent_operations::{AgentCaWatch, AgentOperations, OperationError, parse_log_level};
pub use error::LeaderlessResponse;
pub use forwarded_call::ForwardedCall;
pub use http_service::HttpService;
pub use limits::{CONFIGURED_BYTES_MAX, RENDERED_BYTES_MAX, REQUEST_BODY_TIMEOUT, REQUEST_BYTES_MAX};
pub use middleware::metrics::ForwardedRequestMetrics;
pub use read::blocking::DatacenterApiConfig;
pub use routes::agent::AgentApiConfig;
pub use routes::ca_roots::AGENT_CA_PENDING;
pub use routes::event::{ReceivedEvents, UserEvents};
pub use server_operations::{KeyringCommand, ServerOperations};
pub use service_clients::ServiceClients;

use extract::Guarded;
use middleware::route_layer::guard_routes;
use read::blocking::DatacenterContext;
use read::options::WaitJitter;
use routes::agent::AgentContext;
use routes::{
    acl, agent, catalog, clients, coordinate, event, health, history, kv, mesh, operator, query, session, snapshot,
    status, summary, txn, unsupported,
};
use server_context::ServerContext;

/// The API of this node: everything below `/v1/agent/`.
pub fn agent_router(
    agent: LocalAgent,
    operations: Arc<dyn AgentOperations>,
    authorizer: Arc<dyn Authorizer>,
    config: AgentApiConfig,
) -> Router {
    let routes = agent::routes().merge(mesh::agent_routes()).merge(unsupported::agent_routes());
    let context = AgentContext { agent, operations, authorizer, jitter: WaitJitter::new(config.seed), config };
    guard_routes(routes).with_state(Guarded::new(Arc::new(context)))
}

/// User events, which every agent sends and receives.
pub fn event_router(events: Arc<dyn UserEvents>) -> Router {
    guard_routes(event::routes()).with_state(Guarded::new(events))
}

/// The API of the datacenter: catalog, health, status, keys, sessions, transactions, operators, and a clear error
/// for each endpoint that is not supported.
pub fn datacenter_router(
    replica: Replica,
    server: Arc<dyn ServerOperations>,
    authorizer: Arc<dyn Authorizer>,
    service_clients: Arc<ServiceClients>,
    config: DatacenterApiConfig,
) -> Router {
    let context =
        ServerContext { dc: Arc::new(DatacenterContext::new(replica, authorizer, service_clients, config)), server };
    let routes = catalog::routes()
        .merge(health::routes())
        .merge(status::routes())
        .merge(summary::routes())
        .merge(clients::routes())
        .merge(session::routes())
        .merge(query::routes())
        .merge(acl::routes())
        .merge(coordinate::routes())
        .merge(history::routes())
        .merge(operator::routes())
        .merge(mesh::datacenter_routes())
        .merge(unsupported::datacenter_routes())
        .merge(kv::routes())
        .merge(txn::routes())
        .merge(snapshot::routes());
    guard_routes(routes).with_state(Guarded::new(Arc::new(context)))
}
