//! Handlers for `/v1/query/…`: storage and execution of prepared queries.

mod execute;
mod failover;

use std::time::Instant;

use axum::Router;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use tribune_api::prepared_query::{
    PreparedQueryJson, QueryExplainResponse, QueryMeta, REDACTED, decode_prepared_query,
};
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::prepared_query::{PreparedQueryDefinition, QueryRefusal};
use tribune_core::state::View;
use tribune_core::{Authority, Command, CommandRefusal, FoldedName, Index, SessionId, Topic, Versioned};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::forwarded_call::ForwardedCall;
use crate::limits::SESSION_QUERIES_MAX;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routing::{delete, get, post, put};
use crate::server_context::ServerContext;

/// Length of a UUID.
const ID_BYTES: usize = 36;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/query", get(list_queries).merge(post(create_query)))
        .route("/v1/query/{*id}", get(get_or_run_query).merge(put(update_query)).merge(delete(delete_query)))
}

async fn list_queries(read: DatacenterRead) -> Result<Response, Error> {
    let mut query = CacheableQuery::new("/v1/query", "", Topic::Queries);
    let tokens = shown_tokens(&read, &mut query);
    let list = move |view: View<'_>, layout| {
        let caller = view.authority();
        let is_manager = caller.allows(Resource::Acl, "", Access::Write);
        // The ID of an unnamed query is a secret.
        let visible = view.state().prepared_queries().filter(|query| match query.value.name.as_str() {
            "" if query.value.template.is_none() => is_manager,
            name => view.shows(caller.allows(Resource::Query, name, Access::Read)),
        });
        json::list_to_vec(
            visible.map(|query| PreparedQueryJson::from_stored(query, tokens && shows_tokens(caller))),
            layout,
        )
    };
    read.respond(query, list).await
}

/// Returns whether the caller may see the tokens of queries. Without ACLs no caller is authenticated, so none may.
fn shows_tokens(caller: &Authority) -> bool {
    !matches!(caller, Authority::Anonymous) && caller.allows(Resource::Acl, "", Access::Write)
}

/// Returns whether query tokens, which may be valid in other datacenters, can be shown to the caller at all. Adds the
/// result to the cache key, so that only callers with the same result share a response.
fn shown_tokens(read: &DatacenterRead, query: &mut CacheableQuery) -> bool {
    let are_shown = read.context.may_see_shared_secrets();
    if !are_shown {
        query.add_parameter("secrets", "local");
    }
    are_shown
}

/// Requires read access to a query. An unnamed query needs only knowledge of its ID.
fn require_read(caller: &Authority, query: &PreparedQueryDefinition) -> Result<(), Error> {
    if query.is_unnamed() {
        return Ok(());
    }
    Ok(caller.require(Resource::Query, &query.name, Access::Read)?)
}

async fn create_query(context: Authorized<ServerContext>, query: Query, body: Bytes) -> Result<JsonBody, Error> {
    let new = decode_prepared_query(&body)?;
    if !new.id.is_empty() {
        return Err(ApiError::server_error("ID must be empty when creating a new prepared query").into());
    }
    let id = uuid::Uuid::new_v4().to_string();
    put_query(&context, PreparedQueryDefinition { id: id.as_str().into(), ..new }, true).await?;
    Ok(json::object_to_vec([("ID", id)], query.layout)?.into())
}

async fn update_query(context: Authorized<ServerContext>, PathTail(id): PathTail, body: Bytes) -> Result<(), Error> {
    let changed = decode_prepared_query(&body)?;
    put_query(&context, PreparedQueryDefinition { id: id.to_lowercase().into(), ..changed }, false).await
}

async fn put_query(
    context: &Authorized<ServerContext>,
    query: PreparedQueryDefinition,
    is_new: bool,
) -> Result<(), Error> {
    if query.token == REDACTED {
        let text = "Invalid prepared query: Bad Token '<hidden>', it looks like a query definition with a redacted \
                    token was submitted";
        return Err(ApiError::server_error(text).into());
    }

    let query = Box::new(query);
    query.validate().map_err(|refusal| ApiError::from(CommandRefusal::Query(refusal)))?;
    let command = Command::PutQuery { query: query.clone(), is_new };
    let session = if query.is_unnamed() { SessionId::new(&query.session).ok() } else { None };
    let Some(session) = session else { return context.apply(command).await };

    // A caller without the permission must not delay others.
    let state = context.dc.replica.confirmed_state().await?;
    if state.view(&Authority::Unrestricted).session(&session).is_none() {
        return Err(ApiError::from(CommandRefusal::Query(QueryRefusal::NoSession(query.session))).into());
    }

    state.permit(&context.authority, &command)?;
    // One at a time, so that concurrent requests cannot all pass the check.
    let _permit = context.dc.session_query_permit.acquire().await;
    let bound = context.dc.replica.state().queries_bound_to(&session);
    if bound.len() >= SESSION_QUERIES_MAX && !bound.contains(&FoldedName::new(&query.id)) {
        let text =
            format!("Session \"{session}\" already has {SESSION_QUERIES_MAX} prepared queries: delete one first");
        return Err(ApiError::bad_request(text).into());
    }
    context.apply(command).await
}

