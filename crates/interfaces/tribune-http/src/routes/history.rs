//! Handlers for `/v1/tribune/history` (past changes as pages, long polls or server-sent events, and the purge of their
//! values) and `/v1/tribune/since` (when each check entered its status). Each server responds from its own history.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures::stream;
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, StatusCode};
use tokio::time::{Instant, sleep_until};
use tribune_api::history::{
    HistoryBody, HistoryGoneBody, HistoryPurgeBody, PastChangeBody, StatusSinceBody, WithheldReason,
};
use tribune_api::timestamp::format_rfc3339_millis;
use tribune_api::{ApiError, Layout, json};
use tribune_core::acl::{Access, AclId, Resource};
use tribune_core::state::{CheckClass, CheckView, View};
use tribune_core::{
    Authority, Change, ChangeKind, ChangedValue, Command, FoldedName, Index, KeySelection, KvKey, ReadConsistency,
    State, Topic, reauthorize_after,
};
use tribune_history::{
    AuthorSelection, HistoryCursor, HistoryFilter, HistoryPage, HistoryReadError, PastChange, PastEvent, StatusSince,
};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;
use crate::routing::{get, put};
use crate::server_context::ServerContext;

const EVENT_STREAM: HeaderValue = HeaderValue::from_static("text/event-stream");

/// The pause of a waiter that was woken for no matching change. On a busy server, thousands of clients may be waiting
/// for rare changes.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Interval at which an idle stream sends its cursor as a keep-alive.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// Number of changes that a stream reads at a time.
const STREAM_PAGE: usize = 100;

/// Maximum number of nodes in a filter. Each change is compared with all of them.
const NODES_MAX: usize = 128;

/// Maximum wait for this server to rewrite its files after a purge. It is below the timeout of an agent that has
/// forwarded the request.
const PURGE_WAIT_MAX: Duration = Duration::from_secs(8);

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/tribune/history", get(read_history))
        .route("/v1/tribune/history/purge", put(purge_history))
        .route("/v1/tribune/since", get(list_since))
}

async fn read_history(context: Authorized<ServerContext>, query: Query, headers: HeaderMap) -> Result<Response, Error> {
    // A server without data would report an empty history.
    context.dc.replica.read(ReadConsistency::Stale).await?;
    wait_for_purge(&context).await?;

    let filter = parse_filter(&context, &context.authority, &query)?;
    let after = parse_cursor(query.get_non_empty("after"))?;
    let consistency = query.read_options(context.dc.config.waits)?.consistency.unwrap_or_default();
    if headers.get(ACCEPT).is_some_and(|accepted| accepted.as_bytes().starts_with(EVENT_STREAM.as_bytes())) {
        let last = headers.get("last-event-id").and_then(|last| last.to_str().ok()).filter(|last| !last.is_empty());
        let after = parse_cursor(last)?.or(after);
        return Ok(stream_events(HistoryFollower { context, query, filter, consistency, after, limit: STREAM_PAGE }));
    }

    let limit = query.parse_change_limit()?;
    if query.has_flag("reverse") {
        if after.is_some() || query.get_non_empty("wait").is_some() {
            return Err(ApiError::bad_request("Cannot specify ?reverse with ?after or ?wait: use ?before").into());
        }
        let history = context.dc.replica.history().clone();
        let before = parse_cursor(query.get_non_empty("before"))?;
        let page = context.client.run_in_pool(move || history.read_before(before, &filter, limit)).await?;
        return respond_page(page, &context.authority, &context.dc.replica.state(), query.layout);
    }

    let wait = match query.get_non_empty("wait") {
        Some(_) => context.dc.jitter.add_to(query.parse_wait(context.dc.config.waits)?),
        None => Duration::ZERO,
    };
    let until = Instant::now() + wait;
    let mut follower = HistoryFollower { context, query: query.clone(), filter, consistency, after, limit };
    let page = Box::pin(follower.next_page(until)).await?;
    respond_page(page, &follower.filter.authority, &follower.context.dc.replica.state(), query.layout)
}

