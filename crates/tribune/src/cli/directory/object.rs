//! Objects of all kinds in one shape: their identity, their canonical content, and what a datacenter has stored.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tribune_client::health::HealthCheck;

/// The fields whose content users choose freely, so that an empty value or a field's name has no special meaning there.
pub(in crate::cli) const OPAQUE_FIELDS: [&str; 6] =
    ["Config", "Definition", "Meta", "NodeMeta", "ServiceMeta", "TaggedAddresses"];

/// The objects that a directory defines for one datacenter.
pub(in crate::cli) type WantedObjects = BTreeMap<ObjectId, WantedObject>;

/// The objects that have been read from one datacenter.
pub(in crate::cli) type SiteObjects = BTreeMap<ObjectId, SiteObject>;

/// The kinds of objects. An object refers only to those of an earlier kind. Ownership records store the names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(in crate::cli) enum ObjectKind {
    Policy,
    Role,
    AuthMethod,
    BindingRule,
    Config,
    Query,
    /// A node without an agent.
    Node,
    /// An instance on such a node.
    External,
    /// The permission for another datacenter to copy a prefix.
    Grant,
    /// A prefix that is copied from another datacenter.
    Copy,
    Key,
}

/// What identifies an object in a datacenter. Like the servers, it ignores the case of most names.
#[derive(Debug, Clone)]
pub(in crate::cli) struct ObjectId {
    pub(in crate::cli) kind: ObjectKind,
    pub(in crate::cli) name: String,
}

/// The canonical content of an object.
#[derive(Clone, Default, PartialEq)]
pub(in crate::cli) struct ObjectContent {
    /// The body that the API takes, without defaults and without the fields that servers set.
    pub(in crate::cli) fields: Value,
    /// The value of a key.
    pub(in crate::cli) value: Rc<[u8]>,
}

/// An object as a file defines it.
#[derive(Clone)]
pub(in crate::cli) struct WantedObject {
    /// The path within the directory.
    pub(in crate::cli) file: String,
    pub(in crate::cli) content: ObjectContent,
}

/// An object as a datacenter has it.
#[derive(Clone, Default)]
pub(in crate::cli) struct SiteObject {
    pub(in crate::cli) content: ObjectContent,
    /// The ID under which the API changes it, if that is not its name.
    pub(in crate::cli) api_id: String,
    /// Zero for grants and copies, which have no index.
    pub(in crate::cli) create_index: u64,
    pub(in crate::cli) modify_index: u64,
    /// The checks of a node or an instance, with their current status.
    pub(in crate::cli) checks: Vec<HealthCheck>,
    pub(in crate::cli) obstacle: Option<ObjectObstacle>,
}

/// The reason that a stored object is neither exported nor changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cli) enum ObjectObstacle {
    Maintained,
    Lock,
    Session,
    Lease,
    Agent,
    NotExternal,
    Hidden,
}

/// The objects to read from a datacenter. A reader may return others of the same kind too.
pub(in crate::cli) enum ObjectSelection {
    /// Everything but keys.
    All,
    Named(BTreeSet<ObjectId>),
}

impl ObjectKind {
    /// Returns whether the objects belong to the primary datacenter.
    pub(in crate::cli) fn is_global(self) -> bool {
        matches!(self, Self::Policy | Self::Role)
    }

    fn ignores_case(self) -> bool {
        !matches!(self, Self::BindingRule | Self::Grant | Self::Copy | Self::Key)
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Policy => "policy",
            Self::Role => "role",
            Self::AuthMethod => "auth-method",
            Self::BindingRule => "binding-rule",
            Self::Config => "config",
            Self::Query => "query",
            Self::Node => "node",
            Self::External => "external",
            Self::Grant => "grant",
            Self::Copy => "copy",
            Self::Key => "key",
        }
    }
}

impl ObjectId {
    pub(in crate::cli) fn new(kind: ObjectKind, name: impl Into<String>) -> Self {
        Self { kind, name: name.into() }
    }
}

impl Ord for ObjectId {
    fn cmp(&self, other: &Self) -> Ordering {
        let names = if self.kind.ignores_case() {
            self.name.chars().flat_map(char::to_lowercase).cmp(other.name.chars().flat_map(char::to_lowercase))
        } else {
            self.name.cmp(&other.name)
        };
        self.kind.cmp(&other.kind).then(names)
    }
}

