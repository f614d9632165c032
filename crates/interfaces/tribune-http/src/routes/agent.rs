//! Handlers for `/v1/agent/…`: this node, its process, and its services and checks.

mod checks;
mod health;
mod registration_access;
mod services;

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, StatusCode};
use tribune_api::agent::{AgentTokenUpdate, ForceLeaveOutcome, MemberBody};
use tribune_api::headers::MEMBER_ALIVE;
use tribune_api::query_parameters::WaitLimits;
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, Resource, TokenSecret};
use tribune_core::{Authorizer, NodeName, reauthorize_after};
use tribune_local::LocalAgent;

use crate::agent_operations::{AgentOperations, parse_log_level};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::read::list_filter::ListFilter;
use crate::read::options::WaitJitter;
use crate::read::rendering_pool::RenderingClient;
use crate::read::selection::{CompiledFilter, has_regex};
use crate::response::JsonBody;
use crate::routing::{get, put};
use registration_access::RegistrationAccess;

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// The content type of Prometheus' text format.
const PROMETHEUS: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// Configuration of the agent's endpoints.
#[derive(Debug, Clone)]
pub struct AgentApiConfig {
    /// This node's name.
    pub name: NodeName,
    /// Default and maximum wait time of blocking queries.
    pub waits: WaitLimits,
    /// Seed of the jitter that is added to the waits of blocking queries.
    pub seed: u64,
}

/// State shared by the `/v1/agent/` handlers.
pub(crate) struct AgentContext {
    pub(crate) config: AgentApiConfig,
    pub(crate) agent: LocalAgent,
    pub(crate) operations: Arc<dyn AgentOperations>,
    /// Resolves tokens; consulted again after a wait.
    pub(crate) authorizer: Arc<dyn Authorizer>,
    pub(crate) jitter: WaitJitter,
}

pub(crate) fn routes() -> Router<Guarded<AgentContext>> {
    Router::new()
        .route("/", get(async || "Tribune Agent"))
        .route("/v1/agent/self", get(get_self))
        .route("/v1/agent/version", get(get_version))
        .route("/v1/agent/host", get(get_host))
        .route("/v1/agent/members", get(list_members))
        .route("/v1/agent/metrics", get(get_metrics))
        .route("/v1/agent/metrics/stream", get(stream_metrics))
        .route("/v1/agent/monitor", get(stream_logs))
        .route("/v1/agent/reload", put(reload_config))
        .route("/v1/tribune/alerts/test", put(test_alerts))
        .route("/v1/agent/leave", put(leave_pool))
        .route("/v1/agent/join/{*address}", put(join_pool))
        .route("/v1/agent/force-leave/{*node}", put(force_leave))
        .route("/v1/agent/maintenance", put(set_maintenance))
        .route("/v1/agent/token/{*kind}", put(set_token))
        .merge(services::routes())
        .merge(checks::routes())
        .merge(health::routes())
}

async fn get_self(context: Authorized<AgentContext>, query: Query) -> Result<JsonBody, Error> {
    Ok(json::to_vec(&context.operations.agent_self(), query.layout)?.into())
}

async fn get_version(context: Authorized<AgentContext>, query: Query) -> Result<JsonBody, Error> {
    Ok(json::to_vec(&context.operations.version(), query.layout)?.into())
}

async fn get_host(context: Authorized<AgentContext>, query: Query) -> Result<JsonBody, Error> {
    Ok(json::to_vec(&context.operations.machine_info(), query.layout)?.into())
}

async fn list_members(context: Authorized<AgentContext>, query: Query) -> Result<Response, Error> {
    if query.get_non_empty("segment").is_some_and(|name| name != "_all") {
        let text = "Invalid query parameter: \"segment\" - Network segments are a Consul Enterprise feature";
        return Err(ApiError::bad_request(text).into());
    }

    let mut members = context.operations.list_members(query.has_flag("wan"));
    let acls = ListFilter::new(&context.authority);
    members.retain(|member| acls.may_read(Resource::Node, &member.name));
    let layout = query.layout;
    respond_filtered(context.client.clone(), &query, acls, move |filter| {
        let filter = CompiledFilter::new::<MemberBody>(filter)?;
        json::list_to_vec(members.into_iter().filter(|member| filter.matches(member)), layout)
    })
    .await
}

async fn get_metrics(context: Authorized<AgentContext>, query: Query, headers: HeaderMap) -> Result<Response, Error> {
    let operations = &context.operations;
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let by_type = accept.contains("application/openmetrics-text") || accept.contains("version=0.0.4");
    if query.get("format") != Some("prometheus") && !by_type {
        return Ok(JsonBody::from(json::to_vec(&operations.metrics(), query.layout)?).into_response());
    }
    match operations.prometheus_metrics() {
        Some(text) => Ok(([(CONTENT_TYPE, PROMETHEUS)], text).into_response()),
        None => {
            let text = "Prometheus is not enabled since its retention time is not positive";
            Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE.as_u16(), text).into())
        }
    }
}