async fn delete_query(PathTail(id): PathTail, read: DatacenterRead) -> Result<(), Error> {
    if read.dc.replica.confirmed_state().await?.prepared_query(&id).is_none() {
        let text = format!("Cannot modify non-existent prepared query: '{id}'");
        return Err(ApiError::server_error(text).into());
    }
    read.context.apply(Command::DeleteQuery(id.to_lowercase().into())).await
}

/// Returns a query by ID, or executes or explains it, depending on the path suffix.
async fn get_or_run_query(
    PathTail(path): PathTail,
    read: DatacenterRead,
    call: ForwardedCall,
) -> Result<Response, Error> {
    let started = Instant::now();
    if let Some(name) = path.strip_suffix("/execute") {
        let response = execute::execute_query(&read, call, name).await;
        metrics::histogram!("prepared-query.execute").record(started.elapsed().as_secs_f64() * 1e3);
        return response;
    }
    if let Some(name) = path.strip_suffix("/explain") {
        let response = explain_query(&read, name).await;
        metrics::histogram!("prepared-query.explain").record(started.elapsed().as_secs_f64() * 1e3);
        return response;
    }
    get_query(&read, path).await
}

async fn get_query(read: &DatacenterRead, id: String) -> Result<Response, Error> {
    if id.len() != ID_BYTES {
        let text = "failed prepared query lookup: index error: UUID must be 36 characters";
        return Err(ApiError::server_error(text).into());
    }

    if let Some(found) = read.read_state().await?.prepared_query(&id) {
        require_read(&read.context.authority, &found.value)?;
    }

    let mut query = CacheableQuery::new("/v1/query/", &id, Topic::Queries);
    let tokens = shown_tokens(read, &mut query);
    let list = move |view: View<'_>, layout| {
        let caller = view.authority();
        let found = view.state().prepared_query(&id).filter(|found| require_read(caller, &found.value).is_ok());
        json::found_to_vec(
            found.map(|query| [PreparedQueryJson::from_stored(query, tokens && shows_tokens(caller))]),
            layout,
        )
    };
    read.respond_or_missing(query, list, query_not_found()).await
}

async fn explain_query(read: &DatacenterRead, name: &str) -> Result<Response, Error> {
    let (state, caller) = &read.read_authorized().await?;
    let found = find_query(state, name)?;
    require_read(caller, &found.value)?;
    let shows_token = shows_tokens(caller) && read.context.may_see_shared_secrets();
    let shown = PreparedQueryJson::from_stored(&found, shows_token);
    let body = QueryExplainResponse { query: shown, meta: query_meta(read) };
    let mut response = JsonBody::from(json::to_vec(&body, read.query.layout)?).into_response();
    let index = state.index_of(&Topic::Queries).max(Index(1));
    read.dc.insert_read_headers(response.headers_mut(), index, &read.options);
    Ok(response)
}

/// Finds a query by ID or name. A template is rendered with the name.
fn find_query(state: &tribune_core::State, name: &str) -> Result<Versioned<PreparedQueryDefinition>, Error> {
    let found = state.find_prepared_query(name).map_err(|refusal| ApiError::from(CommandRefusal::Query(refusal)))?;
    found.ok_or_else(query_not_found)
}

fn query_not_found() -> Error {
    ApiError::not_found("Query not found").into()
}

/// Returns the metadata that responses include in their body.
fn query_meta(read: &DatacenterRead) -> QueryMeta {
    let contact = read.dc.leader_contact(&read.options);
    let behind = contact.staleness().as_nanos();
    QueryMeta {
        index: 0,
        last_contact: u64::try_from(behind).unwrap_or(u64::MAX),
        known_leader: contact.known_leader,
        consistency_level: tribune_api::headers::consistency_name(read.options.consistency).to_owned(),
    }
}
