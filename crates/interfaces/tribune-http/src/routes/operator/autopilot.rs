//! Handlers for `/v1/operator/autopilot/…`: the autopilot configuration and server health.

use axum::Router;
use bytes::Bytes;
use http::StatusCode;
use tribune_api::operator::{AutopilotConfiguration, AutopilotHealth, AutopilotState, decode_autopilot_configuration};
use tribune_api::{ApiError, json};
use tribune_core::{Command, CommandOutcome, CommandRefusal, Index};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::forwarded_call::ForwardedCall;
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routing::{get, put};
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/operator/autopilot/configuration", get(get_configuration).merge(put(set_configuration)))
        .route("/v1/operator/autopilot/health", get(get_health))
        .route("/v1/operator/autopilot/state", get(get_state))
}

async fn get_configuration(read: DatacenterRead) -> Result<JsonBody, Error> {
    let state = read.read_state().await?;
    let Some(config) = state.autopilot() else {
        return Err(ApiError::server_error("autopilot config not initialized yet").into());
    };
    Ok(json::to_vec(&AutopilotConfiguration::from(config), read.query.layout)?.into())
}

async fn set_configuration(context: Authorized<ServerContext>, query: Query, body: Bytes) -> Result<JsonBody, Error> {
    let config = decode_autopilot_configuration(&body)?;
    let expected = match query.get_non_empty("cas") {
        None => None,
        Some(text) => Some(Index(text.parse().map_err(|_| {
            ApiError::bad_request(format!(
                "Error parsing cas value: strconv.ParseUint: parsing \"{text}\": invalid syntax"
            ))
        })?)),
    };
    let command = Command::SetAutopilot { config, expected };
    let is_done = match context.propose(command).await? {
        CommandOutcome::Applied | CommandOutcome::Unchanged | CommandOutcome::Transacted { .. } => true,
        CommandOutcome::Refused(CommandRefusal::AutopilotMoved) => false,
        CommandOutcome::Refused(refusal) => return Err(ApiError::from(refusal).into()),
    };
    Ok(json::to_vec(&is_done, query.layout)?.into())
}

async fn get_health(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<(StatusCode, JsonBody), Error> {
    context.try_forward_unless_leader(&query, call).await?;
    // Before autopilot's first round the report is empty, which counts as unhealthy.
    let report = context.server.autopilot_report().unwrap_or_default();
    let status = if report.healthy { StatusCode::OK } else { StatusCode::TOO_MANY_REQUESTS };
    Ok((status, json::to_vec(&AutopilotHealth::from(&report), query.layout)?.into()))
}

async fn get_state(context: Authorized<ServerContext>, query: Query, call: ForwardedCall) -> Result<JsonBody, Error> {
    context.try_forward_unless_leader(&query, call).await?;
    let report = context.server.autopilot_report().unwrap_or_default();
    let mut state = AutopilotState::new(&report, &context.dc.replica.state());
    state.gossip_key = context.server.gossip_key_stage();
    Ok(json::to_vec(&state, query.layout)?.into())
}
