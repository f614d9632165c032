//! A configuration entry as it was written, in JSON or HCL, before it is validated.

use serde::Serialize;
use serde_json::{Map, Value};
use tribune_core::config_entry::ConfigEntry;

use super::decode::decode_entry;
use super::parse_stored_kind;
use crate::decode::parse_body;
use crate::error::ApiError;
use crate::hcl::{ConfigNode, ConfigValue};

/// A configuration entry of any kind that has not been validated. It serializes as the body of `PUT /v1/config`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ConfigEntryDocument(Value);

impl ConfigEntryDocument {
    /// Parses a JSON request body.
    pub fn from_body(body: &[u8]) -> Result<Self, ApiError> {
        Ok(Self(parse_body(body)?))
    }

    /// Converts a parsed file, or a block of one. Repeated blocks become lists.
    pub fn from_node(node: &ConfigNode) -> Self {
        Self(to_json_with_lists(node))
    }

    /// Returns the kind as it was written, or 400 if there is none.
    pub fn kind(&self) -> Result<&str, ApiError> {
        let missing = "Request decoding failed: Payload does not contain a kind/Kind key at the top level";
        self.find_text("Kind").ok_or_else(|| ApiError::bad_request(missing))
    }

    /// Returns the name as it was written; empty if there is none.
    pub fn name(&self) -> &str {
        self.find_text("Name").unwrap_or_default()
    }

    /// Validates the entry. Returns 501 for a Consul kind that cannot be stored, and 400 for any other error.
    pub fn into_entry(self) -> Result<ConfigEntry, ApiError> {
        let kind = parse_stored_kind(self.kind()?)?;
        Ok(decode_entry(kind, self.0)?)
    }

    fn find_text(&self, key: &str) -> Option<&str> {
        self.0.as_object()?.iter().find(|(name, _)| name.eq_ignore_ascii_case(key))?.1.as_str()
    }
}

/// Like [`ConfigNode::to_json`], but concatenates the blocks and lists of a repeated key.
fn to_json_with_lists(node: &ConfigNode) -> Value {
    let entries = match &node.value {
        ConfigValue::Map(entries) => entries,
        ConfigValue::List(items) => return items.iter().map(to_json_with_lists).collect(),
        _ => return node.to_json(),
    };
    let into_items = |value| match value {
        Value::Array(items) => items,
        one => vec![one],
    };

    let mut object = Map::new();
    for (key, node) in entries {
        let value = match (object.remove(key), to_json_with_lists(node)) {
            (Some(earlier), value @ (Value::Array(_) | Value::Object(_))) => {
                let mut items = into_items(earlier);
                items.extend(into_items(value));
                Value::Array(items)
            }
            (_, value) => value,
        };
        object.insert(key.clone(), value);
    }
    Value::Object(object)
}
