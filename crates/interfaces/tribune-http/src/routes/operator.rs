//! `/v1/operator/…`: Raft membership, autopilot, gossip keyrings and usage.

mod autopilot;
mod keyring;
mod raft;
mod usage;

use axum::Router;

use crate::extract::Guarded;
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    raft::routes().merge(autopilot::routes()).merge(keyring::routes()).merge(usage::routes())
}
