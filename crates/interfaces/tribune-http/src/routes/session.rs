//! Handlers for `/v1/session/…`: sessions, which hold locks on keys.

use axum::Router;
use axum::response::Response;
use bytes::Bytes;
use tracing::debug;
use tribune_api::kv::parse_session_or_unused;
use tribune_api::session::{DEFAULT_NODE_PARAMETER, SessionCreateRequest, SessionCreateResponse, SessionJson};
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::lease::SessionRenewal;
use tribune_core::state::View;
use tribune_core::{
    Authority, Command, CommandOutcome, CommandRefusal, FoldedName, SessionChange, SessionId, SessionRefusal, Topic,
};
use uuid::Uuid;

use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routing::{get, put};
use crate::server_context::ServerContext;

const MISSING_SESSION: &str = "Missing session";
const MISSING_NODE: &str = "Missing node name";
/// Starts with Consul's text, which clients may look for.
const NEEDS_NODE_HERE: &str = "Missing node registration: a session from another datacenter needs a TTL, and must name \
    no node and no checks. If it does so already, upgrade the agent that the client uses and the servers";

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/session/create", put(create_session))
        .route("/v1/session/destroy/{*id}", put(destroy_session))
        .route("/v1/session/renew/{*id}", put(renew_session))
        .route("/v1/session/info/{*id}", get(get_session))
        .route("/v1/session/node/{*name}", get(list_node_sessions))
        .route("/v1/session/list", get(list_sessions))
}

async fn create_session(context: Authorized<ServerContext>, query: Query, body: Bytes) -> Result<JsonBody, Error> {
    let request = SessionCreateRequest::from_body(&body)?;
    let id = Uuid::new_v4().to_string();
    let id = SessionId::new(&id).map_err(|reason| ApiError::server_error(reason.to_string()))?;
    let created = SessionCreateResponse { id: id.as_str().to_owned() };
    let origin = &context.origin;
    let ttl_min = context.dc.config.session_ttl_min;
    let is_for_remote_agent = origin.node_in(&context.dc.config.name).is_none()
        && (request.node.is_empty() || request.node == origin.node.as_str());
    let session = if is_for_remote_agent && (request.node.is_empty() || query.has_flag(DEFAULT_NODE_PARAMETER)) {
        request.into_remote_session(id, origin, ttl_min)?
    } else {
        request.into_session(id, &origin.node, ttl_min)?
    };
    debug!(node = %session.node, is_remote = session.is_remote, "creating a session");

    match context.propose(Command::Session(Box::new(SessionChange::Create(session)))).await? {
        CommandOutcome::Refused(CommandRefusal::Session(SessionRefusal::NoNode(_))) if is_for_remote_agent => {
            Err(ApiError::server_error(NEEDS_NODE_HERE).into())
        }
        CommandOutcome::Refused(refusal) => Err(ApiError::from(refusal).into()),
        _ => Ok(json::to_vec(&created, query.layout)?.into()),
    }
}

async fn destroy_session(context: Authorized<ServerContext>, id: PathTail, query: Query) -> Result<JsonBody, Error> {
    let id = parse_session_or_unused(id.require(MISSING_SESSION)?)?;
    let command = Command::Session(Box::new(SessionChange::Destroy(id)));
    context.apply_and_confirm(command, query.layout).await
}

/// Resets a session's TTL. The leader tracks TTLs in memory, so nothing is written to the log.
async fn renew_session(context: Authorized<ServerContext>, id: PathTail, query: Query) -> Result<JsonBody, Error> {
    let text = id.require(MISSING_SESSION)?;
    let gone = || ApiError::not_found(format!("Session id '{text}' not found"));
    let id = SessionId::new(text).map_err(|_| gone())?;
    let state = context.dc.replica.confirmed_state().await?;
    let session = state.view(&Authority::Unrestricted).session(&id).ok_or_else(gone)?;
    let caller = context.dc.current_authority(&state, &context.authority).await?;
    caller.require(Resource::Session, session.value.node.as_str(), Access::Write)?;

    if session.value.ttl.is_some() {
        let response = context.dc.replica.call_leader(SessionRenewal::encode_request(&id).into()).await?;
        match SessionRenewal::from_bytes(&response) {
            Some(SessionRenewal::Renewed) => {}
            Some(SessionRenewal::TooLate | SessionRenewal::Unknown) => return Err(gone().into()),
            None => {
                return Err(ApiError::server_error(
                    "the leader returned an invalid response to the session renewal: try again",
                )
                .into());
            }
        }
    }
    Ok(json::to_vec(&[SessionJson(session)], query.layout)?.into())
}

async fn get_session(id: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let id = parse_session_or_unused(id.require(MISSING_SESSION)?)?;
    let query = CacheableQuery::new("/v1/session/info/", id.as_str(), Topic::Session(id.clone()));
    let list = move |view: View<'_>, layout| json::list_to_vec(view.session(&id).map(SessionJson), layout);
    read.respond_without_consistency(query, list).await
}

async fn list_node_sessions(name: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let node = FoldedName::new(name.require(MISSING_NODE)?);
    let query = CacheableQuery::new("/v1/session/node/", node.as_str(), Topic::NodeSessions(node.clone()));
    let list =
        move |view: View<'_>, layout| json::list_to_vec(view.sessions_on(node.as_str()).map(SessionJson), layout);
    read.respond_without_consistency(query, list).await
}

async fn list_sessions(read: DatacenterRead) -> Result<Response, Error> {
    let query = CacheableQuery::new("/v1/session/list", "", Topic::Sessions);
    let list = |view: View<'_>, layout| json::list_to_vec(view.sessions().map(SessionJson), layout);
    read.respond_without_consistency(query, list).await
}
