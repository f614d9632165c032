//! Handlers for `/v1/health/…`: checks, and service instances with their checks.

use axum::Router;
use axum::response::Response;
use futures::future::BoxFuture;
use tribune_api::json;
use tribune_api::render::{BriefCheckJson, CheckJson, HealthEntryJson};
use tribune_core::membership::KEPT_KIND;
use tribune_core::state::{CheckClass, CheckView};
use tribune_core::{FoldedName, HealthStatus, Topic};

use super::federated_instances::{InstanceForm, list_federated_instances};
use crate::error::Error;
use crate::extract::{Guarded, PathTail};
use crate::read::datacenter_read::DatacenterRead;
use crate::read::federated::FederatedScope;
use crate::read::selection::{CompiledFilter, ListSelection};
use crate::routing::get;
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/health/service/{*name}", get(|name, read| list_service_health(name, read, false)))
        .route("/v1/health/connect/{*name}", get(|name, read| list_service_health(name, read, true)))
        .route("/v1/health/checks/{*name}", get(list_service_checks))
        .route("/v1/health/node/{*name}", get(list_node_checks))
        .route("/v1/health/state/{*status}", get(list_checks_by_status))
}

async fn list_service_health(name: PathTail, read: DatacenterRead, in_mesh: bool) -> Result<Response, Error> {
    let response = respond_with_health(FoldedName::new(name.require("Missing service name")?), &read, in_mesh)?;
    response.await
}

/// Prepares the response. Separate from the handler, so that a blocking query does not hold these variables.
fn respond_with_health(
    name: FoldedName,
    read: &DatacenterRead,
    in_mesh: bool,
) -> Result<BoxFuture<'_, Result<Response, Error>>, Error> {
    let selection = ListSelection::new(read).with_tags(read).with_passing(read)?.with_near(read);
    let selection = selection.with_mesh(in_mesh).with_shares(read);
    let addresses = read.query.addresses();
    let route = if in_mesh { "/v1/health/connect/" } else { "/v1/health/service/" };
    let mut query = selection.to_service_query(read, route, &name);
    if !in_mesh {
        // A read that may need other datacenters, such as a failover, is served from the mirror.
        if let Some(scope) = FederatedScope::of(read)? {
            return Ok(list_federated_instances(read, scope, InstanceForm::Health, name, selection, query));
        }
        query.counters = Some(read.dc.lookup_labels.health_counters(&name));
    }

    // The closure runs only if no cached response is current. Its view has just the records that the caller may read.
    let datacenter = read.dc.config.name.clone();
    Ok(read.respond_with_plan(query, move |view, layout| {
        let filter = selection.compile_filter::<HealthEntryJson<'_>>()?;
        let datacenter = datacenter.as_str();
        let entries =
            selection.instances_of(view, &name).map(|instance| HealthEntryJson { instance, datacenter, addresses });
        let kept = entries.filter(|entry| filter.matches(entry));
        let sorted = selection.sort_nearest_first(view, kept, |entry| entry.instance.node.value.name.folded());
        let marker = selection.share_marker(view, &name);
        json::list_to_vec(sorted.into_iter().map(|entry| marker.mark(entry.instance, entry)), layout)
    }))
}

async fn list_service_checks(name: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let name = FoldedName::new(name.require("Missing service name")?);
    let selection = ListSelection::new(&read).with_near(&read);
    let query = selection.to_service_query(&read, "/v1/health/checks/", &name);
    read.respond_with_plan(query, move |view, layout| {
        let filter = selection.compile_filter::<CheckJson<'_>>()?;
        let instances = view.instances(name.as_str()).filter(|instance| selection.matches_instance(instance));
        let instances = selection.sort_nearest_first(view, instances, |it| it.node.value.name.folded()).into_iter();
        let checks = instances.flat_map(|instance| instance.checks().filter(|check| check.service.is_some()));
        json::list_to_vec(checks.map(CheckJson::from).filter(|check| filter.matches(check)), layout)
    })
    .await
}

async fn list_node_checks(name: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let name = FoldedName::new(name.require("Missing node name")?);
    let selection = ListSelection::new(&read);
    let query = selection.to_node_query("/v1/health/node/", &name);
    read.respond_with_plan(query, move |view, layout| {
        let filter = selection.compile_filter::<CheckJson<'_>>()?;
        let checks = view.node(name.as_str()).into_iter().flat_map(|node| node.checks());
        json::list_to_vec(checks.map(CheckJson::from).filter(|check| filter.matches(check)), layout)
    })
    .await
}

async fn list_checks_by_status(status: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let status = status.require("Missing check state")?.to_owned();
    let selection = ListSelection::new(&read).with_near(&read);
    let is_brief = read.query.has_flag("brief");
    let mut query = selection.to_query("/v1/health/state/", &status, Topic::Checks);
    if is_brief {
        query.add_parameter("brief", "");
    }
    read.respond_with_plan(query, move |view, layout| {
        let filter = selection.compile_filter::<CheckJson<'_>>()?;
        let is_selected = |check: &CheckView<'_>| {
            let named = status == "any" || check.check.value.status.as_str() == status;
            named && selection.matches_node(&check.node.value) && filter.matches(&CheckJson::from(*check))
        };
        let checks: Vec<_> = match indexed_class(&status, &filter) {
            Some(class) => view.checks_in(class).into_iter().filter(is_selected).collect(),
            None => view.checks_on(&selection.node_classes()).filter(is_selected).collect(),
        };
        let checks = selection.sort_nearest_first(view, checks.into_iter(), |it| it.node.value.name.folded());
        let checks = checks.into_iter().map(CheckJson::from);
        if is_brief {
            return json::list_to_vec(checks.map(BriefCheckJson), layout);
        }
        json::list_to_vec(checks, layout)
    })
    .await
}

/// Returns a class that has all checks with this status that match the filter, if there is one.
fn indexed_class(status: &str, filter: &CompiledFilter) -> Option<CheckClass> {
    let status = if status == "any" { filter.required_text("Status") } else { Some(status) };
    if status == Some(HealthStatus::Critical.as_str()) {
        return Some(CheckClass::Critical);
    }
    if status == Some(HealthStatus::Warning.as_str()) {
        return Some(CheckClass::Warning);
    }
    (filter.required_text("Type") == Some(KEPT_KIND)).then_some(CheckClass::Kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn future_bytes<A, B, C, F>(_: impl Fn(A, B, C) -> F) -> usize {
        size_of::<F>()
    }

    /// Each blocking query holds one of these futures.
    #[test]
    fn blocking_query_future_is_small() {
        let bytes = future_bytes(list_service_health);
        assert!(bytes <= 1024, "{bytes}");
    }
}
