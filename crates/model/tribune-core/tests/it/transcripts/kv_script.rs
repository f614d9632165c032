//! The steps of transcripts about keys, sessions and transactions.
//!
//! `node n [check=id:status]…`, `check n id status`, `remove n [check=id]`; `put key value [flags=n] [cas=n]
//! [acquire=s] [release=s]`, `delete key [cas=n]`, `delete-tree prefix`; `session s node=n [ttl=n] [delay=n]
//! [delete] [checks=a,b]`, `destroy s`, `keep term`, `expire term s…`, `end-delay key since`; `txn op; op; …` with
//! the same operations and `get key`, `get-or-empty key`, `get-tree prefix`, `check-index key n`, `check-session key
//! s`, `check-not-exists key`, `get-node n`; the queries `key k`, `keys prefix`, `sessions`, `leases`, `index
//! <topic> [name]`, and `restore` (through records and back). A session is named by a digit.

use std::time::Duration;

use tribune_core::lease::Lease;
use tribune_core::{
    Authority, CatalogOp, Check, CheckId, Command, CommandOutcome, Deregistration, DeregistrationTarget, FoldedName,
    Index, KvChange, KvEntry, KvKey, KvPut, KvPutMode, KvRead, KvValue, Node, NodeName, NodeReference, Registration,
    Session, SessionBehavior, SessionChange, SessionId, State, Topic, Transaction, TxnOp, TxnResult, Versioned,
};

use crate::transcripts::transcript::{self, Script, WELL_FORMED, status, word};

#[derive(Default)]
pub(crate) struct KvScript {
    state: State,
    next: u64,
}

impl Script for KvScript {
    fn step(&mut self, words: &str) -> String {
        let (verb, rest) = words.split_once(' ').unwrap_or((words, ""));
        match verb {
            "node" => self.apply(&register(rest)),
            "check" => self.apply(&register(&set_check(rest))),
            "remove" => self.apply(&Command::Deregister(remove(rest))),
            "session" => self.change(SessionChange::Create(session(rest))),
            "destroy" => self.change(SessionChange::Destroy(id(rest))),
            "keep" => self.change(SessionChange::KeepLeases { term: number(rest) }),
            "expire" => {
                let (term, ids) = rest.split_once(' ').expect(WELL_FORMED);
                let sessions = ids.split(' ').map(id).collect();
                self.change(SessionChange::Expire { term: number(term), sessions })
            }
            "end-delay" => {
                let (key, since) = rest.split_once(' ').expect(WELL_FORMED);
                self.change(SessionChange::EndDelays(vec![(kv_key(key), Index(number(since)))]))
            }
            "txn" => self.transact(rest),
            "restore" => transcript::restore(&mut self.state),
            "index" => self.state.index_of(&topic(rest)).to_string(),
            "key" | "keys" | "sessions" | "leases" => self.run_query(verb, rest),
            _ => self.apply(&Command::Kv(Box::new(kv(words).expect("a step that exists")))),
        }
    }
}

impl KvScript {
    fn change(&mut self, change: SessionChange) -> String {
        self.apply(&Command::Session(Box::new(change)))
    }

    fn apply(&mut self, command: &Command) -> String {
        self.next += 1;
        let effect = self.state.apply(Index(self.next), command);
        let topics = effect.touched.iter().filter_map(|topic| match topic {
            Topic::Key(key) => Some(format!("key {key}")),
            Topic::Sessions => Some("sessions".to_owned()),
            Topic::Session(id) => Some(format!("session {}", short(id))),
            Topic::NodeSessions(node) => Some(format!("sessions on {node}")),
            Topic::Leases => Some("leases".to_owned()),
            _ => None,
        });
        let topics: Vec<_> = topics.collect();

        let outcome = match &effect.outcome {
            CommandOutcome::Transacted { changed, .. } => format!("Transacted changed: {changed}"),
            other => format!("{other:?}"),
        };
        let mut text = format!("{} {} [{}]", self.next, shortened(&outcome), topics.join(", "));
        if let CommandOutcome::Transacted { results, .. } = &effect.outcome {
            results.iter().for_each(|result| text.push_str(&format!("\n  {}", describe(result))));
        }
        text
    }