/// Sends one line of JSON for each interval. `consul debug` records them.
async fn stream_metrics(context: Authorized<AgentContext>) -> Response {
    let operations = Arc::clone(&context.operations);
    let lines = context.operations.metrics_intervals().map(move |()| -> serde_json::Result<Vec<u8>> {
        let mut line = serde_json::to_vec(&operations.metrics())?;
        line.push(b'\n');
        Ok(line)
    });
    let lines = lines.take_until(wait_for_lost_access(context));
    ([(CONTENT_TYPE, TEXT)], Body::from_stream(lines)).into_response()
}

async fn stream_logs(context: Authorized<AgentContext>, query: Query) -> Result<Response, Error> {
    let name = query.get_non_empty("loglevel").unwrap_or("info");
    let level = parse_log_level(name).ok_or_else(|| ApiError::bad_request(format!("Unknown log level: {name}")))?;
    let lines = context.operations.stream_logs(level, query.has_flag("logjson")).map(Ok::<_, Infallible>);
    let lines = lines.take_until(wait_for_lost_access(context));
    Ok(([(CONTENT_TYPE, TEXT)], Body::from_stream(lines)).into_response())
}

/// Waits until the caller loses read access to this agent because its token was deleted, changed or expired.
async fn wait_for_lost_access(context: Authorized<AgentContext>) {
    let mut caller = context.authority.clone();
    while caller.allows(Resource::Agent, context.config.name.as_str(), Access::Read) {
        let Ok((_, renewed)) = reauthorize_after(&*context.authorizer, &caller, pending::<()>()).await else { return };
        caller = renewed;
    }
}

async fn reload_config(context: Authorized<AgentContext>, query: Query) -> Result<Response, Error> {
    let unapplied = context.operations.reload_config().await?;
    if unapplied.is_empty() {
        // Consul's response has no body.
        return Ok(().into_response());
    }
    Ok(JsonBody::from(json::to_vec(&serde_json::json!({"NotApplied": unapplied}), query.layout)?).into_response())
}

async fn test_alerts(context: Authorized<AgentContext>) -> Result<(), Error> {
    Ok(context.operations.test_alerts().await?)
}

async fn leave_pool(context: Authorized<AgentContext>) -> Result<(), Error> {
    Ok(context.operations.leave_pool().await?)
}

async fn join_pool(context: Authorized<AgentContext>, address: PathTail, query: Query) -> Result<(), Error> {
    let address = address.require("Missing address to join")?;
    let wan = query.has_flag("wan");
    Ok(context.operations.join_pool(address, wan).await?)
}

async fn force_leave(context: Authorized<AgentContext>, name: PathTail, query: Query) -> Result<HeaderMap, Error> {
    let name = name.require("Missing node name")?;
    let prune = query.has_flag("prune");
    let wan = query.has_flag("wan");
    let mut headers = HeaderMap::new();
    if context.operations.force_leave(name, prune, wan, &context.authority).await? == ForceLeaveOutcome::StillAlive {
        headers.insert(MEMBER_ALIVE, HeaderValue::from_static("true"));
    }
    Ok(headers)
}

async fn set_maintenance(context: Authorized<AgentContext>, query: Query) -> Result<(), Error> {
    let enable = query.parse_enable()?;
    let reason = query.get("reason").unwrap_or_default();
    Ok(context.registrar().set_maintenance(None, enable, reason).await?)
}

async fn set_token(context: Authorized<AgentContext>, name: PathTail, body: Bytes) -> Result<(), Error> {
    if context.authorizer.default_policy().is_none() {
        return Err(ApiError::new(401, "ACL support disabled").into());
    }
    let AgentTokenUpdate { token } = AgentTokenUpdate::from_body(&body)?;
    let secret = (!token.is_empty()).then(|| TokenSecret::new(&token));
    Ok(context.operations.set_token(&name.0, secret).await?)
}

impl Authorized<AgentContext> {
    /// Returns the agent handle for the caller's registrations, which are synced to the catalog with the caller's
    /// token. Registrations made without a token use the default token at sync time, which may have changed by then.
    fn registrar(&self) -> LocalAgent {
        let token = self.authority.secret().filter(|secret| self.operations.default_token().as_ref() != Some(*secret));
        self.agent.with_token(token.cloned())
    }

    /// Returns the caller's access to this agent's registrations.
    fn registration_access(&self) -> RegistrationAccess {
        RegistrationAccess::new(self.authority.clone(), self.config.name.clone(), self.agent.snapshot())
    }
}

/// Responds with a list from this agent, filtered by `?filter=`. Compiling a regular expression may take tens of
/// milliseconds, so such filters go through the rendering pool's fair queue.
async fn respond_filtered(
    client: RenderingClient,
    query: &Query,
    acls: ListFilter,
    render: impl FnOnce(Option<&str>) -> Result<Vec<u8>, ApiError> + Send + 'static,
) -> Result<Response, Error> {
    let filter = query.get_non_empty("filter").map(str::to_owned);
    let is_large = filter.as_deref().is_some_and(has_regex);
    let render = move || render(filter.as_deref()).map(Bytes::from);
    let bytes = if is_large { client.run_in_pool(render).await? } else { render() };
    Ok(acls.respond(JsonBody::from(bytes?)))
}
