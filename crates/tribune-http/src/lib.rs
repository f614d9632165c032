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

mod authorize;
mod body_limit;
mod limits;
mod path;
mod route_access;
mod route_layer;
mod route_metrics;

mod error;
mod response;

mod extract;
mod http_service;

mod fair_queue;
mod rendering_pool;

mod cacheable_query;
mod read_options;
mod response_cache;
mod summary_cache;

mod datacenter;
mod datacenter_read;
mod plan_cache;
mod read_plan;
mod reading_client;
mod selection;
mod server_context;

mod ca_roots;
mod catalog;
mod clients;
mod health;
mod kv;
mod mesh;
mod session;
mod status;
mod summary;
mod txn;

mod acl;

mod agent_operations;

mod agent;

mod operator;

mod coordinate;
mod event;
mod history;
mod query;
mod snapshot;

mod unsupported;

use std::sync::Arc;

use axum::Router;
use tribune_core::Authorizer;
use tribune_local::LocalAgent;
use tribune_raft::Replica;

pub use agent::AgentApiConfig;
pub use agent_operations::{AgentOperations, OperationError, parse_log_level};
pub use ca_roots::{AGENT_CA_PENDING, AgentCaWatch};
pub use datacenter::DatacenterApiConfig;
pub use error::LeaderlessResponse;
pub use event::{ReceivedEvents, UserEvents};
pub use http_service::HttpService;
pub use limits::{CONFIGURED_BYTES_MAX, RENDERED_BYTES_MAX, REQUEST_BODY_TIMEOUT, REQUEST_BYTES_MAX};
pub use operator::{ForwardedCall, KeyringCommand, ServerOperations};
pub use route_metrics::ForwardedRequestMetrics;

use agent::AgentContext;
use datacenter::DatacenterContext;
use extract::Guarded;
use read_options::WaitJitter;
use route_layer::guard_routes;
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
    config: DatacenterApiConfig,
) -> Router {
    let context = ServerContext { dc: Arc::new(DatacenterContext::new(replica, authorizer, config)), server };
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
