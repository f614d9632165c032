//! The API requests that make an idle Consul show Tribune's data to other sites.
//!
//! Unlike a patch, they do not produce a state that Consul could resume from. Consul chooses the IDs of new sessions,
//! policies, roles and prepared queries, so one session holds all locks, and the others are matched by name.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tribune_api::query_parameters::PercentEncoded;
use tribune_api::timestamp::format_rfc3339_millis;
use tribune_core::acl::{AclObject, AclToken, GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY};
use tribune_core::reconcile::SERVER_INSTANCE;
use tribune_core::state::{AclTable, LIVENESS_CHECK, View};
use tribune_core::{Authority, FoldedName, KvEntry, State, Timestamp, Topic};

use super::value::ConsulValue;
use super::{ConsulPatch, acl, settings};

/// Replaces the liveness check of a host without a Consul agent. Consul would remove a node that has the real one.
const LIVENESS_STAND_IN: &str = "tribuneHealth";

/// The largest value that fits into a transaction of 512 KiB, with its encoding and key.
const TXN_VALUE_BYTES_MAX: usize = 360 << 10;

/// Consul refuses to create a token that expires within a minute. This leaves time to send the request.
const TOKEN_LIFETIME_MS_MIN: u64 = 70_000;

/// What is known about the Consul that is refreshed.
#[derive(Debug, Clone, Default)]
pub struct ConsulRefresh {
    /// Its datacenter.
    pub datacenter: String,
    /// The nodes whose registrations belong to a Consul agent.
    pub agents: BTreeSet<FoldedName>,
    /// The ID of the session that holds all locks.
    pub lock_holder: String,
    /// Whether it has ACLs enabled.
    pub has_acls: bool,
    /// Whether it owns the global ACL objects. Otherwise, it replicates them by itself.
    pub is_primary: bool,
}

/// The record that a request changes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RefreshSubject {
    /// A key.
    Key(String),
    /// An external node, with its instances and checks.
    Node(String),
    /// A node that has only a Tribune agent.
    Host(String),
    /// A token, by its accessor.
    Token(String),
    /// A policy, role or prepared query: the path of its kind, and its name.
    Named(&'static str, String),
}

/// One request to Consul. Its body can contain secrets.
pub struct RefreshRequest {
    /// What it changes.
    pub subject: RefreshSubject,
    /// The path and query.
    pub target: String,
    /// The method and body.
    pub action: RefreshAction,
}

impl RefreshRequest {
    /// Returns the accessor of the token that this creates, if it creates one.
    pub fn created_token(&self) -> Option<&str> {
        let RefreshSubject::Token(accessor) = &self.subject else { return None };
        (self.target == TOKEN_PATH).then_some(accessor.as_str())
    }
}

/// The method and body of a request.
pub enum RefreshAction {
    /// `PUT` with JSON.
    Put(Value),
    /// `PUT` with the value of a key.
    PutRaw(Vec<u8>),
    /// `POST` with JSON.
    Post(Value),
    /// `DELETE`.
    Delete,
}

/// The IDs and bodies of the objects of one kind, by name.
type NamedBodies = BTreeMap<String, (String, Value)>;

const TOKEN_PATH: &str = "/v1/acl/token";
const POLICY_PATH: &str = "/v1/acl/policy";
const ROLE_PATH: &str = "/v1/acl/role";
const QUERY_PATH: &str = "/v1/query";

impl ConsulRefresh {
    /// Returns the requests that bring Consul from `archived`, an import of its snapshot, to `wanted`.
    pub fn repair(&self, archived: &State, wanted: &State, now: Timestamp) -> Vec<RefreshRequest> {
        let mut requests = self.acl_requests(archived.acl(), wanted.acl(), now);
        requests.extend(self.data_requests(archived, wanted, |session| session == self.lock_holder));
        requests
    }

