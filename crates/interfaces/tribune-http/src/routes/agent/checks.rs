//! Handlers for `/v1/agent/check…`: the checks of this node and its services.

use axum::Router;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use tribune_api::agent::{AgentCheckDefinition, CheckUpdate};
use tribune_api::convert::parse_check_status;
use tribune_api::render::{CheckJson, SecretVisibility};
use tribune_api::{ApiError, json};
use tribune_core::{Check, CheckId, CheckSpec, HealthStatus, ServiceInstance};
use tribune_local::{AgentSnapshot, RegisteredCheck};

use super::{AgentContext, respond_filtered};
use crate::error::{Error, unknown_check};
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::read::list_filter::ListFilter;
use crate::read::selection::CompiledFilter;
use crate::response::JsonBody;
use crate::routing::{get, put};

pub(super) fn routes() -> Router<Guarded<AgentContext>> {
    let set = |status: HealthStatus| {
        put(move |context: Authorized<AgentContext>, id: PathTail, query: Query| async move {
            update_ttl(&context, &id, status, query.get("note").unwrap_or_default()).await
        })
    };
    Router::new()
        .route("/v1/agent/checks", get(list_checks))
        .route("/v1/agent/check/register", put(register_check))
        .route("/v1/agent/check/deregister/{*id}", put(deregister_check))
        .route("/v1/agent/check/pass/{*id}", set(HealthStatus::Passing))
        .route("/v1/agent/check/warn/{*id}", set(HealthStatus::Warning))
        .route("/v1/agent/check/fail/{*id}", set(HealthStatus::Critical))
        .route("/v1/agent/check/update/{*id}", put(update_check))
        .route("/v1/agent/check/run/{*id}", put(run_check))
}

/// A local check together with the service it belongs to, for lists.
pub(super) struct CheckWithService<'a> {
    pub(super) check: Check,
    service: Option<&'a ServiceInstance>,
}

impl<'a> CheckWithService<'a> {
    pub(super) fn new(snapshot: &'a AgentSnapshot, check: &RegisteredCheck) -> Self {
        let owner = check.spec.service_id.as_ref();
        let service = owner.and_then(|id| snapshot.service(id.as_str())).map(|service| &service.instance);
        Self { check: check.to_check(), service }
    }

    pub(super) fn to_json<'b>(&'b self, context: &'b AgentContext) -> CheckJson<'b> {
        CheckJson {
            node: context.config.name.as_str(),
            check: &self.check,
            service: self.service,
            indexes: (0, 0),
            secrets: Some(SecretVisibility::Masked),
        }
    }
}

async fn list_checks(context: Authorized<AgentContext>, query: Query) -> Result<Response, Error> {
    let access = context.registration_access();
    let layout = query.layout;
    let acls = ListFilter::new(&context.authority);
    respond_filtered(context.client.clone(), &query, acls.clone(), move |filter| {
        let filter = CompiledFilter::new::<CheckJson<'_>>(filter)?;
        let mut shown: Vec<_> =
            access.checks(&acls).map(|check| CheckWithService::new(access.snapshot(), check)).collect();
        shown.sort_by(|a, b| a.check.id.cmp(&b.check.id));
        let entries = shown.iter().map(|shown| shown.to_json(&context)).filter(|entry| filter.matches(entry));
        json::object_to_vec(entries.map(|entry| (entry.check.id.as_str(), entry)), layout)
    })
    .await
}

async fn register_check(context: Authorized<AgentContext>, body: Bytes) -> Result<(), Error> {
    let spec = CheckSpec::try_from(AgentCheckDefinition::from_body(&body)?)?;
    context.registration_access().put_check(&spec)?;
    context.registrar().register_check(spec).await.map_err(|error| match error {
        tribune_local::Error::UnknownService(id) => {
            ApiError::not_found(format!("ServiceID \"{id}\" does not exist")).into()
        }
        other => Error::from(other),
    })
}

async fn deregister_check(context: Authorized<AgentContext>, id: PathTail) -> Result<(), Error> {
    let text = id.require("Missing check ID")?;
    let id = CheckId::new(text).map_err(|reason| ApiError::bad_request(format!("Invalid check ID: {reason}")))?;
    context.registration_access().change_check(id.as_str())?;
    Ok(context.agent.deregister_check(&id).await?)
}

async fn update_check(context: Authorized<AgentContext>, id: PathTail, body: Bytes) -> Result<(), Error> {
    let body = CheckUpdate::from_body(&body)?;
    update_ttl(&context, &id, parse_check_status(&body.status)?, &body.output).await
}

/// Runs a check immediately, for an operator who has just fixed a problem. Consul has no such endpoint.
/// With `?result`, it responds with the result of that probe.
async fn run_check(context: Authorized<AgentContext>, PathTail(id): PathTail, query: Query) -> Result<Response, Error> {
    // The operator of a client host may deploy its instances, although it may write no service.
    if !context.authority.is_agent_operator() {
        context.registration_access().change_check(&id)?;
    }
    let unknown = || ApiError::not_found(format!("This agent does not run a check with ID {id:?}"));
    let id = CheckId::new(id.as_str()).map_err(|_| unknown())?;
    if !query.has_flag("result") {
        return if context.agent.probe_now(&id) { Ok(().into_response()) } else { Err(unknown().into()) };
    }

    // The output is omitted, because the caller's permission may have ended during the probe.
    let seen = context.agent.probe_and_wait(&id).await.ok_or_else(unknown)?;
    let result = serde_json::json!({"Status": seen.status.to_string()});
    Ok(JsonBody::from(json::to_vec(&result, query.layout)?).into_response())
}

/// Updates a TTL check. Any other check is an error.
async fn update_ttl(
    context: &Authorized<AgentContext>,
    PathTail(id): &PathTail,
    status: HealthStatus,
    output: &str,
) -> Result<(), Error> {
    let id = CheckId::new(id.as_str()).map_err(|_| unknown_check(id))?;
    context.registration_access().change_check(id.as_str())?;
    Ok(context.agent.update_ttl(&id, status, output).await?)
}
