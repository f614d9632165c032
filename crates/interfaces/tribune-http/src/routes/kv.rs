//! Handlers for `/v1/kv/…`: the key-value store.

mod changes;
mod contention;

use axum::Router;
use axum::body::HttpBody;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, StatusCode};
use tribune_api::kv::{self, CHANGES_PARAMETER, CONTENDER_PARAMETER, KvEntryJson};
use tribune_api::summary::LockSummary;
use tribune_api::{ApiError, Layout, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::state::View;
use tribune_core::{Command, CommandOutcome, CommandRefusal, KvChange, KvKey, KvPutMode, KvRefusal, Topic};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::read::blocking::EFFECTIVE_CONSISTENCY;
use crate::read::cacheable_query::{CacheableQuery, WakeCondition};
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routing::{delete, get, put};
use crate::server_context::ServerContext;

const RAW_VALUE_TYPE: HeaderValue = HeaderValue::from_static("text/plain");

/// Prefix of a raw value in the response cache, so that an empty value differs from a missing key.
const VALUE_PRESENT: u8 = 1;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/tribune/locks", get(list_locks))
        .route("/v1/kv/{*key}", get(get_key).merge(put(put_key)).merge(delete(delete_key)))
}

async fn get_key(PathTail(path): PathTail, read: DatacenterRead) -> Result<Response, Error> {
    if read.query.has_flag("keys") {
        return list_key_names(read, path).await;
    }
    if read.query.has_flag("recurse") {
        // The rarer forms are boxed, so that other blocking queries hold no memory for them.
        if read.query.get(CHANGES_PARAMETER).is_some() {
            return Box::pin(changes::get_changes(read, path)).await;
        }
        return get_subtree(read, path).await;
    }

    let key = kv::parse_key(&path)?;
    if read.query.has_flag("raw") {
        return get_raw_value(read, key).await;
    }

    if let Some(session) = read.query.get_non_empty(CONTENDER_PARAMETER) {
        let session = kv::parse_session_or_unused(session)?;
        return Box::pin(contention::get_key_in_turn(read, key, session)).await;
    }

    let query = entry_query(&key);
    let render = move |view: View<'_>, layout| render_entry(view, &key, layout);
    read.respond_with_plan_then(query, render, refuse_empty).await
}

fn entry_query(key: &KvKey) -> CacheableQuery {
    let query = CacheableQuery::new("/v1/kv/", key.as_str(), Topic::Key(key.clone()));
    query.needing(Resource::Key, key.as_str(), Access::Read)
}

/// Renders the entry of a key as a list of one, or nothing if there is none.
fn render_entry(view: View<'_>, key: &KvKey, layout: Layout) -> Result<Vec<u8>, ApiError> {
    match view.kv_entry(key) {
        Some(entry) => json::to_vec(&[KvEntryJson(entry)], layout),
        None => Ok(Vec::new()),
    }
}

/// Turns an empty response into a 404. Also removes the consistency header, which KV responses do not have.
fn refuse_empty(response: &mut Response) {
    response.headers_mut().remove(EFFECTIVE_CONSISTENCY);
    if response.body().is_end_stream() {
        *response.status_mut() = StatusCode::NOT_FOUND;
        response.headers_mut().remove(CONTENT_TYPE);
    }
}