    fn transact(&mut self, words: &str) -> String {
        let ops = words.split("; ").map(operation).collect();
        self.apply(&Command::Transaction(Box::new(Transaction(ops))))
    }

    fn run_query(&self, query: &str, name: &str) -> String {
        let authority = Authority::unrestricted();
        let view = self.state.view(&authority);
        let lines: Vec<String> = match query {
            "key" => view.kv_entry(&kv_key(name)).map(entry).into_iter().collect(),
            "keys" => view.keys_under(name).map(entry).collect(),
            "sessions" => view.sessions().map(describe_session).collect(),
            _ => self
                .state
                .leases()
                .map(|(lease, span)| match lease {
                    Lease::Session(id) => {
                        format!("session {} {:?} since {}", short(id), span.length, span.since)
                    }
                    Lease::LockDelay(key) => format!("delay of {key} {:?} since {}", span.length, span.since),
                })
                .collect(),
        };
        if lines.is_empty() { "none".to_owned() } else { lines.join("\n") }
    }
}

fn describe(result: &TxnResult) -> String {
    match result {
        TxnResult::Kv(stored) => entry(stored),
        TxnResult::Node(node) => format!("node {} {}..{}", node.value.name, node.created, node.modified),
        other => format!("{other:?}"),
    }
}

fn entry(stored: &Versioned<KvEntry>) -> String {
    let entry = &stored.value;
    let value = String::from_utf8_lossy(entry.value.as_bytes());
    let held = entry.session.as_ref().map_or("-", short);
    let created = stored.created;
    let modified = stored.modified;
    format!("{} {value:?} flags={} locked={} by {held} {created}..{modified}", entry.key, entry.flags, entry.lock_index)
}

fn describe_session(stored: &Versioned<Session>) -> String {
    let session = &stored.value;
    let checks: Vec<_> = session.checks().map(CheckId::as_str).collect();
    format!("{} on {} [{}] {}..{}", short(&session.id), session.node, checks.join(","), stored.created, stored.modified)
}

/// The last digit, which is all that differs here.
fn short(id: &SessionId) -> &str {
    &id.as_str()[35..]
}

fn shortened(text: &str) -> String {
    text.replace("00000000-0000-0000-0000-00000000000", "")
}

fn id(digit: &str) -> SessionId {
    SessionId::new(&format!("00000000-0000-0000-0000-00000000000{digit}")).expect(WELL_FORMED)
}

fn number(text: &str) -> u64 {
    text.parse().expect(WELL_FORMED)
}

fn kv_key(text: &str) -> KvKey {
    KvKey::new(text).expect(WELL_FORMED)
}

fn node_name(text: &str) -> NodeName {
    NodeName::new(text).expect(WELL_FORMED)
}

fn check_id(text: &str) -> CheckId {
    CheckId::new(text).expect(WELL_FORMED)
}

fn topic(words: &str) -> Topic {
    match words.split_once(' ').unwrap_or((words, "")) {
        ("key", key) => Topic::Key(kv_key(key)),
        ("prefix", prefix) => Topic::Prefix(prefix.into()),
        ("sessions", "") => Topic::Sessions,
        ("sessions", node) => Topic::NodeSessions(FoldedName::new(node)),
        ("session", digit) => Topic::Session(id(digit)),
        ("leases", _) => Topic::Leases,
        _ => panic!("no such topic: {words}"),
    }
}