    /// Returns the requests that bring Consul from `sent`, an earlier state of Tribune, to `wanted`. Returns `None` if
    /// they need IDs that only Consul knows.
    pub fn advance(&self, sent: &State, wanted: &State, now: Timestamp) -> Option<Vec<RefreshRequest>> {
        let mut requests = Vec::new();
        if sent.index_of(&Topic::Acl) != wanted.index_of(&Topic::Acl) {
            requests = self.acl_requests(sent.acl(), wanted.acl(), now);
        }
        requests.extend(self.data_requests(sent, wanted, |_| true));
        let needs_ids = requests.iter().any(|request| matches!(request.subject, RefreshSubject::Named(..)));
        (!needs_ids).then_some(requests)
    }

    fn data_requests(&self, old: &State, new: &State, is_holder: impl Fn(&str) -> bool) -> Vec<RefreshRequest> {
        let everything = Authority::unrestricted();
        let old_view = old.view(&everything);
        let new_view = new.view(&everything);
        let mut requests = self.node_requests(old_view, new_view);
        for entry in old_view.keys_under("").map(|stored| &stored.value) {
            if new_view.kv_entry(&entry.key).is_none() {
                requests.push(transaction(entry, vec![key_deletion(entry)]));
            }
        }
        for entry in new_view.keys_under("").map(|stored| &stored.value) {
            let before = old_view.kv_entry(&entry.key).map(|stored| &stored.value);
            let has_same_lock = match before.and_then(|before| before.session.as_ref()) {
                Some(session) => entry.session.is_some() && is_holder(session.as_str()),
                None => entry.session.is_none(),
            };
            requests.extend(self.key_request(before, entry, has_same_lock));
        }

        let (writes, deletions) = named_requests(QUERY_PATH, query_bodies(old), &query_bodies(new));
        requests.extend(deletions.into_iter().chain(writes));
        requests
    }

    fn key_request(&self, before: Option<&KvEntry>, entry: &KvEntry, has_same_lock: bool) -> Option<RefreshRequest> {
        let value = entry.value.as_bytes();
        let is_large = value.len() > TXN_VALUE_BYTES_MAX;
        let has_same_value = before.is_some_and(|before| before.value == entry.value && before.flags == entry.flags);
        if has_same_value && (has_same_lock || is_large) {
            return None;
        }
        if is_large {
            return Some(RefreshRequest {
                subject: RefreshSubject::Key(entry.key.to_string()),
                target: format!("/v1/kv/{}?flags={}", PercentEncoded(entry.key.as_str()), entry.flags),
                action: RefreshAction::PutRaw(value.to_vec()),
            });
        }

        // A deletion takes the lock from any holder. Readers do not see it, because it is in the same transaction.
        let mut operations = if has_same_lock { Vec::new() } else { vec![key_deletion(entry)] };
        let (verb, session) = if entry.session.is_some() { ("lock", self.lock_holder.as_str()) } else { ("set", "") };
        operations.push(json!({"KV": {
            "Verb": verb,
            "Key": entry.key.as_str(),
            "Value": BASE64_STANDARD.encode(value),
            "Flags": entry.flags,
            "Session": session,
        }}));
        Some(transaction(entry, operations))
    }

    fn node_requests(&self, old: View<'_>, new: View<'_>) -> Vec<RefreshRequest> {
        let mut patch = ConsulPatch::default();
        for node in old.nodes().filter(|node| !self.agents.contains(&node.name().folded())) {
            if new.node(node.name().as_str()).is_none() {
                patch.deregistrations.push(json!({"Node": node.name().as_str()}));
            }
        }
        for node in new.nodes().filter(|node| !self.agents.contains(&node.name().folded())) {
            patch.add_node(old.node(node.name().as_str()), node, &self.datacenter);
        }

        let mut requests = Vec::new();
        for (verb, bodies) in [("deregister", patch.deregistrations), ("register", patch.registrations)] {
            for mut body in bodies {
                let name = body["Node"].as_str().unwrap_or_default().to_owned();
                let is_host = new.node(&name).is_some_and(|node| node.check(LIVENESS_CHECK).is_some());
                if body["Service"]["ID"] == SERVER_INSTANCE || (is_host && body["CheckID"] == LIVENESS_STAND_IN) {
                    continue;
                }
                for pointer in ["/CheckID", "/Check/CheckID"] {
                    if let Some(id) = body.pointer_mut(pointer).filter(|id| id.as_str() == Some(LIVENESS_CHECK)) {
                        *id = json!(LIVENESS_STAND_IN);
                    }
                }
                let subject = if is_host { RefreshSubject::Host(name) } else { RefreshSubject::Node(name) };
                let target = format!("/v1/catalog/{verb}");
                requests.push(RefreshRequest { subject, target, action: RefreshAction::Put(body) });
            }
        }
        requests
    }

