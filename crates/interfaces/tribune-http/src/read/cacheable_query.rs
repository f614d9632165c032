//! A read query in canonical form: a cache key, built from the route and all parameters that affect the response, and
//! the topics that the response depends on. Requests with equal keys and equal authority get the same response at the
//! same index.
//!
//! A blocking query returns for every change to its subject, even with the same body, and for none to another subject.
//! Only a query whose topic is wider than its subject waits for a different body ([`WakeCondition`]).

use std::fmt::Write;
use std::sync::Arc;

use tribune_core::acl::{Access, Permission, PermissionDenied, Resource};
use tribune_core::state::View;
use tribune_core::{Authority, FoldedName, Index, State, Topic, WatchedTopics};

use crate::limits::RENDERED_INLINE_BYTES_MAX;
use crate::read::lookup_counters::LookupCounters;

/// A query whose response can be cached.
#[derive(Debug, Clone)]
pub(crate) struct CacheableQuery {
    pub(crate) key: String,
    pub(crate) topics: WatchedTopics,
    pub(crate) wakes_on: WakeCondition,
    /// The topic that covers all data read for the response, if that is not the first topic.
    pub(crate) covered_by: Option<Topic>,
    /// A permission required for any response. If `None`, the response is only filtered by the caller's permissions.
    pub(crate) needed: Option<NeededAccess>,
    /// Whether the response depends on no permission but reading nodes and services and, if the subject is a service,
    /// only on those for its instances. Callers from whom nothing is hidden then share one rendering.
    pub(crate) reads_only_catalog: bool,
    /// Whether rendering is slow regardless of the response size, and so always runs in the pool.
    pub(crate) is_slow: bool,
    /// Set if the query lists the instances of a service.
    pub(crate) counters: Option<Arc<LookupCounters>>,
}

/// What a caller must be allowed to get any response. Only its rules decide, so a denial does not tell what exists.
#[derive(Debug, Clone)]
pub(crate) enum NeededAccess {
    /// This permission.
    Permission(Permission),
    /// Reading this service and some node.
    InstancesOf(FoldedName),
    /// Reading this node.
    Node(FoldedName),
    /// Reading some node.
    AnyNode,
}

/// The changes of its topics that end a blocking query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WakeCondition {
    /// Every change, even if the body stays the same. Clients use a list as the signal to read something else.
    SubjectChange,
    /// Only those that change the body, because the topics cover more than the request is about.
    BodyChange,
}

impl WakeCondition {
    fn of(topic: &Topic) -> Self {
        match topic {
            // Several routes share each of these.
            Topic::Catalog
            | Topic::Acl
            | Topic::Config
            | Topic::Traffic
            | Topic::Queries
            | Topic::Coordinates
            | Topic::Autopilot => Self::BodyChange,
            _ => Self::SubjectChange,
        }
    }
}

impl CacheableQuery {
    /// Creates a query for `route` about `subject`, which is empty for unscoped lists.
    pub(crate) fn new(route: &str, subject: &str, topic: Topic) -> Self {
        let mut key = String::with_capacity(route.len() + subject.len() + 16);
        key.push_str(route);
        let mut query = Self {
            key,
            wakes_on: WakeCondition::of(&topic),
            topics: WatchedTopics::new(topic),
            covered_by: None,
            needed: None,
            reads_only_catalog: false,
            is_slow: false,
            counters: None,
        };
        query.add_parameter("", subject);
        query
    }

    /// Requires callers to have this permission.
    #[must_use]
    pub(crate) fn needing(self, resource: Resource, name: &str, access: Access) -> Self {
        Self { needed: Some(NeededAccess::Permission(Permission::new(resource, name, access))), ..self }
    }

    /// Denies callers that lack the required permission.
    pub(crate) fn check_caller(&self, caller: &Authority) -> Result<(), PermissionDenied> {
        match &self.needed {
            None => Ok(()),
            Some(NeededAccess::Permission(needed)) => caller.require(needed.resource, &needed.name, needed.access),
            Some(NeededAccess::InstancesOf(service)) => caller.require_instance_read(service),
            Some(NeededAccess::Node(node)) => caller.require_node_read(node),
            Some(NeededAccess::AnyNode) => caller.require_some_node_read(),
        }
    }

