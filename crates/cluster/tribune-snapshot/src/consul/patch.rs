//! The API requests that bring Consul from one exported state to a later one.
//!
//! Consul needs seconds to restore a large archive, but only milliseconds for a few writes. Its API cannot express
//! every change, such as a session with a given ID. There is then no patch, and the later state must be restored.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tribune_core::state::{NodeView, View};
use tribune_core::{Authority, KvEntry, SessionBehavior, SessionId, State, Topic};

use super::catalog;
use super::value::{ConsulValue, record};

/// Maximum number of requests in a patch. With more, a restore is not much slower.
const REQUESTS_MAX: usize = 512;

/// The changes between two states, to be applied in the order of the fields.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ConsulPatch {
    /// The sessions to destroy.
    pub ended_sessions: Vec<SessionId>,
    /// Bodies for `/v1/catalog/deregister`.
    pub deregistrations: Vec<Value>,
    /// Bodies for `/v1/catalog/register`.
    pub registrations: Vec<Value>,
    /// Operations for `/v1/txn`.
    pub keys: Vec<KeyPatch>,
}

/// The change of one key.
#[derive(Debug, Clone, PartialEq)]
pub struct KeyPatch {
    /// The transaction operation.
    pub operation: Value,
    /// The lock index and the holder that must result. `None` for a deletion.
    expected: Option<(u64, String)>,
}

impl KeyPatch {
    /// Returns whether the response to a transaction with only this operation shows the intended entry. One operation
    /// cannot reproduce a lock that has changed hands more than once.
    pub fn is_confirmed_by(&self, response: &Value) -> bool {
        let entry = &response["Results"][0]["KV"];
        self.expected.as_ref().is_none_or(|(lock_index, session)| {
            entry["LockIndex"] == *lock_index && entry["Session"].as_str().unwrap_or_default() == session
        })
    }
}

impl ConsulPatch {
    /// Returns the patch from `old` to `new`, a later state of the same log, or the reason why there is none.
    pub fn between(old: &State, new: &State, datacenter: &str) -> Result<Self, &'static str> {
        if [Topic::Acl, Topic::Queries, Topic::Autopilot].iter().any(|topic| old.index_of(topic) != new.index_of(topic))
        {
            return Err("ACLs, prepared queries or Autopilot settings have changed");
        }
        // Consul gets none of this, but only an export names it.
        let copies = |state: &State| state.kv_copies().map(|copy| copy.subscription.clone()).collect::<Vec<_>>();
        if [Topic::Config, Topic::Traffic].iter().any(|topic| old.index_of(topic) != new.index_of(topic))
            || old.kv_grants().ne(new.kv_grants())
            || copies(old) != copies(new)
        {
            return Err("configuration entries, drains or replicated prefixes have changed");
        }

        let everything = Authority::unrestricted();
        let old = old.view(&everything);
        let new = new.view(&everything);
        if new.sessions().any(|session| old.session(&session.value.id).is_none()) {
            return Err("a session has been created");
        }

        let ended = old.sessions().map(|session| &session.value.id).filter(|id| new.session(id).is_none());
        let mut patch = Self { ended_sessions: ended.cloned().collect(), ..Self::default() };
        patch.add_keys(old, new);

        let removed = old.nodes().filter(|node| new.node(node.name().as_str()).is_none());
        patch.deregistrations.extend(removed.map(|node| json!({"Node": node.name().as_str()})));
        for node in new.nodes() {
            let topic = Topic::Node(node.name().folded());
            if old.state().index_of(&topic) != new.state().index_of(&topic) {
                patch.add_node(old.node(node.name().as_str()), node, datacenter);
            }
        }

        let requests = patch.ended_sessions.len() + patch.deregistrations.len() + patch.registrations.len();
        if requests + patch.keys.len() > REQUESTS_MAX { Err("too much has changed") } else { Ok(patch) }
    }

    fn add_keys(&mut self, old: View<'_>, new: View<'_>) {
        for deleted in old.keys_under("").filter(|entry| new.kv_entry(&entry.value.key).is_none()) {
            let operation = json!({"KV": {"Verb": "delete", "Key": deleted.value.key.as_str()}});
            self.keys.push(KeyPatch { operation, expected: None });
        }
        for stored in new.keys_under("") {
            let before = old.kv_entry(&stored.value.key);
            if before.is_some_and(|before| before.modified == stored.modified) {
                continue;
            }

            let entry = &stored.value;
            let before = before.map(|before| &before.value);
            let holder = before.and_then(|before| before.session.as_ref());
            let is_released_with = |holder| {
                old.session(holder).is_some_and(|session| session.value.behavior == SessionBehavior::Release)
                    && before.is_some_and(|it| KvEntry { session: None, ..it.clone() } == *entry)
            };

            let (verb, session) = match (&entry.session, holder) {
                (Some(session), Some(holder)) if session == holder && entry.lock_index == 0 => ("set", None),
                (Some(session), _) => ("lock", Some(session)),
                (None, Some(holder)) if new.session(holder).is_some() => ("unlock", Some(holder)),
                (None, Some(holder)) if is_released_with(holder) => continue,
                (None, _) => ("set", None),
            };

            let operation = json!({"KV": {
                "Verb": verb,
                "Key": entry.key.as_str(),
                "Value": BASE64_STANDARD.encode(entry.value.as_bytes()),
                "Flags": entry.flags,
                "Session": session.map_or("", SessionId::as_str),
            }});

            let holder = entry.session.as_ref().map(SessionId::to_string).unwrap_or_default();
            self.keys.push(KeyPatch { operation, expected: Some((entry.lock_index, holder)) });
        }
    }

    pub(super) fn add_node(&mut self, old: Option<NodeView<'_>>, new: NodeView<'_>, datacenter: &str) {
        let node = &new.node().value;
        for id in old.iter().flat_map(NodeView::instances).map(|it| it.service.value.id.as_str()) {
            if new.instance(id).is_none() {
                self.deregistrations.push(json!({"Node": node.name.as_str(), "ServiceID": id}));
            }
        }

        for id in old.iter().flat_map(NodeView::checks).map(|it| it.check.value.id.as_str()) {
            if new.check(id).is_none() {
                self.deregistrations.push(json!({"Node": node.name.as_str(), "CheckID": id}));
            }
        }

        let mut register = |part| self.registrations.push(catalog::write_node(datacenter, node).with(part).to_json());
        if old.is_none_or(|old| old.node().value != *node) {
            register(ConsulValue::Nil);
        }
        for instance in new.instances().map(|it| &it.service.value) {
            if old.and_then(|old| old.instance(instance.id.as_str())).is_none_or(|it| it.service.value != *instance) {
                register(record! {"Service": catalog::write_instance(instance)});
            }
        }

        for check in new.checks().map(|it| &it.check.value) {
            if old.and_then(|old| old.check(check.id.as_str())).is_none_or(|it| it.check.value != *check) {
                register(record! {"Check": catalog::write_check(node, check)});
            }
        }
    }
}