    /// Revokes tokens first. Other objects are written before their users, and deleted after them.
    fn acl_requests(&self, old: &AclTable, new: &AclTable, now: Timestamp) -> Vec<RefreshRequest> {
        let mut requests = Vec::new();
        if !self.has_acls {
            return requests;
        }
        for token in self.tokens(old).filter(|token| same_token(new, token).is_none()) {
            requests.push(token_request(token, RefreshAction::Delete));
        }

        let mut deletions = Vec::new();
        if self.is_primary {
            for path in [POLICY_PATH, ROLE_PATH] {
                let (written, deleted) = named_requests(path, acl_bodies(old, path), &acl_bodies(new, path));
                requests.extend(written);
                deletions.extend(deleted);
            }
        }

        let lasts = |token: &&AclToken| token.expires.is_none_or(|end| end.0 > now.0 + TOKEN_LIFETIME_MS_MIN);
        for token in self.tokens(new).filter(lasts) {
            let Some(mut body) = token_body(token, new) else { continue };
            match same_token(old, token) {
                Some(before) if token_body(before, old).as_ref() == Some(&body) => {}
                Some(_) => requests.push(token_request(token, RefreshAction::Put(body))),
                None => {
                    body["ExpirationTime"] = json!(token.expires.map(format_rfc3339_millis));
                    let target = TOKEN_PATH.to_owned();
                    requests.push(RefreshRequest { target, ..token_request(token, RefreshAction::Put(body)) });
                }
            }
        }
        requests.extend(deletions);
        requests
    }

    fn tokens<'a>(&'a self, table: &'a AclTable) -> impl Iterator<Item = &'a AclToken> {
        table.objects().filter_map(move |object| match &object.value {
            own if table.is_of_setup(own) => None,
            AclObject::Token(token) if token.is_local || self.is_primary => Some(token),
            _ => None,
        })
    }
}

fn key_deletion(entry: &KvEntry) -> Value {
    json!({"KV": {"Verb": "delete", "Key": entry.key.as_str()}})
}

fn transaction(entry: &KvEntry, operations: Vec<Value>) -> RefreshRequest {
    let subject = RefreshSubject::Key(entry.key.to_string());
    RefreshRequest { subject, target: "/v1/txn".to_owned(), action: RefreshAction::Put(Value::Array(operations)) }
}

/// Finds the token that an update can turn into `token`.
fn same_token<'a>(table: &'a AclTable, token: &AclToken) -> Option<&'a AclToken> {
    let other = table.token(&token.accessor)?;
    (other.secret.hash() == token.secret.hash() && other.is_local == token.is_local).then_some(other)
}

fn token_request(token: &AclToken, action: RefreshAction) -> RefreshRequest {
    let accessor = token.accessor.as_str();
    let subject = RefreshSubject::Token(accessor.to_owned());
    RefreshRequest { subject, target: format!("{TOKEN_PATH}/{accessor}"), action }
}

fn token_body(token: &AclToken, table: &AclTable) -> Option<Value> {
    Some(api_body(&acl::write_token(token, token.secret.plaintext()?, table)))
}

fn acl_bodies(table: &AclTable, path: &str) -> NamedBodies {
    let mut bodies = NamedBodies::new();
    for object in table.objects() {
        let (name, id, record) = match &object.value {
            AclObject::Policy(policy) if path == POLICY_PATH => (&policy.name, &policy.id, acl::write_policy(policy)),
            AclObject::Role(role) if path == ROLE_PATH => (&role.name, &role.id, acl::write_role(role, table)),
            _ => continue,
        };
        if !is_builtin(id.as_str()) {
            bodies.insert(name.to_lowercase(), (id.as_str().to_owned(), api_body(&record)));
        }
    }
    bodies
}