    /// Returns whether this lists keys, of which the caller's rules would hide some if they existed.
    pub(crate) fn may_hide_keys_from(&self, caller: &Authority) -> bool {
        match (self.topics.subject(), caller) {
            (Topic::Prefix(prefix), Authority::Token(token)) => !token.rights.reads_all_below(Resource::Key, prefix),
            _ => false,
        }
    }

    /// Returns the index of the last change that ends a blocking query whether or not it changed the `body`.
    pub(crate) fn signal_index(&self, view: View<'_>, body: &[u8]) -> Index {
        let changed = match (self.wakes_on, self.topics.subject()) {
            (WakeCondition::BodyChange, _) => Index(0),
            // A prefix is not hidden from a caller that can read some of its keys.
            (WakeCondition::SubjectChange, prefix @ Topic::Prefix(_)) if has_entries(body) => {
                view.state().index_of(prefix)
            }
            (WakeCondition::SubjectChange, _) => self.topics.subject_index(view),
        };
        changed.max(view.state().restored().at)
    }

    /// Returns whether the response at `state` is large enough to be rendered in the pool.
    pub(crate) fn is_large(&self, state: &State) -> bool {
        self.is_slow || is_large(state, self.covered_by.as_ref().unwrap_or(self.topics.subject()))
    }

    /// Returns the one service that the response is about.
    pub(crate) fn service(&self) -> Option<&FoldedName> {
        if let Topic::Service(name) = self.topics.subject() { Some(name) } else { None }
    }

    /// Counts the access of a caller that gets a cached response, for `tribune acl status`. Rendering counts each name,
    /// but only for the first of the callers that share the response.
    pub(crate) fn note_cached_access(&self, caller: &Authority) {
        let (resource, name) = match self.topics.subject() {
            Topic::Catalog | Topic::Nodes | Topic::Checks | Topic::Coordinates => (Resource::Node, ""),
            Topic::Node(name) => (Resource::Node, name.as_str()),
            Topic::Services => (Resource::Service, ""),
            Topic::Service(name) => (Resource::Service, name.as_str()),
            Topic::Sessions | Topic::Session(_) => (Resource::Session, ""),
            Topic::NodeSessions(name) => (Resource::Session, name.as_str()),
            Topic::Prefix(prefix) => (Resource::Key, prefix.as_str()),
            _ => return,
        };
        caller.allows(resource, name, Access::Read);
        // This list also depends on the nodes of the instances.
        if self.key.starts_with("/v1/catalog/services") && caller.may_read_whole_catalog() {
            caller.allows(Resource::Node, "", Access::Read);
        }
    }

    /// Adds a parameter that affects the response. Values are length-prefixed so that different parameter lists never
    /// produce the same key.
    pub(crate) fn add_parameter(&mut self, name: &str, value: &str) {
        // Writing to a `String` cannot fail.
        let _ = write!(self.key, "\n{name} {} {value}", value.len());
    }
}

/// Returns whether a response with all data under `topic` is large enough to be rendered in the pool.
pub(crate) fn is_large(state: &State, topic: &Topic) -> bool {
    state.estimated_bytes(topic, RENDERED_INLINE_BYTES_MAX) >= RENDERED_INLINE_BYTES_MAX
}

/// Returns whether a body is a JSON list that is not empty.
fn has_entries(body: &[u8]) -> bool {
    body.starts_with(b"[") && !body.starts_with(b"[]")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinct_parameters_produce_distinct_keys() {
        let key = |parts: &[(&str, &str)]| {
            let mut query = CacheableQuery::new("/v1/x", "web", Topic::Nodes);
            for (name, value) in parts {
                query.add_parameter(name, value);
            }
            query.key
        };
        assert_ne!(key(&[("tag", "a"), ("tag", "b")]), key(&[("tag", "a\ntag 1 b")]));
        assert_ne!(key(&[("passing", "")]), key(&[]));
        assert_eq!(key(&[("tag", "a")]), key(&[("tag", "a")]));
    }
}
