//! `/v1/tribune/acl/datacenters`: the datacenters that may replicate ACLs from the primary. They are added in
//! `routes::federation`.

use axum::Router;
use tribune_api::acl::AdmissionBody;
use tribune_api::{ApiError, json};
use tribune_core::Command;
use tribune_core::acl::{AclChange, AclKey};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::forwarded_call::ForwardedCall;
use crate::response::JsonBody;
use crate::routes::federation::parse_datacenter;
use crate::routing::{delete, get};
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/tribune/acl/datacenters", get(list_admissions))
        .route("/v1/tribune/acl/datacenters/{*name}", delete(withdraw_admission))
}

async fn list_admissions(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let state = context.dc.replica.confirmed_state().await?;
    let mut admissions: Vec<_> = state.acl().admissions().map(AdmissionBody::from).collect();
    admissions.reverse();
    Ok(json::list_to_vec(admissions, query.layout)?.into())
}

async fn withdraw_admission(
    context: Authorized<ServerContext>,
    name: PathTail,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let datacenter = parse_datacenter(&name)?;
    if !context.keeps_admissions() {
        context.forward_unless_primary(call).await?;
    }
    if datacenter == context.dc.config.name {
        return Err(ApiError::bad_request(format!(
            "{datacenter} is the primary datacenter, so it always has the ACL data"
        ))
        .into());
    }
    let removal = AclChange::Remove(vec![AclKey::Admission(datacenter)]);
    context.apply_and_confirm(Command::Acl(Box::new(removal)), query.layout).await
}
