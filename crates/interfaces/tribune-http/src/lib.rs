//! The Consul-compatible HTTP API, served from a datacenter's [`Replica`] and a node's [`LocalAgent`].
//!
//! [`agent_router`] serves the node's endpoints (`/v1/agent/…`), [`event_router`] serves user events, and
//! [`datacenter_router`] serves the replicated state (catalog, health, KV, sessions, ACLs and more). A server merges
//! all three routers and a client agent the first two. [`HttpService`] wraps the result and applies Consul's rules for
//! paths, methods and response formats. Handlers serve only the local datacenter; `tribune-federation` routes `?dc`.
//!
//! ```text
//!   HttpService ─▶ middleware ─▶ extract ─▶ routes ─┬─▶ LocalAgent, Replica, AgentOperations, ServerOperations
//!     │            ACLs, body    authority,         ╰─▶ read::blocking ─▶ read::response_cache
//!     │            limit         parameters               ▲  consistency,   rendered once, shared
//!     ╰─ repeated URL ─▶ read::plan_cache ────────────────╯  long polls
//! ```

mod error;
mod limits;
mod response;
mod routing;

mod agent_operations;
mod extract;
mod forwarded_call;
mod forwarding;
mod key_queues;
mod server_context;
mod server_operations;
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
pub use middleware::cross_site::{CrossSiteGuard, is_addressed_by_ip};
pub use middleware::metrics::ForwardedRequestMetrics;
pub use middleware::peer_naming::PeerNaming;
pub use middleware::request_token::{move_token_to_header, restore_in_redirect};
pub use read::blocking::{BehindResponse, DatacenterApiConfig};
pub use read::remote_copy::UnansweredStaleRead;
pub use routes::agent::AgentApiConfig;
pub use routes::ca_roots::AGENT_CA_PENDING;
pub use routes::callers::DROPPED_UNKNOWN_NAMES;
pub use routes::event::{ReceivedEvents, UserEvents};
pub use server_operations::{InvitationEndpoint, KeyringCommand, ServerOperations};

use extract::Guarded;
use middleware::route_layer::guard_routes;
use read::blocking::DatacenterContext;
use read::options::WaitJitter;
use routes::agent::AgentContext;
use routes::{
    acl, agent, catalog, clients, coordinate, datacenters, event, federation, health, history, kv, mesh, operator,
    query, session, snapshot, status, summary, txn, unsupported,
};
use server_context::ServerContext;

/// Returns the routes of this node: everything under `/v1/agent/`.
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

/// Returns the routes for user events, which every agent sends and receives.
pub fn event_router(events: Arc<dyn UserEvents>) -> Router {
    guard_routes(event::routes()).with_state(Guarded::new(events))
}

/// Returns the routes of the datacenter: catalog, health, status, KV, sessions, transactions, operator, and an error
/// for each endpoint that is not supported.
pub fn datacenter_router(
    replica: Replica,
    server: Arc<dyn ServerOperations>,
    authorizer: Arc<dyn Authorizer>,
    config: DatacenterApiConfig,
) -> Router {
    let dc = Arc::new(DatacenterContext::new(replica, authorizer, config));
    let context = ServerContext { dc, server, lock_queues: Default::default() };
    let routes = catalog::routes()
        .merge(health::routes())
        .merge(status::routes())
        .merge(summary::routes())
        .merge(clients::routes())
        .merge(routes::callers::routes())
        .merge(routes::servers::routes())
        .merge(routes::state_size::routes())
        .merge(routes::traffic::routes())
        .merge(routes::backup_secret::routes())
        .merge(routes::maintenance::routes())
        .merge(routes::node_lease::routes())
        .merge(session::routes())
        .merge(query::routes())
        .merge(acl::routes())
        .merge(coordinate::routes())
        .merge(datacenters::routes())
        .merge(history::routes())
        .merge(federation::routes())
        .merge(operator::routes())
        .merge(routes::config_entry::routes())
        .merge(routes::peering::routes())
        .merge(mesh::datacenter_routes())
        .merge(unsupported::datacenter_routes())
        .merge(kv::routes())
        .merge(routes::kv_replication::routes())
        .merge(txn::routes())
        .merge(snapshot::routes());
    guard_routes(routes).with_state(Guarded::new(Arc::new(context)))
}