/// The purge goes through the log, so that it also reaches a server that is down, or that joins and replays the log.
async fn purge_history(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let keys = match (query.get("key"), query.get("prefix")) {
        (Some(key), None) => KeySelection::One(parse_key(key)?),
        (None, Some("")) => KeySelection::Below("".into()),
        (None, Some(prefix)) => KeySelection::Below(parse_key(prefix)?.as_str().into()),
        _ => return Err(ApiError::bad_request("Must specify either ?key or ?prefix").into()),
    };
    context.apply(Command::PurgeHistory(keys.clone())).await?;
    wait_for_purge(&context).await?;

    let state = context.dc.replica.state();
    let grants = state.kv_grants().map(|grant| (&grant.prefix, &grant.to));
    let copies = state.kv_copies().map(|copy| (&copy.subscription.prefix, &copy.subscription.source));
    let shared = grants.chain(copies).filter(|(prefix, _)| keys.overlaps(prefix));
    let others: BTreeSet<String> = shared.map(|(_, datacenter)| datacenter.to_string()).collect();
    let body = HistoryPurgeBody { other_datacenters: others.into_iter().collect() };
    Ok(json::to_vec(&body, query.layout)?.into())
}

/// Waits until the history, which follows the state with a delay, has carried out the last purge.
async fn wait_for_purge(context: &ServerContext) -> Result<(), ApiError> {
    let replica = &context.dc.replica;
    let purge = replica.state().history_purged();
    if purge == Index(0) || replica.history().wait_recorded(purge, Instant::now() + PURGE_WAIT_MAX).await {
        return Ok(());
    }
    Err(ApiError::server_error("This server is still purging its history: try again"))
}

fn parse_key(text: &str) -> Result<KvKey, ApiError> {
    KvKey::new(text).map_err(|error| ApiError::bad_request(error.to_string()))
}

fn parse_cursor(text: Option<&str>) -> Result<Option<HistoryCursor>, ApiError> {
    let invalid = |error| ApiError::bad_request(format!("Invalid cursor: {error}"));
    text.map(str::parse).transpose().map_err(invalid)
}

fn parse_filter(context: &ServerContext, caller: &Authority, query: &Query) -> Result<HistoryFilter, Error> {
    let folded = |name| query.get_non_empty(name).map(FoldedName::new);
    let key = match (query.get_non_empty("key"), query.get_non_empty("prefix")) {
        (Some(_), Some(_)) => return Err(ApiError::bad_request("Cannot specify ?key with ?prefix").into()),
        (Some(key), None) => Some(KeySelection::One(parse_key(key)?)),
        (None, Some(prefix)) => Some(KeySelection::Below(prefix.into())),
        (None, None) => None,
    };

    let nodes: Vec<_> = query.get_all("node").filter(|node| !node.is_empty()).map(FoldedName::new).collect();
    if nodes.len() > NODES_MAX {
        return Err(ApiError::bad_request(format!("Cannot specify ?node more than {NODES_MAX} times")).into());
    }

    let mut kinds = query.parse_change_kinds()?;
    let listed = match &key {
        Some(KeySelection::One(_)) => None,
        Some(KeySelection::Below(prefix)) => Some(prefix.as_str()),
        None => Some(""),
    };
    if context.dc.config.requires_key_list
        && let Some(prefix) = listed
        && !caller.allows(Resource::Key, prefix, Access::List)
        && !caller.audits_keys()
    {
        // As in /v1/kv, permission to read keys does not imply permission to list them.
        if key.is_some() || kinds.contains(&ChangeKind::Key) {
            caller.require(Resource::Key, prefix, Access::List)?;
        }
        if kinds.is_empty() {
            kinds = ChangeKind::ALL.into_iter().filter(|kind| *kind != ChangeKind::Key).collect();
        }
    }

    Ok(HistoryFilter {
        authority: caller.clone(),
        kinds,
        nodes,
        omits_services: query.has_flag("node-level"),
        author: parse_author(caller, query)?,
        service: folded("service"),
        key,
        not_before: query.parse_since(SystemTime::now().into())?,
    })
}

/// Parses `?author`: `any`, the accessor ID of a token, or a person.
fn parse_author(caller: &Authority, query: &Query) -> Result<Option<AuthorSelection>, Error> {
    let Some(author) = query.get_non_empty("author") else { return Ok(None) };
    caller.require(Resource::Acl, "", Access::Read)?;
    if author == "any" {
        return Ok(Some(AuthorSelection::Any));
    }
    Ok(Some(AclId::new(author).map_or_else(|_| AuthorSelection::Person(author.to_owned()), AuthorSelection::Token)))
}

