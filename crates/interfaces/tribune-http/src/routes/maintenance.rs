//! Handler for `/v1/tribune/maintenance`: maintenance mode for any node or instance of the datacenter.
//!
//! The change is written to the catalog with the caller's authority, and the node's agent adopts it from there, so the
//! caller's token never reaches that agent. See [`MaintenanceRequest`].

use std::time::Duration;

use axum::Router;
use tokio::time::{Instant, timeout_at};
use tribune_api::maintenance::{MaintenanceBody, MaintenanceParameters};
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::check::{MaintenanceProgress, MaintenanceRequest};
use tribune_core::membership::is_failed_host;
use tribune_core::reconcile::SERVER_INSTANCE;
use tribune_core::state::{LIVENESS_CHECK, NodeView};
use tribune_core::{
    Authority, CatalogOp, Check, CheckId, Command, CommandOutcome, FoldedName, State, Topic, Transaction, TxnOp,
};
use tribune_local::is_drain;

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::response::JsonBody;
use crate::routing::put;
use crate::server_context::ServerContext;

/// How long a request waits for the agent. A reachable one needs a read, an fsync and a write.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason of the plain maintenance into which a drain turns before it ends.
const DRAIN_ENDING: &str = "The drain is ending.";

/// How often the agent is asked to end a drain. Without its confirmation, the request fails.
const DRAIN_END_ATTEMPTS: usize = 3;

/// What enabling does to maintenance that is already on.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PresentReason {
    Keep,
    Replace,
}

/// A request that the caller may make, and its node in one state.
struct PermittedMaintenance<'a> {
    node: NodeView<'a>,
    request: MaintenanceRequest,
}

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/maintenance", put(set_maintenance))
}

async fn set_maintenance(mut context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let parameters = MaintenanceParameters::from_query(&query)?;
    if !parameters.enable {
        end_drain(&mut context, parameters).await?;
    }
    let present = if is_drain(parameters.reason) { PresentReason::Replace } else { PresentReason::Keep };
    let confirmed = change_and_wait(&mut context, parameters, present).await?;
    if !confirmed {
        metrics::counter!("tribune.maintenance.unconfirmed").increment(1);
    }
    Ok(json::to_vec(&MaintenanceBody { confirmed }, query.layout)?.into())
}

/// Turns a drain into plain maintenance, which makes the agent discard the results from before the restart. Disabling
/// takes effect before the agent learns of it, so those results would otherwise put the instance back into service.
async fn end_drain(context: &mut Authorized<ServerContext>, disable: MaintenanceParameters<'_>) -> Result<(), Error> {
    let state = context.dc.replica.confirmed_state().await?;
    context.authority = context.dc.current_authority(&state, &context.authority).await?;
    if !PermittedMaintenance::find(&state, &context.authority, disable)?.has_drain_to_end(context) {
        return Ok(());
    }
    let plain = MaintenanceParameters { enable: true, reason: DRAIN_ENDING, ..disable };
    for _ in 0..DRAIN_END_ATTEMPTS {
        if change_and_wait(context, plain, PresentReason::Replace).await? {
            return Ok(());
        }
    }
    let text = "The node's agent has not confirmed the end of the drain, so maintenance stays enabled: try again";
    Err(ApiError::new(409, text).into())
}

/// Records the request, again if a concurrent sync of the agent overwrites it. Returns whether it is confirmed.
async fn change_and_wait(
    context: &mut Authorized<ServerContext>,
    parameters: MaintenanceParameters<'_>,
    present: PresentReason,
) -> Result<bool, Error> {
    let mut state = context.dc.replica.confirmed_state().await?;
    let topic = Topic::Node(FoldedName::new(parameters.node));
    let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
    let mut was_recorded = false;
    loop {
        context.authority = context.dc.current_authority(&state, &context.authority).await?;
        let target = PermittedMaintenance::find(&state, &context.authority, parameters)?;
        match target.progress(present) {
            MaintenanceProgress::Done => return Ok(true),
            MaintenanceProgress::Pending if was_recorded => {}
            MaintenanceProgress::Opposed if was_recorded => {
                return Err(ApiError::new(409, "A concurrent request has reversed this change").into());
            }
            _ if !target.needs_adoption(context) => {
                return write(context, target.direct_command(), parameters).await.map(|()| true);
            }
            _ => {
                write(context, target.marker_command(), parameters).await?;
                was_recorded = true;
                if target.node.checks().any(|it| is_failed_host(it.check)) {
                    return Ok(false);
                }
                // If this fails, the agent finds the request in its next periodic sync.
                let _ = timeout_at(deadline, context.server.request_full_sync(target.node.name())).await;
            }
        }

        let seen = state.index_of(&topic);
        if Instant::now() >= deadline {
            return Ok(false);
        }
        state = context.dc.replica.changed(&topic, seen, deadline).await;
        if state.index_of(&topic) <= seen {
            return Ok(false);
        }
    }
}

