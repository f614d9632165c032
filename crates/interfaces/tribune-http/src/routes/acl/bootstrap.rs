//! Handlers for `/v1/acl/bootstrap`, which creates the first token once and requires no token, and for
//! `/v1/acl/replication`.

use std::time::Duration;

use axum::Router;
use tribune_api::acl::{
    BootstrapJson, BootstrapRequest, TokenJson, anonymous_token, bootstrap_token, builtin_policies,
};
use tribune_api::error::NO_CLUSTER_LEADER;
use tribune_api::operator::AclReplicationBody;
use tribune_api::{ApiError, json};
use tribune_core::acl::{AclChange, AclKey, AclObject, AclRefusal};
use tribune_core::{Authority, Command, CommandOutcome, CommandRefusal};

use super::now;
use super::token::new_token_ids;
use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::forwarded_call::ForwardedCall;
use crate::forwarding::SYNC_REPLICA;
use crate::response::JsonBody;
use crate::routing::{get, put};
use crate::server_context::ServerContext;

/// Maximum wait for a comparison with the primary. It is below the timeout of a call to the leader.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(8);

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/acl/bootstrap", put(bootstrap)).route("/v1/acl/replication", get(get_replication_status))
}

async fn bootstrap(context: Authorized<ServerContext>, query: Query, call: ForwardedCall) -> Result<JsonBody, Error> {
    let request = BootstrapRequest::decode(&call.body)?;
    let primary = context.primary_datacenter();
    if primary != context.dc.config.name {
        let text = format!("ACL bootstrap must be run in the primary datacenter, {:?}", primary.as_str());
        return Err(ApiError::server_error(text).into());
    }

    // An operator who has lost all tokens authorizes another bootstrap with a file on the leader's disk.
    context.forward_unless_leader(&query, call).await?;
    // This precedes the read, so that a setup that completes in between is in the state.
    if context.server.awaits_setup() {
        let text = "Permission denied: ACL bootstrap is not allowed in a datacenter that `tribune init` has set up: \
                    use management.token in the configuration directory of its first server";
        return Err(ApiError::new(403, text).into());
    }
    let state = context.dc.replica.confirmed_state().await?;
    let done = state.acl().bootstrap_reset_index(now());
    // Root needs no token, so a promoted or restored datacenter can be in use without any that closes the bootstrap.
    if done.is_none() && state.acl().hosts().any(|host| host.is_server) {
        let text = "Permission denied: ACL bootstrap is not allowed in a datacenter with enrolled servers: run \
                    `sudo tribune acl token create -policy-name=global-management` on one of them";
        return Err(ApiError::new(403, text).into());
    }
    let reset = context.server.bootstrap_reset().await;
    if let Some((reset, done)) = reset.zip(done).filter(|(reset, done)| reset != done) {
        let text = format!("Invalid bootstrap reset index (specified {reset}, reset index: {done})");
        return Err(ApiError::server_error(text).into());
    }

    if reset.is_none()
        && let Some(done) = done
    {
        return Err(ApiError::from(CommandRefusal::Acl(AclRefusal::Bootstrapped(done))).into());
    }

    // The first leader is about to create these. If it already has, the write is rejected.
    let policies = builtin_policies().map(AclObject::Policy);
    for object in policies.into_iter().chain([AclObject::Token(anonymous_token(now()))]) {
        if state.acl().object(&object.key()).is_some() {
            continue;
        }
        let change = Command::Acl(Box::new(AclChange::Put { object, is_new: true }));
        context.dc.replica.propose(&Authority::Unrestricted, change).await?;
    }

    let token = bootstrap_token(request, new_token_ids(), state.acl(), now())?;
    let key = AclKey::Token(token.accessor.clone());
    let command = Command::Acl(Box::new(AclChange::Bootstrap { token, reset }));
    // The Raft log orders concurrent bootstrap requests, and only the first succeeds.
    if let CommandOutcome::Refused(refusal) = context.propose_unrestricted(command).await? {
        return Err(ApiError::from(refusal).into());
    }

    if reset.is_some() {
        context.server.remove_bootstrap_reset().await;
    }

    let state = context.state_after_write().await;
    let acl = state.acl();
    let stored = acl.object(&key).and_then(|stored| TokenJson::from_stored(stored, acl, true));
    let stored = stored.ok_or_else(super::written_but_unreadable)?;
    Ok(json::to_vec(&BootstrapJson::new(stored), query.layout)?.into())
}

/// Forwards to the leader, which runs replication and so has its status.
async fn get_replication_status(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    context.try_forward_unless_leader(&query, call).await?;
    if query.has_flag(SYNC_REPLICA)
        && tokio::time::timeout(SYNC_WAIT_MAX, context.server.sync_acl_replica()).await == Ok(false)
    {
        return Err(ApiError::server_error(NO_CLUSTER_LEADER).into());
    }
    let status = context.server.acl_replication().map(AclReplicationBody::from).unwrap_or_default();
    Ok(json::to_vec(&status, query.layout)?.into())
}