fn respond_page(
    page: Result<HistoryPage, HistoryReadError>,
    caller: &Authority,
    state: &State,
    layout: Layout,
) -> Result<Response, Error> {
    let page = match page {
        Ok(page) => page,
        Err(error @ HistoryReadError::Gone { oldest }) => {
            let body = HistoryGoneBody { error: error.to_string(), oldest: oldest.to_string() };
            let body = JsonBody::from(json::to_vec(&body, layout)?);
            return Ok((StatusCode::GONE, body).into_response());
        }
        Err(error @ HistoryReadError::Io(_)) => return Err(ApiError::server_error(error.to_string()).into()),
    };

    let body = HistoryBody {
        cursor: page.cursor.to_string(),
        older: page.older.map(|older| older.to_string()),
        retained_since: page.retained_since.map(format_rfc3339_millis),
        changes: page.changes.iter().map(|past| to_body(past, caller, state)).collect(),
    };
    Ok(JsonBody::from(json::to_vec(&body, layout)?).into_response())
}

fn to_body(past: &PastChange, caller: &Authority, state: &State) -> PastChangeBody {
    let cursor = past.cursor.to_string();
    let PastEvent::Change(change) = &past.event else { return PastChangeBody::gap(cursor, past.time) };
    let mut body = PastChangeBody::new(cursor, past.index, past.time, change);
    body.author = past.author.as_deref().map(Into::into);

    // The history has left out the values for an auditor, and its flags of 0 are not the key's.
    if change.key().is_some_and(|key| !caller.may_read_key(key)) {
        return PastChangeBody { withheld: Some(WithheldReason::Unreadable), flags: None, ..body };
    }

    // A reader may have got its token after a secret was overwritten or deleted. It sees only what the key still holds.
    if let Change::Key { key, value, .. } = change
        && !caller.allows(Resource::Key, key.as_str(), Access::Write)
    {
        let is_current = state.view(caller).kv_entry(key).is_some_and(|entry| {
            // A transaction can write a key twice at one index.
            entry.modified == past.index && *value == Some(ChangedValue::from(&entry.value.value))
        });
        body.withhold_earlier_values(is_current);
    }
    body
}

/// A client that reads the history forward.
struct HistoryFollower {
    context: Authorized<ServerContext>,
    query: Query,
    filter: HistoryFilter,
    /// Applies to waits only: what is already recorded can be read without a leader.
    consistency: ReadConsistency,
    after: Option<HistoryCursor>,
    limit: usize,
}

impl HistoryFollower {
    /// Returns the next changes as soon as there are any, or an empty page at `until`. Permissions are reevaluated for
    /// each poll.
    async fn next_page(&mut self, until: Instant) -> Result<Result<HistoryPage, HistoryReadError>, Error> {
        let history = self.context.dc.replica.history().clone();
        let mut waiting = None;
        loop {
            // Renew before the first poll too, because a stream's client controls when the next page is read.
            let caller = self.context.dc.authorizer.renew(&self.filter.authority).await?;
            let not_before = self.filter.not_before;
            self.filter = HistoryFilter { not_before, ..parse_filter(&self.context, &caller, &self.query)? };

            let last_poll = Instant::now();
            let page = match self.read_page().await? {
                Ok(page) => page,
                Err(error) => return Ok(Err(error)),
            };
            self.after = Some(page.cursor);

            let is_over = page.is_latest && (Instant::now() >= until || history.is_closing());
            if is_over || !page.changes.is_empty() {
                return Ok(Ok(page));
            }

            if page.is_latest {
                // Only a waiter that was woken in vain pauses, so that changes in a row arrive without delay.
                if waiting.is_some() {
                    Box::pin(self.pause(page.cursor, (last_poll + POLL_INTERVAL_MIN).min(until))).await;
                }
                waiting.get_or_insert_with(|| self.context.dc.count_waiting());
                let dc = &self.context.dc;
                let wait = dc.replica.read_after_wait(self.consistency, until, history.wait(page.cursor, until));
                reauthorize_after(&*dc.authorizer, &caller, wait).await?.0.transpose()?;
            }
        }
    }

    /// Sleeps until `end`, or until one of the keys that the client follows has changed after `cursor`.
    async fn pause(&self, cursor: HistoryCursor, end: Instant) {
        let topic = match &self.filter.key {
            Some(KeySelection::One(key)) => Topic::Key(key.clone()),
            Some(KeySelection::Below(prefix)) => Topic::Prefix(prefix.clone()),
            None => return sleep_until(end).await,
        };
        let last_read = Index(cursor.index.0.saturating_sub(1));
        self.context.dc.replica.changed(&topic, last_read, end).await;
    }

    async fn read_page(&self) -> Result<Result<HistoryPage, HistoryReadError>, Error> {
        let history = self.context.dc.replica.history().clone();
        let filter = self.filter.clone();
        let after = self.after;
        let limit = self.limit;
        if after.is_some_and(|after| history.is_in_memory(after)) {
            return Ok(history.read_after(after, &filter, limit));
        }
        Ok(self.context.client.run_in_pool(move || history.read_after(after, &filter, limit)).await?)
    }
}

