//! A watch's copy of the keys under a prefix, which lets it ask for only what has changed.
//!
//! Consul and Tribune 0.1 ignore that request and send the list of all keys, which then replaces the copy.

use std::collections::{BTreeMap, BTreeSet};

use http::HeaderValue;
use serde_json::value::RawValue;
use tribune_api::headers::RESULTS_FILTERED;
use tribune_api::kv::{KvChangesBody, KvPair};

use crate::client::decode_json;
use crate::endpoint::RawResponse;
use crate::error::Error;
use crate::kv::KvTreeChanges;

/// The entries under a prefix as of the last response.
#[derive(Debug, Default)]
pub(crate) struct PrefixCopy {
    /// The JSON of each entry, as the agent has sent it.
    entries: BTreeMap<String, Box<RawValue>>,
    /// Empty unless the last response had one.
    pub(crate) cursor: String,
    /// The mark of any response since the last complete one that ACLs have filtered.
    filtered_mark: Option<HeaderValue>,
}

impl PrefixCopy {
    /// Applies a response, and returns how that has changed the copy. The response is marked as filtered if the copy
    /// is. A malformed response changes nothing.
    pub(crate) fn update(&mut self, reply: &mut RawResponse) -> Result<KvTreeChanges, Error> {
        let KvChangesBody { cursor, complete, entries, mut deleted } = decode_changes(reply)?;
        let pairs = entries.iter().map(|json| decode_json::<KvPair>(reply, json.get().as_bytes()));
        let pairs = pairs.collect::<Result<Vec<_>, _>>()?;
        if complete {
            let listed: BTreeSet<&String> = pairs.iter().map(|pair| &pair.key).collect();
            deleted = self.entries.keys().filter(|key| !listed.contains(key)).cloned().collect();
            self.filtered_mark = None;
        }

        deleted.retain(|key| self.entries.remove(key).is_some());
        let mut written = Vec::new();
        for (pair, json) in pairs.into_iter().zip(entries) {
            if self.entries.get(&pair.key).is_none_or(|old| old.get() != json.get()) {
                self.entries.insert(pair.key.clone(), json);
                written.push(pair);
            }
        }

        self.cursor = cursor;
        if let Some(mark) = reply.headers.get(RESULTS_FILTERED).cloned().or(self.filtered_mark.take()) {
            reply.headers.insert(RESULTS_FILTERED, mark.clone());
            self.filtered_mark = Some(mark);
        }
        Ok(KvTreeChanges { written, deleted })
    }

    /// Returns the JSON list of all entries.
    pub(crate) fn to_list(&self) -> String {
        let entries: Vec<&str> = self.entries.values().map(|json| json.get()).collect();
        format!("[{}]", entries.join(","))
    }
}

fn decode_changes(reply: &RawResponse) -> Result<KvChangesBody<Box<RawValue>>, Error> {
    if !reply.body.trim_ascii_start().starts_with(b"[") {
        return decode_json(reply, &reply.body);
    }
    let entries = decode_json(reply, &reply.body)?;
    Ok(KvChangesBody { cursor: String::new(), complete: true, entries, deleted: Vec::new() })
}
