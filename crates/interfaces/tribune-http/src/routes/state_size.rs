//! Handler for `/v1/tribune/state-size`: the parts of the state, with its largest prefixes and services.

use std::sync::atomic::AtomicBool;

use axum::Router;
use axum::response::Response;
use tribune_api::json;
use tribune_api::state_size::StateSizeBody;
use tribune_core::acl::{Access, Resource};

use crate::error::Error;
use crate::extract::Guarded;
use crate::read::datacenter_read::DatacenterRead;
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;
use crate::routing::get;
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/state-size", get(read_state_size))
}

async fn read_state_size(read: DatacenterRead) -> Result<Response, Error> {
    let (state, authority) = read.read_authorized().await?;
    // The read may have waited for a leader.
    authority.require(Resource::Operator, "", Access::Read)?;
    let may_list_keys = !read.context.dc.config.requires_key_list || authority.allows(Resource::Key, "", Access::List);
    let reader = authority.clone();
    let measure = move || {
        let is_filtered = AtomicBool::new(false);
        let body = StateSizeBody::new(state.view(&reader).tracking_omissions(&is_filtered));
        (body, is_filtered.into_inner())
    };
    let (mut body, is_filtered) = read.context.client.run_in_pool(measure).await?;

    let acls = ListFilter::new(&authority);
    acls.shows(!is_filtered);
    body.prefixes.retain(|_| acls.shows(may_list_keys));
    Ok(acls.respond(JsonBody::from(json::to_vec(&body, read.query.layout)?)))
}
