//! Handlers for `/v1/tribune/hosts`, which list and expel enrolled hosts.

use axum::Router;
use tracing::info;
use tribune_api::invitation::{EnrolledHostBody, ExpulsionBody};
use tribune_api::{ApiError, json};
use tribune_core::Timestamp;
use tribune_core::acl::{FormerHost, HostChange};
use tribune_core::state::AclTable;

use super::now;
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::response::JsonBody;
use crate::routing::{delete, get};
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/hosts", get(list_hosts)).route("/v1/tribune/hosts/{*node}", delete(expel_host))
}

async fn list_hosts(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let state = context.dc.replica.confirmed_state().await?;
    let view = state.view(&context.authority);
    let mut hosts: Vec<_> = state.acl().hosts().map(|host| EnrolledHostBody::new(host, state.acl(), view)).collect();
    hosts.sort_by(|one, other| one.node.cmp(&other.node));
    Ok(json::list_to_vec(hosts, query.layout)?.into())
}

async fn expel_host(context: Authorized<ServerContext>, name: PathTail, query: Query) -> Result<JsonBody, Error> {
    let name = name.require("Missing node name")?;
    let before = context.dc.replica.confirmed_state().await?;
    let host = before.acl().last_host_named(name).ok_or_else(unknown_host)?;
    if host.is_server {
        // The leader then removes it from Raft and rotates the CA.
        context.server.prepare_server_expulsion(&host.node).await?;
    }

    let change = HostChange::Expel { node: host.node.clone(), keeps_invitation: query.has_flag("keep-invitation") };
    context.apply(change.into()).await?;
    metrics::counter!("tribune.enrollment.expelled").increment(1);
    info!(node = %host.node, "expelled a host");

    let after = context.dc.replica.confirmed_state().await?;
    let former = after.acl().former_host(name).ok_or_else(unknown_host)?;
    Ok(json::to_vec(&describe_expulsion(former, after.acl(), now()), query.layout)?.into())
}

fn describe_expulsion(former: &FormerHost, acl: &AclTable, now: Timestamp) -> ExpulsionBody {
    let mut body = ExpulsionBody {
        node: former.host.node.to_string(),
        server: former.host.is_server,
        index: former.ended.0,
        ..ExpulsionBody::default()
    };
    if let Some(id) = &former.host.invitation {
        body.invitation = id.to_string();
        body.invitation_status = acl.invitation(id).map_or("", |invitation| invitation.status(now).as_str()).into();
        body.other_hosts = acl.hosts().filter(|host| host.invitation == former.host.invitation).count();
    }
    body
}

/// Omits the name, because a secret may have been typed in its place.
fn unknown_host() -> ApiError {
    ApiError::not_found(
        "no host has enrolled with this name in this datacenter. To lock out a node that was set up in another way, \
         delete its tokens: see `tribune acl token list`",
    )
}
