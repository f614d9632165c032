//! `?recurse&changes=CURSOR`: the keys under a prefix that were written or deleted since an earlier response.
//!
//! A cursor has the index of that response, and a hash of all else that the client's copy depends on: the cluster, the
//! prefix and the caller's rights. If the hash differs, or the deletions since that index are no longer known, the
//! response has all keys instead.
//!
//! Nearly every request has a new cursor, so a small response bypasses the response cache, where it would only evict
//! others.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use http::HeaderValue;
use tokio::time::Instant;
use tracing::debug;
use tribune_api::kv::{CHANGES_PARAMETER, KvChangesBody, KvEntryJson};
use tribune_api::{ApiError, Layout, headers, json};
use tribune_core::state::{ChangedKey, View};
use tribune_core::{Authority, Index, State, Topic, WatchOutcome, WatchedTopics};

use super::tree_query;
use crate::error::Error;
use crate::limits::RENDERED_INLINE_BYTES_MAX;
use crate::read::blocking::EFFECTIVE_CONSISTENCY;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;

/// The size of an entry's JSON without its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// Responds with the changes since the request's cursor. A blocking query waits until there are any.
pub(super) async fn get_changes(mut read: DatacenterRead, prefix: String) -> Result<Response, Error> {
    let cursor = read.query.get_non_empty(CHANGES_PARAMETER).map(KeyCursor::parse).transpose()?;
    let query = tree_query(&read, "/v1/kv/?recurse&changes", &prefix);
    let (state, authority) = read.read_authorized().await?;
    let cluster = read.dc.replica.cluster_id().unwrap_or_default().to_owned();
    let mut follower = PrefixFollower { cluster, prefix, cursor };
    let start = WatchOutcome { state, authority };
    let (backlog, WatchOutcome { state, authority }) = follower.wait(&read, &query, start).await?;

    match backlog {
        KeyBacklog::Empty | KeyBacklog::Small => {
            let view = state.view(&authority);
            let mut response = JsonBody::from(follower.render(view, read.query.layout)?).into_response();
            read.insert_read_headers(&mut response, query.topics.visible_index(view).max(Index(1)));
            if query.may_hide_keys_from(&authority) {
                response.headers_mut().insert(headers::RESULTS_FILTERED, HeaderValue::from_static("true"));
            }
            return Ok(response);
        }
        KeyBacklog::Large => read.end_wait(),
        KeyBacklog::Unknown => {
            debug!("sending all keys because the cursor is missing, too old, or for other rights or another cluster");
            follower.cursor = None;
            read.end_wait();
        }
        // The index stays, so that an agent learns that another server may be ahead of this one.
        KeyBacklog::Ahead => follower.cursor = None,
    }
    respond_from_cache(&read, state, query, follower).await
}

async fn respond_from_cache(
    read: &DatacenterRead,
    state: Arc<State>,
    mut query: CacheableQuery,
    follower: PrefixFollower,
) -> Result<Response, Error> {
    if let Some(cursor) = follower.cursor {
        query.add_parameter(CHANGES_PARAMETER, &cursor.to_string());
        // The prefix may be small now, and the list of its deleted keys long.
        query.is_slow = true;
    }
    let render = move |view: View<'_>, layout| follower.render(view, layout);
    let mut response = read.respond_from(state, query, render).await?;
    response.headers_mut().remove(EFFECTIVE_CONSISTENCY);
    Ok(response)
}

/// The position of a client's copy of a prefix.
#[derive(Debug, Clone, Copy)]
struct KeyCursor {
    /// It may differ between builds, which costs a client one complete response.
    scope: u64,
    index: Index,
}

impl KeyCursor {
    fn parse(text: &str) -> Result<Self, ApiError> {
        let cursor = text.split_once('-').and_then(|(scope, index)| {
            Some(Self { scope: u64::from_str_radix(scope, 16).ok()?, index: Index(index.parse().ok()?) })
        });
        cursor.ok_or_else(|| ApiError::bad_request("Invalid value for ?changes: use the last Cursor, or none"))
    }
}

impl fmt::Display for KeyCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.scope, self.index)
    }
}

/// What a client's copy lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyBacklog {
    Empty,
    Small,
    /// Too much to render on the request's thread.
    Large,
    /// The cursor does not tell.
    Unknown,
    /// The copy is from a server that is ahead of this one.
    Ahead,
}

/// A client that keeps a copy of a prefix.
struct PrefixFollower {
    cluster: String,
    prefix: String,
    cursor: Option<KeyCursor>,
}

