//! `/v1/operator/…`: Raft membership, autopilot and gossip keyrings.

mod autopilot;
mod keyring;
mod raft;

use axum::Router;

use crate::extract::Guarded;
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    raft::routes().merge(autopilot::routes()).merge(keyring::routes())
}
