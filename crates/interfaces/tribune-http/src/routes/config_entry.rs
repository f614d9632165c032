//! Handlers for `/v1/config` and `/v1/exported-services`. Kinds that cannot be stored read as empty, like in a Consul
//! without a service mesh, and fail with 501 when written.

use axum::Router;
use axum::response::Response;
use bytes::Bytes;
use serde_json::json;
use tribune_api::config_entry::{
    ConfigEntryDocument, ConfigEntryJson, list_effective_exports, parse_kind, parse_stored_kind,
};
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::config_entry::{ConfigChange, ConfigEntry, ConfigKind, ConfigRefusal};
use tribune_core::state::View;
use tribune_core::{Command, CommandOutcome, CommandRefusal, FoldedName, Index, Topic};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::read::cacheable_query::{CacheableQuery, WakeCondition};
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routes::mesh::list_nothing;
use crate::routing::{delete, get, put};
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/config", put(put_entry))
        .route("/v1/config/{*rest}", get(read_entries).merge(delete(delete_entry)))
        .route("/v1/exported-services", get(list_exports))
}

async fn put_entry(context: Authorized<ServerContext>, query: Query, body: Bytes) -> Result<JsonBody, Error> {
    let document = ConfigEntryDocument::from_body(&body)?;
    require_operator_for(&context, document.kind()?)?;
    let entry = document.into_entry()?;
    let is_done = apply_change(&context, ConfigChange::Put { entry, expected: parse_cas(&query)? }).await?;
    Ok(json::to_vec(&is_done, query.layout)?.into())
}

/// Responds with `{}`, or with a boolean for `?cas`, as Consul does.
async fn delete_entry(context: Authorized<ServerContext>, path: PathTail, query: Query) -> Result<JsonBody, Error> {
    let (kind, name) = split_kind_and_name(&path);
    require_operator_for(&context, kind)?;
    if name.is_empty() {
        return Err(ApiError::not_found("Must provide both a kind and name to delete").into());
    }
    let expected = parse_cas(&query)?;
    let change = ConfigChange::Delete { kind: parse_stored_kind(kind)?, name: FoldedName::new(name), expected };
    let is_done = apply_change(&context, change).await?;
    let body = if expected.is_some() { json!(is_done) } else { json!({}) };
    Ok(json::to_vec(&body, query.layout)?.into())
}

/// Denies a write before it is validated, except for a traffic rule, whose permission depends on its name. A misspelled
/// kind is reported as such.
fn require_operator_for(context: &Authorized<ServerContext>, kind: &str) -> Result<(), Error> {
    if parse_kind(kind)? != Some(ConfigKind::ServiceTraffic) {
        context.authority.require(Resource::Operator, "", Access::Write)?;
    }
    Ok(())
}

/// Applies a change. Returns `false` if its compare-and-set index does not match.
async fn apply_change(context: &Authorized<ServerContext>, change: ConfigChange) -> Result<bool, Error> {
    match context.propose(Command::Config(Box::new(change))).await? {
        CommandOutcome::Applied | CommandOutcome::Unchanged | CommandOutcome::Transacted { .. } => Ok(true),
        CommandOutcome::Refused(CommandRefusal::Config(ConfigRefusal::Modified)) => Ok(false),
        CommandOutcome::Refused(refusal) => Err(ApiError::from(refusal).into()),
    }
}

async fn read_entries(path: PathTail, read: DatacenterRead) -> Result<Response, Error> {
    let (kind, name) = split_kind_and_name(&path);
    match (parse_kind(kind)?, name) {
        (Some(kind), "") => list_entries(&read, kind).await,
        (Some(kind), name) => get_entry(&read, kind, name).await,
        (None, "") => list_nothing(read).await,
        (None, name) => Err(not_found(kind, name)),
    }
}

async fn list_entries(read: &DatacenterRead, kind: ConfigKind) -> Result<Response, Error> {
    if read.requested.filter.is_some() {
        return Err(ApiError::bad_request("configuration entries cannot be filtered: omit ?filter").into());
    }
    let query = query_of(kind);
    let list = move |view: View<'_>, layout| {
        let visible = view.state().config_entries(kind).filter(|entry| is_visible(view, &entry.value));
        let entries: Vec<_> = visible.map(ConfigEntryJson::from).collect();
        json::list_to_vec(entries, layout)
    };
    read.respond_without_consistency(query, list).await
}

async fn get_entry(read: &DatacenterRead, kind: ConfigKind, name: &str) -> Result<Response, Error> {
    let mut query = query_of(kind);
    let folded = FoldedName::new(name);
    query.add_parameter("name", folded.as_str());
    let query = match kind {
        ConfigKind::SamenessGroup => query,
        ConfigKind::ExportedServices => query.needing(Resource::Mesh, "", Access::Read),
        ConfigKind::ServiceTraffic => query.needing(Resource::Service, name, Access::Read),
    };

    let render = move |view: View<'_>, layout| {
        let entry = view.state().config_entry(kind, folded.as_str()).filter(|entry| is_visible(view, &entry.value));
        json::found_to_vec(entry.map(ConfigEntryJson::from), layout)
    };
    read.respond_or_missing(query, render, not_found(kind.as_str(), name)).await
}

async fn list_exports(read: DatacenterRead) -> Result<Response, Error> {
    let query = CacheableQuery::new("/v1/exported-services", "", Topic::Services);
    let mut query = query.needing(Resource::Mesh, "", Access::Read);
    query.topics.add_topic(Topic::Config);
    query.wakes_on = WakeCondition::BodyChange;
    let list = |view: View<'_>, layout| json::list_to_vec(list_effective_exports(view), layout);
    read.respond_without_consistency(query, list).await
}

fn query_of(kind: ConfigKind) -> CacheableQuery {
    CacheableQuery::new("/v1/config/", kind.as_str(), kind.topic())
}

/// Returns whether the caller may read an entry, and otherwise notes the omission. As in Consul, anyone may read
/// sameness groups.
fn is_visible(view: View<'_>, entry: &ConfigEntry) -> bool {
    match entry.kind() {
        ConfigKind::SamenessGroup => true,
        ConfigKind::ExportedServices => view.shows(view.authority().allows(Resource::Mesh, "", Access::Read)),
        ConfigKind::ServiceTraffic => view.traffic_entry(&entry.name).is_some(),
    }
}

fn split_kind_and_name(path: &PathTail) -> (&str, &str) {
    path.0.split_once('/').unwrap_or((&path.0, ""))
}

fn parse_cas(query: &Query) -> Result<Option<Index>, ApiError> {
    let index = query.parse_number("cas").map_err(|error| ApiError::bad_request(format!("Invalid cas: {error}")))?;
    Ok(index.map(Index))
}

fn not_found(kind: &str, name: &str) -> Error {
    ApiError::not_found(format!("Config entry not found for {kind:?} / {name:?}")).into()
}