impl PrefixFollower {
    /// Waits for a change that the caller may see, if the read blocks. Returns the backlog, with its state and rights.
    async fn wait(
        &mut self,
        read: &DatacenterRead,
        query: &CacheableQuery,
        mut current: WatchOutcome,
    ) -> Result<(KeyBacklog, WatchOutcome), Error> {
        let until = Instant::now() + read.dc.jitter.add_to(read.options.wait);
        let mut is_over = read.options.index == Index(0);
        loop {
            query.check_caller(&current.authority)?;
            let view = current.state.view(&current.authority);
            let backlog = self.backlog(view);
            if is_over || !matches!(backlog, KeyBacklog::Empty | KeyBacklog::Ahead) {
                return Ok((backlog, current));
            }
            if backlog == KeyBacklog::Empty {
                // Changes to hidden keys need not be visited again.
                self.cursor = Some(self.cursor_at(view));
            }

            let after = self.cursor.map(|cursor| cursor.index).unwrap_or_default();
            let after = after.max(query.topics.visible_index(view));
            let caller = current.authority;
            drop(current.state);
            let _waiting = read.dc.count_waiting();
            current = read.dc.watch(&query.topics, &read.options, &caller, after, until).await?;
            // If neither the data nor the rights have changed, the wait has ended by itself.
            let has_changed = query.topics.visible_index(current.state.view(&current.authority)) > after;
            is_over = Instant::now() >= until || (!has_changed && current.authority == caller);
        }
    }

    fn backlog(&self, view: View<'_>) -> KeyBacklog {
        let Some(since) = self.copied_index(view) else { return KeyBacklog::Unknown };
        if !view.state().has_reached(since) {
            return KeyBacklog::Ahead;
        }
        // Hidden keys count too, because skipping them takes time.
        let everything = view.state().view(&Authority::Unrestricted);
        let Some(changed) = everything.keys_changed_after(&self.prefix, since) else { return KeyBacklog::Unknown };
        let mut backlog = KeyBacklog::Empty;
        let mut bytes = 0;
        for change in changed {
            let (key, value_bytes) = match &change {
                ChangedKey::Written(entry) => (&entry.value.key, entry.value.value.as_bytes().len()),
                ChangedKey::Deleted(key) => (key, 0),
            };
            bytes += ENTRY_OVERHEAD_BYTES;
            if view.authority().may_read_key(key) {
                bytes += key.as_str().len() + value_bytes;
                backlog = KeyBacklog::Small;
            }
            if bytes >= RENDERED_INLINE_BYTES_MAX {
                return KeyBacklog::Large;
            }
        }
        backlog
    }

    /// Renders the changes since the cursor if they are known, and otherwise all keys.
    fn render(&self, view: View<'_>, layout: Layout) -> Result<Vec<u8>, ApiError> {
        let changed = self.copied_index(view).and_then(|since| view.keys_changed_after(&self.prefix, since));
        let cursor = self.cursor_at(view).to_string();
        let mut body = KvChangesBody { cursor, complete: changed.is_none(), entries: Vec::new(), deleted: Vec::new() };
        if body.complete {
            body.entries.extend(view.keys_under(&self.prefix).map(KvEntryJson));
        }
        for change in changed.into_iter().flatten() {
            match change {
                ChangedKey::Written(entry) => body.entries.push(KvEntryJson(entry)),
                ChangedKey::Deleted(key) => body.deleted.push(key.to_string()),
            }
        }
        json::to_vec(&body, layout)
    }

    /// Returns the index of the client's copy, if that was made from this cluster and with these rights.
    fn copied_index(&self, view: View<'_>) -> Option<Index> {
        let cursor = self.cursor?;
        (cursor.scope == self.scope(view.authority())).then_some(cursor.index)
    }

    /// Returns the cursor of a copy of this view. Like a response's index, it reveals no change to other keys.
    fn cursor_at(&self, view: View<'_>) -> KeyCursor {
        let topics = WatchedTopics::new(Topic::Prefix(self.prefix.as_str().into()));
        KeyCursor { scope: self.scope(view.authority()), index: topics.data_index(view) }
    }

    fn scope(&self, caller: &Authority) -> u64 {
        let rights = if let Authority::Token(token) = caller { Some(token.rights.digest()) } else { None };
        let mut hasher = DefaultHasher::new();
        (&self.cluster, &self.prefix, rights).hash(&mut hasher);
        hasher.finish()
    }
}