/// Streams changes until the client disconnects. Without a cursor, the stream starts at the current position.
fn stream_events(mut follower: HistoryFollower) -> Response {
    let history = follower.context.dc.replica.history();
    follower.after = follower.after.or_else(|| Some(history.end()));
    let events = stream::unfold(Some(follower), async |follower| {
        let mut follower = follower?;
        let page = Box::pin(follower.next_page(Instant::now() + KEEP_ALIVE)).await;
        let (text, should_continue) = match page {
            Ok(Ok(page)) => {
                let replica = &follower.context.dc.replica;
                (render_events(&page, &follower.filter.authority, &replica.state()), !replica.history().is_closing())
            }
            Ok(Err(HistoryReadError::Gone { oldest })) => {
                (format!("event: gone\ndata: {{\"Oldest\":\"{oldest}\"}}\n\n"), false)
            }
            // End the stream. The client gets the error when it reconnects.
            Ok(Err(HistoryReadError::Io(_))) | Err(_) => return None,
        };
        Some((Ok::<_, Infallible>(text), should_continue.then_some(follower)))
    });

    let headers = [(CONTENT_TYPE, EVENT_STREAM), (CACHE_CONTROL, HeaderValue::from_static("no-store"))];
    (headers, Body::from_stream(events)).into_response()
}

/// Renders one event per change. The last line carries the stream's cursor, for clients that reconnect.
fn render_events(page: &HistoryPage, caller: &Authority, state: &State) -> String {
    let render = |past: &PastChange| {
        let body = json::to_vec(&to_body(past, caller, state), Layout::Compact).unwrap_or_default();
        format!("id: {}\ndata: {}\n\n", past.cursor, String::from_utf8_lossy(&body))
    };
    let events: String = page.changes.iter().map(render).collect();
    format!("{events}id: {}\n\n", page.cursor)
}

async fn list_since(context: Authorized<ServerContext>, query: Query) -> Result<Response, Error> {
    let state = context.dc.replica.read(ReadConsistency::Stale).await?;
    let history = context.dc.replica.history().clone();
    let acls = ListFilter::new(&context.authority);
    let in_pool = acls.clone();
    let folded = |name| query.get_non_empty(name).map(FoldedName::new);
    let node = folded("node");
    let service = folded("service");
    let layout = query.layout;
    let now = SystemTime::now().into();
    let list = move || {
        in_pool.view(&state).note_hidden_checks();
        let checks = select_checks(state.view(&in_pool.caller), node.as_ref(), service.as_ref()).into_iter();
        let mut found: Vec<_> =
            checks.map(|seen| (history.since(&seen.node.value.name, seen.check, now), seen)).collect();
        found.sort_by_key(|(since, seen)| (std::cmp::Reverse(seen.check.value.status), since.time()));

        let bodies = found.iter().map(|(since, seen)| {
            let service = seen.service.map(|service| service.name.as_str());
            let is_exact = matches!(since, StatusSince::At(_));
            StatusSinceBody::new(seen.node.value.name.as_str(), service, &seen.check.value, since.time(), is_exact)
        });
        json::list_to_vec(bodies, layout)
    };
    Ok(acls.respond(JsonBody::from(context.client.run_in_pool(list).await??)))
}

/// Returns the checks of a node or a service, or else all failing ones. Those with one status are ordered by node and
/// ID.
fn select_checks<'a>(view: View<'a>, node: Option<&FoldedName>, service: Option<&FoldedName>) -> Vec<CheckView<'a>> {
    match (node, service) {
        (None, None) => [view.checks_in(CheckClass::Critical), view.checks_in(CheckClass::Warning)].concat(),
        (Some(node), _) => {
            let checks = view.node(node.as_str()).into_iter().flat_map(|node| node.checks());
            let is_of =
                |seen: &CheckView<'_>, name: &FoldedName| seen.service.is_some_and(|of| of.name.folded() == *name);
            checks.filter(|seen| service.is_none_or(|name| is_of(seen, name))).collect()
        }
        (None, Some(service)) => {
            let checks = view.instances(service.as_str()).flat_map(|instance| instance.checks());
            let mut own: Vec<_> = checks.filter(|seen| seen.service.is_some()).collect();
            own.sort_by_cached_key(|seen| (seen.node.value.name.folded(), seen.check.value.id.folded()));
            own
        }
    }
}
