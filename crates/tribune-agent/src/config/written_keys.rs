//! What a configuration sets for each key, in a form that shows changes without retaining secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use serde_json::Value;
use tribune_api::hcl::ConfigNode;

use super::Config;

/// A hash of the value of each key that has an effect and differs from its default.
#[derive(Clone)]
pub(crate) struct WrittenKeys(BTreeMap<String, u64>);

impl WrittenKeys {
    /// Collects the keys that `config` has read so far.
    pub(super) fn of(config: &Config) -> Self {
        let mut hashes = BTreeMap::new();
        for (name, key) in config.keys.iter().filter(|(_, key)| !key.description.is_empty()) {
            let Some(text) = merged_text(&config.find(name)) else { continue };
            // Setting a connection limit extends it to loopback clients, whatever its value.
            if text != key.default || name.ends_with("_max_conns_per_client") {
                let mut hasher = DefaultHasher::new();
                text.hash(&mut hasher);
                hashes.insert(name.clone(), hasher.finish());
            }
        }
        Self(hashes)
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    /// Returns the keys that `new` adds, removes or changes.
    pub(super) fn changed_in(&self, new: &Self) -> BTreeSet<String> {
        self.0.keys().chain(new.0.keys()).filter(|key| self.0.get(*key) != new.0.get(*key)).cloned().collect()
    }

    /// Takes the value of one key from `new`.
    pub(super) fn adopt(&mut self, key: &str, new: &Self) {
        self.0.remove(key);
        if let Some(hash) = new.0.get(key) {
            self.0.insert(key.to_owned(), *hash);
        }
    }
}

/// Omits the hashes, against which a weak secret could be guessed.
impl fmt::Debug for WrittenKeys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("WrittenKeys").finish_non_exhaustive()
    }
}

/// Merges the values of all sources: lists and blocks accumulate, and otherwise the last one wins.
fn merged_text(nodes: &[&ConfigNode]) -> Option<String> {
    let mut parts = Vec::new();
    for node in nodes {
        match node.to_json() {
            Value::Null => {}
            Value::Array(items) => parts.extend(items.iter().map(Value::to_string)),
            Value::String(text) => parts = vec![text],
            block @ Value::Object(_) => parts.push(block.to_string()),
            scalar => parts = vec![scalar.to_string()],
        }
    }
    Some(parts.join("\n")).filter(|text| !text.is_empty())
}