/// Consul maintains its built-in policies itself, under the same IDs as Tribune.
fn is_builtin(id: &str) -> bool {
    id == GLOBAL_MANAGEMENT.as_str() || id == GLOBAL_READ_ONLY.as_str()
}

/// A query that can be reached only by its ID has that as its name.
fn query_bodies(state: &State) -> NamedBodies {
    let mut bodies = NamedBodies::new();
    for query in state.prepared_queries().map(|stored| &stored.value) {
        let is_named = !query.name.is_empty() || query.template.is_some();
        let name = if is_named { query.name.to_lowercase() } else { query.id.to_string() };
        bodies.insert(name, (query.id.to_string(), api_body(&settings::write_query(query))));
    }
    bodies
}

/// Returns the writes and the deletions that turn `old` into `new`.
fn named_requests(
    path: &'static str,
    mut old: NamedBodies,
    new: &NamedBodies,
) -> (Vec<RefreshRequest>, Vec<RefreshRequest>) {
    let mut writes = Vec::new();
    for (name, (id, body)) in new {
        let before = old.remove(name).or_else(|| {
            // A renamed object keeps its ID, because the local tokens of other datacenters link to it.
            let renamed = old.iter().find(|(old_name, (old_id, _))| old_id == id && !new.contains_key(*old_name));
            let old_name = renamed?.0.clone();
            old.remove(&old_name)
        });
        let (target, action) = match before {
            Some((_, old_body)) if old_body == *body => continue,
            Some((old_id, _)) => (format!("{path}/{old_id}"), RefreshAction::Put(body.clone())),
            None if name == id => continue,
            None if path == QUERY_PATH => (path.to_owned(), RefreshAction::Post(body.clone())),
            None => (path.to_owned(), RefreshAction::Put(body.clone())),
        };
        writes.push(RefreshRequest { subject: RefreshSubject::Named(path, name.clone()), target, action });
    }
    let deletions = old.into_iter().map(|(name, (id, _))| RefreshRequest {
        subject: RefreshSubject::Named(path, name),
        target: format!("{path}/{id}"),
        action: RefreshAction::Delete,
    });
    (writes, deletions.collect())
}

/// Converts a record to a body without the fields that Consul sets, and with links by name.
fn api_body(record: &ConsulValue<'_>) -> Value {
    let Value::Object(mut fields) = record.to_json() else { return Value::Null };
    for name in ["ID", "Hash", "Session", "AuthMethod", "CreateTime", "ExpirationTime"] {
        fields.remove(name);
    }
    for link in fields.values_mut().filter_map(Value::as_array_mut).flatten().filter_map(Value::as_object_mut) {
        let has_fixed_id = link.get("ID").and_then(Value::as_str).is_some_and(is_builtin);
        link.remove(if has_fixed_id { "Name" } else { "ID" });
    }
    Value::Object(fields)
}

#[cfg(test)]
mod tests {
    use tribune_core::acl::{HostChange, HostCredential, HostPublicKey, SecretHash, TokenSecret};
    use tribune_core::{DatacenterName, Index, NodeName};

    use super::super::record_type::{KEY, POLICY, QUERY, REGISTRATION, SESSION, TOKEN};
    use super::super::tests::{from_json, import};
    use super::*;

    const A: &str = "00000000-0000-4000-8000-00000000000a";
    const B: &str = "00000000-0000-4000-8000-00000000000b";
    const NOW: Timestamp = Timestamp(0);

    fn state(records: &[(u8, Value)]) -> State {
        import(&from_json(records)).unwrap().0
    }

    fn primary() -> ConsulRefresh {
        ConsulRefresh { lock_holder: B.to_owned(), has_acls: true, is_primary: true, ..ConsulRefresh::default() }
    }

    fn targets(requests: &[RefreshRequest]) -> Vec<&str> {
        requests.iter().map(|request| request.target.as_str()).collect()
    }

