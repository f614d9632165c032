//! Handlers for `/v1/agent/service…`: the services on this node.

use axum::Router;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::time::Instant;
use tribune_api::agent::ServiceDefinition;
use tribune_api::convert::ServiceSpec;
use tribune_api::render::{AgentServiceJson, content_hash};
use tribune_api::{ApiError, headers, json};
use tribune_core::InstanceId;
use tribune_core::acl::{Access, Resource};

use super::{AgentContext, respond_filtered};
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::read::list_filter::ListFilter;
use crate::read::selection::CompiledFilter;
use crate::response::JsonBody;
use crate::routing::{get, put};

const CONTENT_HASH: HeaderName = HeaderName::from_static(headers::CONTENT_HASH);

pub(super) fn routes() -> Router<Guarded<AgentContext>> {
    Router::new()
        .route("/v1/agent/services", get(list_services))
        .route("/v1/agent/service/{*id}", get(get_service))
        .route("/v1/agent/service/register", put(register_service))
        .route("/v1/agent/service/deregister/{*id}", put(deregister_service))
        .route("/v1/agent/service/maintenance/{*id}", put(set_maintenance))
}

async fn list_services(context: Authorized<AgentContext>, query: Query) -> Result<Response, Error> {
    let access = context.registration_access();
    let layout = query.layout;
    let acls = ListFilter::new(&context.authority);
    respond_filtered(context.client.clone(), &query, acls.clone(), move |filter| {
        let filter = CompiledFilter::new::<AgentServiceJson<'_>>(filter)?;
        let datacenter = context.origin.datacenter.as_str();
        let entries = access.services(&acls).map(|service| AgentServiceJson {
            service: &service.instance,
            datacenter,
            content_hash: None,
        });
        let mut kept: Vec<_> = entries.filter(|entry| filter.matches(entry)).collect();
        kept.sort_by(|a, b| a.service.id.cmp(&b.service.id));
        json::object_to_vec(kept.into_iter().map(|entry| (entry.service.id.as_str(), entry)), layout)
    })
    .await
}

async fn get_service(
    context: Authorized<AgentContext>,
    PathTail(id): PathTail,
    query: Query,
) -> Result<Response, Error> {
    let agent = &context.agent;
    let unknown = || ApiError::not_found(format!("unknown service ID: {id}"));
    let id = InstanceId::new(id.as_str()).map_err(|_| unknown())?;
    let mut found = agent.snapshot().service(id.as_str()).cloned().ok_or_else(unknown)?;
    context.authority.require(Resource::Service, found.instance.name.as_str(), Access::Read)?;

    // Local registrations have no Raft index, so a blocking query names the hash of the content that it has seen.
    if let Some(seen) = query.get_non_empty("hash")
        && content_hash(&found.instance)? == seen
    {
        let until = Instant::now() + context.jitter.add_to(query.parse_wait(context.config.waits)?);
        let wait = agent.wait_for_service_change(&id, Some(&found), until);
        let (changed, authority) =
            tribune_core::reauthorize_after(&*context.authorizer, &context.authority, wait).await?;
        let current = changed.unwrap_or_else(|| agent.snapshot().service(id.as_str()).cloned());
        found = current.ok_or_else(unknown)?;
        // The token's permissions, or the name of the service with this ID, may have changed during the wait.
        authority.require(Resource::Service, found.instance.name.as_str(), Access::Read)?;
    }

    let hash = content_hash(&found.instance)?;
    let datacenter = context.origin.datacenter.as_str();
    let shown = AgentServiceJson { service: &found.instance, datacenter, content_hash: Some(&hash) };
    let value = HeaderValue::from_str(&hash).unwrap_or(HeaderValue::from_static(""));
    Ok(([(CONTENT_HASH, value)], JsonBody::from(json::to_vec(&shown, query.layout)?)).into_response())
}

async fn register_service(context: Authorized<AgentContext>, query: Query, body: Bytes) -> Result<HeaderMap, Error> {
    let service = ServiceSpec::try_from(ServiceDefinition::from_body(&body)?)?;
    let replace = match query.get("replace-existing-checks") {
        None => false,
        Some("") => true,
        Some(text) => tribune_core::parse_bool(text)
            .ok_or_else(|| ApiError::bad_request("Invalid value for replace-existing-checks"))?,
    };

    // Authorize both before registering either, so that a denied sidecar leaves nothing behind.
    let access = context.registration_access();
    access.put_service(&service.instance, &service.checks)?;
    if let Some(sidecar) = &service.sidecar {
        access.put_service(&sidecar.instance, &sidecar.checks)?;
    }

    // The agent keeps the caller's token, and uses it whenever it writes this service to the catalog.
    let registrar = context.registrar();
    registrar.register_service(service.instance, service.checks, replace).await?;
    if let Some(sidecar) = service.sidecar {
        registrar.register_service(sidecar.instance, sidecar.checks, replace).await?;
    }
    // A service's token may not read `/v1/agent/self`.
    let node = HeaderValue::from_bytes(context.origin.node.as_str().as_bytes()).ok();
    Ok(node.map(|node| (HeaderName::from_static(headers::REGISTERED_NODE), node)).into_iter().collect())
}

async fn deregister_service(context: Authorized<AgentContext>, id: PathTail) -> Result<(), Error> {
    let id = service_id(&id)?;
    context.registration_access().change_service(id.as_str())?;
    Ok(context.agent.deregister_service(&id).await?)
}

async fn set_maintenance(context: Authorized<AgentContext>, id: PathTail, query: Query) -> Result<(), Error> {
    let id = service_id(&id)?;
    let enable = query.parse_enable()?;
    let reason = query.get("reason").unwrap_or_default();
    let set = if context.authority.is_agent_operator() {
        // The operator of a client host may drain its instances, although it may write no service.
        context.agent.set_adopted_maintenance(&id, enable, reason).await
    } else {
        context.registration_access().change_service(id.as_str())?;
        context.registrar().set_maintenance(Some(&id), enable, reason).await
    };
    set.map_err(|error| match error {
        tribune_local::Error::UnknownService(id) => {
            ApiError::not_found(format!("No service registered with ID \"{id}\"")).into()
        }
        other => Error::from(other),
    })
}

fn service_id(id: &PathTail) -> Result<InstanceId, ApiError> {
    let text = id.require("Missing service ID")?;
    InstanceId::new(text).map_err(|reason| ApiError::bad_request(format!("Invalid service ID: {reason}")))
}