fn kv(words: &str) -> Option<KvChange> {
    let (verb, rest) = words.split_once(' ').unwrap_or((words, ""));
    let mut names = rest.split(' ');
    let first = names.next().unwrap_or_default();
    let index = word(rest, "cas").map(|index| Index(number(index)));
    Some(match verb {
        "put" => {
            let value = names.next().filter(|word| !word.contains('=')).unwrap_or_default();
            let acquire = word(rest, "acquire").map(|digit| KvPutMode::Acquire(id(digit)));
            let release = word(rest, "release").map(|digit| KvPutMode::Release(id(digit)));
            let mode = acquire.or(release).or(index.map(KvPutMode::OnlyAt)).unwrap_or(KvPutMode::Always);
            let flags = word(rest, "flags").map_or(0, number);
            KvChange::Put(KvPut { key: kv_key(first), value: KvValue::from(value.as_bytes()), flags, mode })
        }
        "delete" => KvChange::Delete { key: kv_key(first), only_at: index },
        "delete-tree" => KvChange::DeleteTree(first.into()),
        _ => return None,
    })
}

fn operation(words: &str) -> TxnOp {
    if let Some(change) = kv(words) {
        return TxnOp::Kv(change);
    }

    let (verb, rest) = words.split_once(' ').unwrap_or((words, ""));
    let (first, second) = rest.split_once(' ').unwrap_or((rest, ""));
    TxnOp::KvRead(match verb {
        "get" => KvRead::Get(kv_key(first)),
        "get-or-empty" => KvRead::GetOrEmpty(kv_key(first)),
        "get-tree" => KvRead::GetTree(first.into()),
        "check-index" => KvRead::CheckIndex(kv_key(first), Index(number(second))),
        "check-session" => KvRead::CheckSession(kv_key(first), if second.is_empty() { None } else { Some(id(second)) }),
        "check-not-exists" => KvRead::CheckNotExists(kv_key(first)),
        "get-node" => {
            return TxnOp::Node(CatalogOp::Get(NodeReference { name: first.into(), id: "".into() }));
        }
        "set-node" => return TxnOp::Node(CatalogOp::Set(Box::new(record(first)))),
        "delete-node" => {
            return TxnOp::Node(CatalogOp::Delete(NodeReference { name: first.into(), id: "".into() }));
        }
        "set-check" => {
            let (id, status) = second.split_once(' ').expect(WELL_FORMED);
            let check = check(&format!("{id}:{status}"));
            return TxnOp::Check(node_name(first), CatalogOp::Set(Box::new(check)));
        }
        other => panic!("no such operation: {other}"),
    })
}

fn session(words: &str) -> Session {
    let seconds = |key: &str| word(words, key).map(|text| Duration::from_secs(number(text)));
    let checks = word(words, "checks").map(|ids| ids.split(',').map(check_id).collect());
    Session {
        lock_delay: seconds("delay").unwrap_or_default(),
        behavior: if words.split(' ').any(|word| word == "delete") {
            SessionBehavior::Delete
        } else {
            SessionBehavior::Release
        },
        ttl: seconds("ttl"),
        node_checks: checks,
        is_remote: words.split(' ').any(|word| word == "remote"),
        ..Session::new(
            id(words.split(' ').next().expect(WELL_FORMED)),
            node_name(word(words, "node").expect(WELL_FORMED)),
        )
    }
}

fn record(name: &str) -> Node {
    Node::new(node_name(name), "10.0.0.1")
}

fn register(words: &str) -> Command {
    let name = words.split(' ').next().expect(WELL_FORMED);
    let checks = words.split(' ').filter_map(|word| word.strip_prefix("check=")).map(check).collect();
    Command::from(Registration { checks, ..Registration::new(record(name)) })
}

/// `n id status` as the words of a registration.
fn set_check(words: &str) -> String {
    let mut words = words.splitn(3, ' ');
    let mut next = || words.next().expect(WELL_FORMED);
    format!("{} check={}:{}", next(), next(), next())
}

fn check(words: &str) -> Check {
    let (id, level) = words.split_once(':').expect(WELL_FORMED);
    Check::new(check_id(id), id, status(level))
}

fn remove(words: &str) -> Deregistration {
    let target =
        word(words, "check").map_or(DeregistrationTarget::Node, |id| DeregistrationTarget::Check(check_id(id)));
    Deregistration { node: node_name(words.split(' ').next().expect(WELL_FORMED)), target }
}