    fn body(request: &RefreshRequest) -> &Value {
        let RefreshAction::Put(body) = &request.action else { panic!("{} has no JSON", request.target) };
        body
    }

    #[test]
    fn every_lock_moves_to_one_session() {
        let held_by = |id: &str| {
            let session = (SESSION, json!({"ID": id, "Node": "n"}));
            state(&[(REGISTRATION, json!({"Node": "n"})), session, (KEY, json!({"Key": "k", "Session": id}))])
        };
        let requests = primary().repair(&held_by(A), &held_by(A), NOW);
        assert_eq!(body(&requests[0])[0]["KV"]["Verb"], "delete");
        assert_eq!(body(&requests[0])[1]["KV"]["Session"], B);
        assert!(primary().repair(&held_by(B), &held_by(A), NOW).is_empty());
        assert!(primary().advance(&held_by(A), &held_by(A), NOW).unwrap().is_empty());
    }

    #[test]
    fn only_a_primary_writes_global_objects_and_it_matches_them_by_name() {
        let linked = |id: &str, name: &str| {
            let token = json!({"AccessorID": A, "SecretID": "s", "Policies": [{"ID": id}]});
            state(&[(POLICY, json!({"ID": id, "Name": name})), (TOKEN, token)])
        };
        let created = primary().repair(&state(&[]), &linked(A, "p"), NOW);
        assert_eq!(targets(&created), ["/v1/acl/policy", "/v1/acl/token"]);
        assert_eq!(body(&created[1])["Policies"], json!([{"Name": "p"}]));
        assert!(primary().repair(&linked(B, "p"), &linked(A, "p"), NOW).is_empty());
        let renamed = primary().repair(&linked(A, "p"), &linked(A, "q"), NOW);
        assert_eq!(targets(&renamed), [format!("/v1/acl/policy/{A}"), format!("/v1/acl/token/{A}")]);
        assert_eq!([created[1].created_token(), renamed[1].created_token()], [Some(A), None]);

        let secondary = ConsulRefresh { is_primary: false, ..primary() };
        assert!(secondary.repair(&linked(A, "p"), &state(&[]), NOW).is_empty());
    }

    #[test]
    fn the_token_of_a_host_is_neither_created_nor_deleted() {
        let credential = HostCredential { key: HostPublicKey(vec![1]), token: SecretHash::of(&TokenSecret::new("s")) };
        let node = NodeName::new("n").unwrap();
        let datacenter = DatacenterName::new("dc1").unwrap();
        let mut enrolled = State::default();
        enrolled.apply(Index(1), &HostChange::AddFirstServer { node, datacenter, credential, now: NOW }.into());
        assert!(primary().advance(&State::default(), &enrolled, NOW).unwrap().is_empty());
        assert!(primary().advance(&enrolled, &State::default(), NOW).unwrap().is_empty());
    }

    #[test]
    fn a_query_is_updated_under_the_id_that_consul_chose() {
        let query = |id: &str, service: &str| {
            state(&[(QUERY, json!({"ID": id, "Name": "q", "Service": {"Service": service}}))])
        };
        assert!(primary().advance(&query(A, "old"), &query(A, "new"), NOW).is_none());
        assert_eq!(targets(&primary().repair(&query(B, "old"), &query(A, "new"), NOW)), [format!("/v1/query/{B}")]);
    }

    #[test]
    fn a_host_is_registered_only_if_it_has_no_consul_agent() {
        let check = json!({"Node": "n", "CheckID": LIVENESS_CHECK, "Name": "alive", "Status": "passing"});
        let host = state(&[(REGISTRATION, json!({"Node": "n", "Check": check}))]);
        let requests = primary().repair(&state(&[]), &host, NOW);
        assert_eq!(body(&requests[1])["Check"]["CheckID"], LIVENESS_STAND_IN);

        let with_agent = ConsulRefresh { agents: BTreeSet::from([FoldedName::new("n")]), ..primary() };
        assert!(with_agent.repair(&state(&[]), &host, NOW).is_empty());
        assert!(with_agent.repair(&host, &state(&[]), NOW).is_empty());
    }
}
