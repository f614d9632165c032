//! Handlers for `GET /v1/tribune/datacenters`, the state of each datacenter and the problems of the federation, and for
//! `GET /v1/tribune/services/<name>/datacenters`, where a service runs.

use std::time::SystemTime;

use axum::Router;
use axum::response::Response;
use futures::future::join_all;
use http::HeaderValue;
use serde::Serialize;
use tribune_api::federation::{FederationBody, FederationDisclosure};
use tribune_api::{headers, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::federation::ReferenceSearch;
use tribune_core::state::{InstanceCounts, View};
use tribune_core::{CallError, FoldedName, ReadConsistency};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::read::blocking::mark_provisional;
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;
use crate::routing::get;
use crate::server_context::ServerContext;

/// The instances of a service in one datacenter.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServicePresence<'a> {
    datacenter: &'a str,
    passing: u32,
    warning: u32,
    critical: u32,
    /// Zero unless the datacenter is unreachable.
    age_seconds: u64,
}

impl<'a> ServicePresence<'a> {
    /// Returns `None` if the caller sees no instance.
    fn count(datacenter: &'a str, view: View<'_>, service: &FoldedName) -> Option<Self> {
        let statuses = view.instances(service.as_str()).map(|instance| instance.status());
        let counts @ InstanceCounts { passing, warning, critical } = InstanceCounts::count_statuses(statuses);
        (counts.total() > 0).then_some(Self { datacenter, passing, warning, critical, age_seconds: 0 })
    }
}

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/tribune/datacenters", get(describe_federation))
        .route("/v1/tribune/services/{name}/datacenters", get(list_service_datacenters))
}

/// Lists the datacenters in which the caller sees instances of a service: the local one first, then the others by name.
async fn list_service_datacenters(
    PathTail(name): PathTail,
    context: Authorized<ServerContext>,
    query: Query,
) -> Result<Response, Error> {
    let caller = &context.authority;
    caller.require(Resource::Service, &name, Access::Read)?;
    let service = FoldedName::new(&name);
    // A server knows the datacenters only once it has a state.
    let state = context.dc.discovery.read_state(ReadConsistency::Stale).await?;
    let mut others = context.other_datacenters();
    others.sort();

    let results = match context.server.remote_catalogs() {
        Some(remote) => {
            let reads: Vec<_> = others.iter().map(|other| remote.read_service(other, &service, caller)).collect();
            join_all(reads).await
        }
        None => Vec::new(),
    };

    // The token may have changed during the wait for other datacenters.
    let caller = context.dc.authorizer.renew(caller).await?;
    caller.require(Resource::Service, &name, Access::Read)?;
    if !results.iter().flatten().any(|found| found.authority.may_read_some(Resource::Node)) {
        caller.require_some_node_read()?;
    }

    let acls = ListFilter::new(&caller);
    let here = ServicePresence::count(context.dc.name(), acls.view(&state), &service);
    let there = results.iter().flatten().filter_map(|found| {
        let presence = ServicePresence::count(found.datacenter.as_str(), acls.view_of(found), &service)?;
        Some(ServicePresence { age_seconds: found.age.map_or(0, |age| age.as_secs().max(1)), ..presence })
    });
    let mut response = acls.respond(JsonBody::from(json::list_to_vec(here.into_iter().chain(there), query.layout)?));
    mark_provisional(response.headers_mut(), state.is_provisional());

    let unconfirmed = others.iter().zip(&results).filter(|(_, result)| match result {
        Ok(found) => found.age.is_some(),
        Err(error) => !matches!(error, CallError::Refused(_) | CallError::Denied(_)),
    });
    let unreachable: Vec<&str> = unconfirmed.map(|(other, _)| other.as_str()).collect();
    if let Some(names) = HeaderValue::from_str(&unreachable.join(",")).ok().filter(|names| !names.is_empty()) {
        response.headers_mut().insert(headers::UNREACHABLE, names);
    }
    Ok(response)
}

/// Responds from this server's own view, so that it works without a leader.
async fn describe_federation(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let mut status = context.server.federation_status(!query.has_flag("no-wait")).await;
    // Checking a quiet link can take seconds, during which the token may have changed.
    let authority = context.dc.authorizer.renew(&context.authority).await?;
    let disclosure = if authority.allows(Resource::Operator, "", Access::Read) {
        FederationDisclosure::Full
    } else {
        FederationDisclosure::Summary
    };
    let has_acls = context.dc.authorizer.default_policy().is_some();
    let primary = has_acls.then(|| context.primary_datacenter());
    let now = SystemTime::now().into();
    if let Some(own) = status.datacenters.first().map(|local| local.entry.name.clone()) {
        let state = context.dc.discovery.state();
        status.compare_with(&state, &own, primary.as_ref() == Some(&own));
        let is_secondary = primary.as_ref().is_some_and(|primary| *primary != own);
        status.find_unknown_datacenters(ReferenceSearch { state: &state, caller: &authority, is_secondary, now });
    }
    let body = FederationBody::new(&status, now, primary.as_ref(), disclosure);
    Ok(json::to_vec(&body, query.layout)?.into())
}
