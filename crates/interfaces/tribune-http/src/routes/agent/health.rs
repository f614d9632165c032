//! Handlers for `/v1/agent/health/service/…`: the health of local services as a status code, for load balancers that
//! query the node directly.

use axum::Router;
use axum::response::{IntoResponse, Response};
use http::header::ACCEPT;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use tribune_api::render::{AgentServiceJson, CheckJson, ServiceHealthJson, aggregate_status};
use tribune_api::{headers, json};
use tribune_core::FoldedName;
use tribune_core::acl::{Access, Resource};
use tribune_local::{AgentSnapshot, RegisteredService};

use super::AgentContext;
use super::checks::CheckWithService;
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::response::JsonBody;
use crate::routing::get;

const REASON: HeaderName = HeaderName::from_static(headers::REASON);

pub(super) fn routes() -> Router<Guarded<AgentContext>> {
    Router::new()
        .route("/v1/agent/health/service/id/{*id}", get(get_health_by_id))
        .route("/v1/agent/health/service/name/{*name}", get(get_health_by_name))
}

/// A service with the checks that determine its health: its own, then the node's.
struct AgentServiceHealth<'a> {
    service: &'a RegisteredService,
    checks: Vec<CheckWithService<'a>>,
    status: &'static str,
    code: StatusCode,
}

impl<'a> AgentServiceHealth<'a> {
    fn new(snapshot: &'a AgentSnapshot, service: &'a RegisteredService) -> Self {
        let own = snapshot.checks_of(service.instance.id.as_str());
        let checks: Vec<_> =
            own.chain(snapshot.node_checks()).map(|check| CheckWithService::new(snapshot, check)).collect();
        let (status, code) = aggregate_status(checks.iter().map(|shown| &shown.check));
        let code = StatusCode::from_u16(code).unwrap_or(StatusCode::SERVICE_UNAVAILABLE);
        Self { service, checks, status, code }
    }

    fn checks_json<'b>(&'b self, context: &'b AgentContext) -> Vec<CheckJson<'b>> {
        self.checks.iter().map(|shown| shown.to_json(context)).collect()
    }

    fn to_json<'b>(&'b self, checks: &'b [CheckJson<'b>], datacenter: &'b str) -> ServiceHealthJson<'b> {
        let service = AgentServiceJson { service: &self.service.instance, datacenter, content_hash: None };
        ServiceHealthJson { status: self.status, service: Some(service), checks: Some(checks) }
    }
}

async fn get_health_by_id(
    context: Authorized<AgentContext>,
    id: PathTail,
    query: Query,
    headers: HeaderMap,
) -> Result<Response, Error> {
    let id = id.require("Missing serviceID")?;
    let snapshot = context.agent.snapshot();
    let Some(service) = snapshot.service(id) else {
        let nothing = ServiceHealthJson { status: "critical", service: None, checks: None };
        let body = json::to_vec(&nothing, query.layout)?;
        let reason = format!("ServiceId {id} not found");
        return Ok(health_response(wants_text(&query, &headers), StatusCode::NOT_FOUND, &reason, body));
    };
    context.authority.require(Resource::Service, service.instance.name.as_str(), Access::Read)?;
    let health = AgentServiceHealth::new(&snapshot, service);
    let body =
        json::to_vec(&health.to_json(&health.checks_json(&context), context.origin.datacenter.as_str()), query.layout)?;
    Ok(health_response(wants_text(&query, &headers), health.code, health.status, body))
}

async fn get_health_by_name(
    context: Authorized<AgentContext>,
    name: PathTail,
    query: Query,
    headers: HeaderMap,
) -> Result<Response, Error> {
    let name = name.require("Missing service Name")?;
    context.authority.require(Resource::Service, name, Access::Read)?;
    let key = FoldedName::new(name);
    let snapshot = context.agent.snapshot();
    let named = snapshot.services().filter(|service| service.instance.name.folded() == key);
    // The registered name may differ in case, and ACL rules are case-sensitive.
    let named = named.filter(|service| context.authority.may_read_service(&service.instance.name));
    let all: Vec<_> = named.map(|service| AgentServiceHealth::new(&snapshot, service)).collect();
    let Some(worst) = all.iter().max_by_key(|health| severity(health.status)) else {
        let body = json::list_to_vec(std::iter::empty::<()>(), query.layout)?;
        let reason = format!("ServiceName {name} Not Found");
        return Ok(health_response(wants_text(&query, &headers), StatusCode::NOT_FOUND, &reason, body));
    };

    let checks: Vec<_> = all.iter().map(|health| health.checks_json(&context)).collect();
    let entries =
        all.iter().zip(&checks).map(|(health, checks)| health.to_json(checks, context.origin.datacenter.as_str()));
    let body = json::list_to_vec(entries, query.layout)?;
    Ok(health_response(wants_text(&query, &headers), worst.code, worst.status, body))
}

/// Orders statuses from best to worst. Maintenance is the worst.
fn severity(status: &str) -> u8 {
    match status {
        "passing" => 0,
        "warning" => 1,
        "critical" => 2,
        _ => 3,
    }
}

/// Builds a response with the health as status code and reason. For text clients, the reason is the whole body.
fn health_response(as_text: bool, code: StatusCode, reason: &str, body: Vec<u8>) -> Response {
    let header = HeaderValue::from_str(reason).unwrap_or(HeaderValue::from_static("not found"));
    let headers = [(REASON, header)];
    if as_text {
        (code, headers, reason.to_owned()).into_response()
    } else {
        (code, headers, JsonBody::from(body)).into_response()
    }
}

fn wants_text(query: &Query, headers: &HeaderMap) -> bool {
    query.get("format") == Some("text") || headers.get(ACCEPT).is_some_and(|accept| accept == "text/plain")
}