async fn write(
    context: &Authorized<ServerContext>,
    command: Command,
    parameters: MaintenanceParameters<'_>,
) -> Result<(), Error> {
    match context.propose(command).await? {
        // The node or instance was removed in the meantime.
        CommandOutcome::Refused(_) => Err(not_found(parameters).into()),
        _ => Ok(()),
    }
}

impl<'a> PermittedMaintenance<'a> {
    /// Looks up and authorizes the target. One that the caller may neither change nor read is treated as missing.
    fn find(state: &'a State, caller: &Authority, parameters: MaintenanceParameters<'_>) -> Result<Self, Error> {
        let refuse_unseen = || {
            if caller.allows(Resource::Node, parameters.node, Access::Read) {
                Error::from(not_found(parameters))
            } else {
                caller.denial(Resource::Node, parameters.node, Access::Write).into()
            }
        };
        let node = state.view(&Authority::Unrestricted).node(parameters.node).ok_or_else(refuse_unseen)?;
        let instance = parameters.service_id.map(|id| node.instance(id).ok_or_else(refuse_unseen)).transpose()?;
        let request =
            MaintenanceRequest::new(instance.map(|it| &it.service.value.id), parameters.enable, parameters.reason);
        let request = request.map_err(|_| refuse_unseen())?;
        let target = Self { node, request };
        let Err(denied) = state.permit(caller, &target.marker_command()) else { return Ok(target) };
        let seen = state.view(caller).node(parameters.node);
        if seen.is_some_and(|node| parameters.service_id.is_none_or(|id| node.instance(id).is_some())) {
            Err(denied.into())
        } else {
            Err(refuse_unseen())
        }
    }

    fn stored_check(&self) -> Option<&Check> {
        self.node.check(self.request.spec.id.as_str()).map(|it| &it.check.value)
    }

    fn progress(&self, present: PresentReason) -> MaintenanceProgress {
        let has_other_reason = self.stored_check().is_some_and(|check| *check.notes != *self.request.spec.notes);
        match self.request.progress(self.node) {
            MaintenanceProgress::Done if has_other_reason && present == PresentReason::Replace => {
                MaintenanceProgress::Unrecorded
            }
            progress => progress,
        }
    }

    /// Returns whether the target's agent has a drain. The instances of a failed host are out of service anyway.
    fn has_drain_to_end(&self, context: &ServerContext) -> bool {
        let Some(check) = self.stored_check() else { return false };
        let is_ending = &*check.notes == DRAIN_ENDING && MaintenanceRequest::recorded_in(check).is_some();
        (is_drain(&check.notes) || is_ending)
            && self.needs_adoption(context)
            && !self.node.checks().any(|it| is_failed_host(it.check))
    }

    /// Returns whether an agent owns the target's checks.
    fn needs_adoption(&self, context: &ServerContext) -> bool {
        if self.request.spec.service_id.as_ref().is_some_and(|id| id.as_str() == SERVER_INSTANCE) {
            return false;
        }
        context.server.has_agent(self.node.name()) || self.node.check(LIVENESS_CHECK).is_some()
    }

    /// Returns the command that records the request for the agent.
    fn marker_command(&self) -> Command {
        self.command(CatalogOp::Set(Box::new(self.request.to_marked_check())))
    }

    /// Returns the command that changes the mode of a target without an agent.
    fn direct_command(&self) -> Command {
        self.command(if self.request.enable {
            CatalogOp::Set(Box::new(self.request.to_plain_check()))
        } else {
            CatalogOp::Delete(self.request.spec.id.clone())
        })
    }

    /// A transaction, because a registration would restore a node that has just been removed.
    fn command(&self, operation: CatalogOp<CheckId, Check>) -> Command {
        Command::Transaction(Box::new(Transaction(vec![TxnOp::Check(self.node.name().clone(), operation)])))
    }
}

fn not_found(parameters: MaintenanceParameters<'_>) -> ApiError {
    let node = parameters.node;
    ApiError::not_found(match parameters.service_id {
        Some(id) => format!("No service registered with ID {id:?} on node {node:?}"),
        None => format!("No node registered with name {node:?}"),
    })
}
