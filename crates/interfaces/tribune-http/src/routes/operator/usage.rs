//! Handler for `/v1/operator/usage`: the size of one datacenter's catalog.

use axum::Router;
use axum::response::Response;
use tribune_api::operator::CatalogUsageBody;
use tribune_api::{ApiError, json};
use tribune_core::Topic;
use tribune_core::acl::{Access, Resource};

use crate::error::Error;
use crate::extract::Guarded;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::routing::get;
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/operator/usage", get(get_usage))
}

async fn get_usage(read: DatacenterRead) -> Result<Response, Error> {
    if read.query.has_flag("global") {
        return Err(ApiError::bad_request("?global is not supported: query each datacenter with ?dc=").into());
    }
    let query = CacheableQuery::new("/v1/operator/usage", "", Topic::Catalog);
    let datacenter = read.dc.config.name.clone();
    read.respond(query.needing(Resource::Operator, "", Access::Read), move |view, layout| {
        json::to_vec(&CatalogUsageBody::new(datacenter.as_str(), view.state()), layout)
    })
    .await
}