impl PartialOrd for ObjectId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ObjectId {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ObjectId {}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.is_empty() || self.name.contains(tribune_api::kv::is_unprintable) {
            return write!(f, "{} {:?}", self.kind.as_str(), self.name);
        }
        write!(f, "{} {}", self.kind.as_str(), self.name)
    }
}

impl ObjectContent {
    /// Returns the canonical form of a body.
    pub(in crate::cli) fn of_body(body: &impl Serialize) -> Self {
        let mut fields = serde_json::json!(body);
        if let Some(object) = fields.as_object_mut() {
            object.retain(|name, _| !matches!(name.as_str(), "CreateIndex" | "ModifyIndex" | "Hash"));
        }
        remove_defaults(&mut fields);
        Self { fields, value: Rc::default() }
    }

    /// Returns the text at a JSON pointer, or the empty text.
    pub(in crate::cli) fn text(&self, pointer: &str) -> &str {
        self.fields.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the items of a list, or none.
    pub(in crate::cli) fn list(&self, field: &str) -> &[Value] {
        self.fields[field].as_array().map_or(&[], Vec::as_slice)
    }

    /// Returns the fields as a request body, for the decoders of the API.
    pub(in crate::cli) fn to_body(&self) -> Vec<u8> {
        self.fields.to_string().into_bytes()
    }
}

impl SiteObject {
    pub(in crate::cli) fn new(content: ObjectContent, api_id: &str, create_index: u64, modify_index: u64) -> Self {
        Self { content, api_id: api_id.to_owned(), create_index, modify_index, ..Self::default() }
    }
}

impl fmt::Display for ObjectObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Maintained => "Tribune maintains it",
            Self::Lock => "it is a lock",
            Self::Session => "it ends with a session",
            Self::Lease => "its node has a lease",
            Self::Agent => "its node belongs to an agent",
            Self::NotExternal => "its node lacks the metadata external-node=true",
            Self::Hidden => "the token may not see all of it (it needs service:read and node:write)",
        })
    }
}

impl ObjectSelection {
    /// Returns whether any object of these kinds is selected.
    pub(in crate::cli) fn has_any(&self, kinds: &[ObjectKind]) -> bool {
        match self {
            Self::All => true,
            Self::Named(ids) => ids.iter().any(|id| kinds.contains(&id.kind)),
        }
    }

    pub(in crate::cli) fn has(&self, id: &ObjectId) -> bool {
        match self {
            Self::All => true,
            Self::Named(ids) => ids.contains(id),
        }
    }

    /// Returns the names of a kind that were selected one by one.
    pub(in crate::cli) fn names(&self, kind: ObjectKind) -> Vec<&str> {
        match self {
            Self::All => Vec::new(),
            Self::Named(ids) => ids.iter().filter(|id| id.kind == kind).map(|id| id.name.as_str()).collect(),
        }
    }
}

/// Returns the objects of one kind.
pub(in crate::cli) fn of_kind<T>(
    objects: &BTreeMap<ObjectId, T>,
    kind: ObjectKind,
) -> impl Iterator<Item = (&ObjectId, &T)> {
    objects.range(ObjectId::new(kind, "")..).take_while(move |(id, _)| id.kind == kind)
}

/// Removes the fields that mean the same when they are absent. Numbers stay, because zero is not always the default.
fn remove_defaults(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_defaults),
        Value::Object(fields) => fields.retain(|name, field| {
            if !OPAQUE_FIELDS.contains(&name.as_str()) {
                remove_defaults(field);
            }
            !is_default(field)
        }),
        _ => {}
    }
}

fn is_default(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(_) => false,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_some_kinds_ignore_the_case_of_names() {
        assert_eq!(ObjectId::new(ObjectKind::Policy, "Shop"), ObjectId::new(ObjectKind::Policy, "shop"));
        assert_ne!(ObjectId::new(ObjectKind::Key, "Shop"), ObjectId::new(ObjectKind::Key, "shop"));
    }

    #[test]
    fn defaults_are_removed_except_in_opaque_fields() {
        let body = json!({"A": "", "B": {"C": false, "D": null}, "Share": 0, "Meta": {"k": ""}, "Hash": "x"});
        assert_eq!(ObjectContent::of_body(&body).fields, json!({"Share": 0, "Meta": {"k": ""}}));
    }
}
