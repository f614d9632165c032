//! Handlers for `/v1/acl/templated-policies` and `/v1/acl/templated-policy/…`: built-in policies parameterized by a
//! name.

use axum::Router;
use bytes::Bytes;
use tribune_api::acl::{PolicyJson, PolicyTemplateBody, preview_template};
use tribune_api::{ApiError, json};
use tribune_core::acl::PolicyTemplate;

use crate::error::Error;
use crate::extract::{Guarded, PathTail, Query};
use crate::response::JsonBody;
use crate::routing::{get, post};
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/acl/templated-policies", get(list_templates))
        .route("/v1/acl/templated-policy/name/{*name}", get(get_template))
        .route("/v1/acl/templated-policy/preview/{*name}", post(preview))
}

async fn list_templates(query: Query) -> Result<JsonBody, Error> {
    let templates = PolicyTemplate::ALL.map(|template| (template.as_str(), PolicyTemplateBody::from(template)));
    Ok(json::object_to_vec(templates, query.layout)?.into())
}

async fn get_template(name: PathTail, query: Query) -> Result<JsonBody, Error> {
    let name = name.require_acl_name("Missing templated policy Name")?;
    let missing = || ApiError::bad_request(format!("Invalid templated policy Name: {name}"));
    let template = PolicyTemplate::parse(&name).ok_or_else(missing)?;
    Ok(json::to_vec(&PolicyTemplateBody::from(template), query.layout)?.into())
}

async fn preview(name: PathTail, query: Query, body: Bytes) -> Result<JsonBody, Error> {
    let name = name.require_acl_name("Missing templated policy Name")?;
    let policy = preview_template(&name, &body)?;
    Ok(json::to_vec(&PolicyJson::from_synthetic(&policy), query.layout)?.into())
}
