//! Endpoints of a service mesh, answered as by a Consul that runs none: nothing is configured, only the default of
//! access control keeps anybody from anybody, and there is a CA root, for which some clients wait, but no certificate
//! of a service.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::HeaderValue;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};
use tribune_api::mesh::{CONFIG_KINDS, CaRoot, CaRoots};
use tribune_api::timestamp::format_rfc3339;
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, DefaultPolicy, Resource};
use tribune_core::{Timestamp, Topic};
use tribune_net::authority::{CaRequest, create_ca};

use crate::agent::AgentContext;
use crate::cacheable_query::CacheableQuery;
use crate::datacenter::INDEX;
use crate::datacenter_read::DatacenterRead;
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::response::JsonBody;
use crate::server_context::ServerContext;

/// The root of this process, and the index of the answer with it. Its key is thrown away: it never vouches for anybody.
static CA_ROOTS: LazyLock<Result<(u64, CaRoots), ApiError>> = LazyLock::new(create_roots);

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Below `/v1/agent/`.
pub(crate) fn agent_routes() -> Router<Guarded<AgentContext>> {
    Router::new().route("/v1/agent/connect/ca/roots", get(get_agent_roots))
}

/// What concerns the datacenter.
pub(crate) fn datacenter_routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/connect/ca/roots", get(get_roots))
        .route("/v1/connect/intentions", get(list_nothing))
        .route("/v1/connect/intentions/match", get(match_intentions))
        .route("/v1/connect/intentions/check", get(check_intention))
        .route("/v1/connect/intentions/{*rest}", get(refuse_intention))
        .route("/v1/health/ingress/{*name}", get(list_nothing))
        .route("/v1/catalog/gateway-services/{*name}", get(list_gateway_services))
        .route("/v1/config/{*rest}", get(get_config_entry))
        .route("/v1/exported-services", get(list_nothing))
        .route("/v1/peerings", get(list_nothing))
}

async fn list_nothing(read: DatacenterRead) -> Result<Response, Error> {
    answer_unchanging(&read, json!([])).await
}

/// Consul has `null` here.
async fn list_gateway_services(read: DatacenterRead) -> Result<Response, Error> {
    answer_unchanging(&read, Value::Null).await
}

/// Who waits for a change of this answer gets it when the time is over.
async fn answer_unchanging(read: &DatacenterRead, answer: Value) -> Result<Response, Error> {
    let query = CacheableQuery::new(&answer.to_string(), "", Topic::Autopilot);
    read.respond(query, move |_, layout| json::to_vec(&answer, layout)).await
}

async fn refuse_intention() -> Error {
    ApiError::not_found("Intention not found").into()
}

async fn get_config_entry(entry: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let (kind, name) = entry.0.split_once('/').unwrap_or((&entry.0, ""));
    if !CONFIG_KINDS.contains(&kind) {
        return Err(ApiError::bad_request(format!("invalid config entry kind: {kind}")).into());
    }
    if name.is_empty() {
        return list_nothing(read).await;
    }
    Err(ApiError::not_found(format!("Config entry not found for {kind:?} / {name:?}")).into())
}

async fn match_intentions(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    match query.get("by") {
        Some("source" | "destination") => {}
        Some(_) => return Err(ApiError::bad_request("'by' parameter must be one of 'source' or 'destination'").into()),
        None => return Err(ApiError::bad_request("required query parameter 'by' not set").into()),
    }
    let names: Vec<_> = query.get_all("name").collect();
    if names.is_empty() {
        return Err(ApiError::bad_request("required query parameter 'name' not set").into());
    }
    for name in &names {
        context.authority.require(Resource::Intention, name, Access::Read)?;
    }
    Ok(json::object_to_vec(names.into_iter().map(|name| (name, ())), query.layout)?.into())
}

/// Without intentions the default of access control says who may connect to whom; without that, everybody may.
async fn check_intention(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let require = |name: &str| {
        let missing = || ApiError::bad_request(format!("required query parameter '{name}' not set"));
        query.get_non_empty(name).ok_or_else(missing)
    };
    require("source")?;
    context.authority.require(Resource::Service, require("destination")?, Access::Read)?;
    let is_allowed = context.dc.authorizer.default_policy() != Some(DefaultPolicy::Deny);
    Ok(json::to_vec(&json!({"Allowed": is_allowed}), query.layout)?.into())
}

async fn get_agent_roots(context: Authorized<AgentContext>, query: Query) -> Result<Response, Error> {
    let wait = context.jitter.add_to(query.parse_wait(context.config.waits)?);
    if has_current_roots(&query)? {
        sleep(wait).await;
    }
    roots_response(&query)
}

async fn get_roots(read: DatacenterRead) -> Result<Response, Error> {
    if has_current_roots(&read.query)? {
        let until = Instant::now() + read.options.wait;
        read.dc.replica.read_after_wait(read.dc.required_consistency(&read.options), until, sleep_until(until)).await?;
    }
    roots_response(&read.query)
}

/// Whether the request blocks. The roots do not change as long as the process lives.
fn has_current_roots(query: &Query) -> Result<bool, Error> {
    let (index, _) = CA_ROOTS.as_ref().map_err(ApiError::clone)?;
    Ok(query.parse_number("index")? == Some(*index))
}

fn roots_response(query: &Query) -> Result<Response, Error> {
    let (index, roots) = CA_ROOTS.as_ref().map_err(ApiError::clone)?;
    let body = JsonBody::from(json::to_vec(roots, query.layout)?);
    Ok(([(INDEX, HeaderValue::from(*index))], body).into_response())
}

fn create_roots() -> Result<(u64, CaRoots), ApiError> {
    let cluster_id = uuid::Uuid::new_v4().to_string();
    let request = CaRequest { days: 3650, cluster_id: Some(cluster_id.clone()), ..CaRequest::default() };
    let failed = |error| ApiError::server_error("the CA root could not be made").with_detail(error);
    let root = create_ca(&request).map_err(failed)?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let at = |time: Duration| format_rfc3339(Timestamp(u64::try_from(time.as_millis()).unwrap_or_default()));
    let root = CaRoot::new(&cluster_id, root.certificate, [at(now), at(now + DAY * request.days)]);
    Ok((now.as_secs(), CaRoots::new(&format!("{cluster_id}.{}", request.domain), root)))
}