/// Responds with the raw value, and with headers that prevent a browser from executing it.
async fn get_raw_value(read: DatacenterRead, key: KvKey) -> Result<Response, Error> {
    let query = CacheableQuery::new("/v1/kv/?raw", key.as_str(), Topic::Key(key.clone()));
    let query = query.needing(Resource::Key, key.as_str(), Access::Read);
    let value = move |view: View<'_>, _| {
        let entry = view.kv_entry(&key).map(|entry| entry.value.value.as_bytes());
        Ok(entry.map_or_else(Vec::new, |value| [&[VALUE_PRESENT], value].concat()))
    };

    read.respond_with(query, value, |found: Bytes| {
        if found.is_empty() {
            return StatusCode::NOT_FOUND.into_response();
        }
        let headers = [
            (CONTENT_TYPE, RAW_VALUE_TYPE),
            (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
            (CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox")),
        ];
        (headers, found.slice(1..)).into_response()
    })
    .await
}

/// Builds a query for the keys under a prefix.
fn tree_query(read: &DatacenterRead, route: &str, prefix: &str) -> CacheableQuery {
    let query = CacheableQuery::new(route, prefix, Topic::Prefix(prefix.into()));
    if read.dc.config.requires_key_list { query.needing(Resource::Key, prefix, Access::List) } else { query }
}

/// Responds with the names of the locked keys and their sessions, without reading any values.
async fn list_locks(read: DatacenterRead) -> Result<Response, Error> {
    let query = CacheableQuery { wakes_on: WakeCondition::BodyChange, ..tree_query(&read, "/v1/tribune/locks", "") };
    read.respond(query, |view, layout| {
        let locks =
            view.locks().map(|(session, key)| LockSummary { key: key.to_string(), session: session.to_string() });
        json::list_to_vec(locks, layout)
    })
    .await
}

/// Responds with all entries under a prefix.
async fn get_subtree(read: DatacenterRead, prefix: String) -> Result<Response, Error> {
    let query = tree_query(&read, "/v1/kv/?recurse", &prefix);
    let render = move |view: View<'_>, layout| {
        let mut entries = view.keys_under(&prefix).map(KvEntryJson).peekable();
        if entries.peek().is_none() {
            return Ok(Vec::new());
        }
        json::list_to_vec(entries, layout)
    };
    read.respond_with_plan_then(query, render, refuse_empty).await
}

/// Responds with the names of all keys under a prefix.
async fn list_key_names(read: DatacenterRead, prefix: String) -> Result<Response, Error> {
    let separator = read.query.get("separator").or_else(|| read.query.get("seperator")).unwrap_or_default();
    let separator = separator.to_owned();
    let mut query = tree_query(&read, "/v1/kv/?keys", &prefix);
    query.add_parameter("separator", &separator);
    let render = move |view: View<'_>, layout| {
        let keys = view.keys_by_folder(&prefix, &separator).map(|entry| entry.value.key.as_str());
        let mut names = kv::list_key_names(keys, &prefix, &separator).peekable();
        if names.peek().is_none() && !prefix.is_empty() {
            return Ok(Vec::new());
        }
        json::list_to_vec(names, layout)
    };
    read.respond_with_plan_then(query, render, refuse_empty).await
}

async fn put_key(
    context: Authorized<ServerContext>,
    PathTail(key): PathTail,
    query: Query,
    value: Bytes,
) -> Result<JsonBody, Error> {
    let put = kv::parse_put(&key, &query, &value)?;
    if matches!(put.mode, KvPutMode::Acquire(_)) {
        return Box::pin(contention::acquire_in_turn(&context, put, &query)).await;
    }
    apply_change(&context, KvChange::Put(put), &query).await
}

async fn delete_key(
    context: Authorized<ServerContext>,
    PathTail(key): PathTail,
    query: Query,
) -> Result<JsonBody, Error> {
    apply_change(&context, kv::parse_delete(&key, &query)?, &query).await
}

/// Responds with whether the change was applied. A missing session is an error because a retry cannot succeed.
async fn apply_change(context: &Authorized<ServerContext>, change: KvChange, query: &Query) -> Result<JsonBody, Error> {
    let done = match context.propose(Command::Kv(Box::new(change))).await? {
        CommandOutcome::Applied | CommandOutcome::Unchanged | CommandOutcome::Transacted { .. } => true,
        CommandOutcome::Refused(refusal) => match refusal {
            CommandRefusal::Kv {
                why: KvRefusal::StaleIndex | KvRefusal::Held | KvRefusal::Delayed | KvRefusal::NotHeld,
                ..
            } => false,
            other => return Err(ApiError::from(other).into()),
        },
    };
    Ok(json::to_vec(&done, query.layout)?.into())
}
