//! Applies transactions. Operations run in order and each sees the effects of earlier ones. If one is rejected, the
//! state is rolled back.

use super::catalog::StateChange;
use super::change_recorder::ChangeRecorder;
use super::{CommandEffect, State};
use crate::authority::Authority;
use crate::command::{CommandOutcome, CommandRefusal, DeregistrationTarget, Registration};
use crate::ids::{FoldedName, Index, NodeName};
use crate::kv::{KvChange, KvEntry, KvKey, KvRefusal, KvValue};
use crate::model::Versioned;
use crate::txn::{
    CatalogItem, CatalogOp, KvRead, NodeReference, TXN_RESULT_OVERHEAD_BYTES, TXN_RESULTS_BYTES_MAX, Transaction,
    TxnError, TxnOp, TxnRefusal, TxnResult,
};

type OperationResult = Result<Vec<TxnResult>, TxnRefusal>;

impl State {
    /// Applies all operations or none. Continues after a rejected operation so that the caller gets all errors.
    pub(super) fn apply_transaction(
        &mut self,
        index: Index,
        transaction: &Transaction,
        reader: &Authority,
        recorder: ChangeRecorder,
    ) -> CommandEffect {
        let before = self.clone();
        let mut change = StateChange::new(self, index, recorder);
        change.reader = reader;

        let mut results = TxnResults::default();
        let mut errors = Vec::new();
        for (at, op) in transaction.0.iter().enumerate() {
            match change.apply_operation(op, results.bytes_left()) {
                Ok(op_results) => results.push_results(op_results),
                Err(why) => errors.push(TxnError { op: at, why }),
            }
        }

        if !errors.is_empty() {
            *self = before;
            return CommandEffect {
                outcome: CommandOutcome::Refused(CommandRefusal::Transaction(errors)),
                touched: Vec::new(),
                changes: Vec::new(),
            };
        }

        let (touched, changes) = change.finish();
        let outcome = CommandOutcome::Transacted { changed: !touched.is_empty(), results: results.all };
        CommandEffect { outcome, touched, changes }
    }

    /// Runs a read-only transaction. Records that the reader may not see appear absent.
    pub fn read_transaction(&self, transaction: &Transaction, reader: &Authority) -> CommandOutcome {
        let effect = self.clone().apply_transaction(self.index, transaction, reader, ChangeRecorder::default());
        refuse_oversized_results(effect.outcome)
    }
}

/// Rejects a transaction whose results are too large. One that is already in the log is applied regardless, because the
/// state must not depend on a version's limits.
pub(super) fn refuse_oversized_results(outcome: CommandOutcome) -> CommandOutcome {
    match &outcome {
        CommandOutcome::Transacted { results, .. } if results.last() == Some(&TxnResult::LeftOut) => {
            let reason = TxnError { op: results.len() - 1, why: TxnRefusal::TooMuch };
            CommandOutcome::Refused(CommandRefusal::Transaction(vec![reason]))
        }
        _ => outcome,
    }
}

/// The results of the operations, as far as they fit.
#[derive(Default)]
struct TxnResults {
    all: Vec<TxnResult>,
    bytes: usize,
}

impl TxnResults {
    fn bytes_left(&self) -> usize {
        TXN_RESULTS_BYTES_MAX.saturating_sub(self.bytes)
    }

    fn push_results(&mut self, op_results: Vec<TxnResult>) {
        for result in op_results {
            if self.bytes > TXN_RESULTS_BYTES_MAX {
                return;
            }
            self.bytes += match &result {
                TxnResult::Kv(entry) => entry_bytes(entry),
                _ => TXN_RESULT_OVERHEAD_BYTES,
            };
            let fits = self.bytes <= TXN_RESULTS_BYTES_MAX;
            self.all.push(if fits { result } else { TxnResult::LeftOut });
        }
    }
}

fn entry_bytes(entry: &Versioned<KvEntry>) -> usize {
    TXN_RESULT_OVERHEAD_BYTES + entry.value.value.as_bytes().len()
}

impl StateChange<'_> {
    /// Applies one operation. Its results stop soon after `room` bytes.
    fn apply_operation(&mut self, op: &TxnOp, room: usize) -> OperationResult {
        match op {
            TxnOp::Kv(change) => self.change_keys_in_txn(change),
            TxnOp::KvRead(read) => self.read_keys(read, room),
            TxnOp::Node(CatalogOp::Get(named)) if !named.id.is_empty() => self.read_node_by_id(named),
            TxnOp::Node(op) => self.apply_to_record(
                op,
                |named| CatalogItem::Node(named.name.clone()),
                |node| CatalogItem::Node(node.name.as_str().into()),
                |_, node| Ok(Registration::new(node.clone())),
            ),
            TxnOp::Service(node, op) => self.apply_to_record(
                op,
                |id| CatalogItem::Service(node.clone(), id.clone()),
                |service| CatalogItem::Service(node.clone(), service.id.clone()),
                |change, service| Ok(Registration { service: Some(service.clone()), ..change.registration_on(node)? }),
            ),
            TxnOp::Check(node, op) => self.apply_to_record(
                op,
                |id| CatalogItem::Check(node.clone(), id.clone()),
                |check| CatalogItem::Check(node.clone(), check.id.clone()),
                |change, check| Ok(Registration { checks: vec![check.clone()], ..change.registration_on(node)? }),
            ),
        }
    }

    fn change_keys_in_txn(&mut self, change: &KvChange) -> OperationResult {
        self.change_keys(change).map_err(|refusal| match (refusal, change) {
            (CommandRefusal::Kv { key, why: KvRefusal::StaleIndex }, KvChange::Delete { .. }) => {
                TxnRefusal::StaleDelete(key)
            }
            (refusal, _) => wrap_refusal(refusal),
        })?;
        Ok(match change {
            KvChange::Put(put) => self.stored_entry(&put.key).map(|entry| without_value(&entry)).into_iter().collect(),
            KvChange::Delete { .. } | KvChange::DeleteTree(_) => Vec::new(),
        })
    }

    fn read_keys(&self, read: &KvRead, room: usize) -> OperationResult {
        match read {
            KvRead::Get(key) => match self.stored_entry(key) {
                Some(entry) => Ok(vec![TxnResult::Kv(entry)]),
                None => Err(TxnRefusal::NoKey(key.clone())),
            },
            KvRead::GetOrEmpty(key) => {
                Ok(vec![TxnResult::Kv(self.stored_entry(key).unwrap_or_else(|| empty_entry(key)))])
            }
            KvRead::GetTree(prefix) => {
                let mut bytes = 0;
                let entries = self.state.keys.entries_under(prefix).take_while(|entry| {
                    let has_room = bytes <= room;
                    bytes += entry_bytes(entry);
                    has_room
                });
                Ok(entries.map(|entry| TxnResult::Kv((**entry).clone())).collect())
            }
            KvRead::CheckIndex(key, wanted) => match self.stored_entry(key) {
                None => Err(TxnRefusal::NoKeyToCheckIndex(key.clone())),
                Some(entry) if entry.modified == *wanted => Ok(vec![without_value(&entry)]),
                Some(entry) => {
                    let key = key.clone();
                    let current = entry.modified;
                    let wanted = *wanted;
                    Err(TxnRefusal::OtherIndex { key, current, wanted })
                }
            },
            KvRead::CheckSession(key, wanted) => match self.stored_entry(key) {
                None => Err(TxnRefusal::NoKeyToCheckSession(key.clone())),
                Some(entry) if entry.value.session == *wanted => Ok(vec![without_value(&entry)]),
                Some(entry) => {
                    let key = key.clone();
                    let current = entry.value.session;
                    let wanted = wanted.clone();
                    Err(TxnRefusal::OtherSession { key, current, wanted })
                }
            },
            KvRead::CheckNotExists(key) => match self.stored_entry(key) {
                None => Ok(Vec::new()),
                Some(_) => Err(TxnRefusal::KeyExists(key.clone())),
            },
        }
    }

    fn stored_entry(&self, key: &KvKey) -> Option<Versioned<KvEntry>> {
        self.state.keys.entries.get(key).map(|entry| (**entry).clone())
    }

    /// Applies an operation on a catalog record. `by_key` and `by_record` identify the record, and `registration`
    /// builds the write.
    fn apply_to_record<K, T>(
        &mut self,
        op: &CatalogOp<K, T>,
        by_key: impl Fn(&K) -> CatalogItem,
        by_record: impl Fn(&T) -> CatalogItem,
        registration: impl Fn(&Self, &T) -> Result<Registration, TxnRefusal>,
    ) -> OperationResult {
        let (item, record, expected) = match op {
            CatalogOp::Get(key) => {
                let item = by_key(key);
                let found = self.visible_item(&item).ok_or(TxnRefusal::Missing(item))?;
                return Ok(vec![found]);
            }
            CatalogOp::Set(record) => (by_record(record), Some(record), None),
            CatalogOp::SetAt(record, index) => (by_record(record), Some(record), Some(*index)),
            CatalogOp::Delete(key) => (by_key(key), None, None),
            CatalogOp::DeleteAt(key, index) => (by_key(key), None, Some(*index)),
        };
        if let Some(expected) = expected {
            // A write at index 0 requires that the record does not exist.
            let absent = record.map(|_| Index(0));
            if self.stored_item(&item).map(|(modified, _)| modified).or(absent) != Some(expected) {
                return Err(TxnRefusal::Stale { item, deletes: record.is_none() });
            }
        }

        if let Some(record) = record {
            let registration = registration(self, record)?;
            self.register(&registration).map_err(wrap_refusal)?;
        } else {
            self.remove_item(&item);
        }
        // Sessions are invalidated at once: a later operation may restore what they depend on.
        self.end_invalidated_sessions();
        Ok(record.and_then(|_| self.stored_item(&item)).map(|(_, result)| result).into_iter().collect())
    }

    /// Returns an empty registration on an existing node.
    fn registration_on(&self, node: &NodeName) -> Result<Registration, TxnRefusal> {
        let on = self.state.nodes.get(&node.folded()).ok_or_else(|| TxnRefusal::NoNode(node.clone()))?;
        Ok(Registration { skip_node_update: true, ..Registration::new(on.node.value.clone()) })
    }

    fn remove_item(&mut self, item: &CatalogItem) {
        let (node, target) = match item {
            CatalogItem::Node(name) => (FoldedName::new(name), DeregistrationTarget::Node),
            CatalogItem::Service(node, id) => (node.folded(), DeregistrationTarget::Instance(id.clone())),
            CatalogItem::Check(node, id) => (node.folded(), DeregistrationTarget::Check(id.clone())),
        };
        self.deregister(&node, &target);
    }

    fn read_node_by_id(&self, named: &NodeReference) -> OperationResult {
        let key = self.state.node_ids.get(&FoldedName::new(&named.id));
        let found = key.and_then(|key| self.visible_item(&CatalogItem::Node(key.as_str().into())));
        let node = found.ok_or_else(|| TxnRefusal::Missing(CatalogItem::Node(named.name.clone())))?;
        Ok(vec![node])
    }

    /// A record of the catalog as a result, if the reader may see it.
    fn visible_item(&self, item: &CatalogItem) -> Option<TxnResult> {
        let node = match item {
            CatalogItem::Node(name) => FoldedName::new(name),
            CatalogItem::Service(node, _) | CatalogItem::Check(node, _) => node.folded(),
        };
        let can_read_node = self.reader.may_read_node(&self.state.nodes.get(&node)?.node.value.name);
        if !can_read_node {
            return None;
        }
        let (_, found) = self.stored_item(item)?;
        found.is_visible_to(self.reader).then_some(found)
    }

    /// Returns the modify index of a catalog record, and the record as a transaction result.
    fn stored_item(&self, item: &CatalogItem) -> Option<(Index, TxnResult)> {
        match item {
            CatalogItem::Node(name) => {
                let node = &self.state.nodes.get(&FoldedName::new(name))?.node;
                Some((node.modified, TxnResult::Node(node.clone())))
            }
            CatalogItem::Service(node, id) => {
                let service = &self.state.nodes.get(&node.folded())?.instances.get(&id.folded())?.service;
                Some((service.modified, TxnResult::Service(service.clone())))
            }
            CatalogItem::Check(node, id) => {
                let on = self.state.nodes.get(&node.folded())?;
                let check = on.checks.get(&id.folded())?;
                let owner = check.value.service_id.as_ref().and_then(|owner| on.instances.get(&owner.folded()));
                let service = owner.map(|owner| Box::new(owner.service.value.clone()));
                let node = on.node.value.name.clone();
                let check = Versioned::clone(check);
                Some((check.modified, TxnResult::Check { node, check, service }))
            }
        }
    }
}

fn wrap_refusal(refusal: CommandRefusal) -> TxnRefusal {
    TxnRefusal::Refused(Box::new(refusal))
}

/// Strips the value from a result, because the client already knows it.
fn without_value(entry: &Versioned<KvEntry>) -> TxnResult {
    let mut entry = entry.clone();
    entry.value.value = KvValue::default();
    TxnResult::Kv(entry)
}

fn empty_entry(key: &KvKey) -> Versioned<KvEntry> {
    let value = KvValue::default();
    let session = None;
    let value = KvEntry { key: key.clone(), value, flags: 0, lock_index: 0, session };
    Versioned { value, created: Index(0), modified: Index(0) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::ids::NAME_BYTES_MAX;
    use crate::kv::{KvPut, KvPutMode};
    use crate::model::Node;

    #[test]
    fn node_with_overlong_folded_name_can_be_deleted() {
        let name = NodeName::new("İ".repeat(NAME_BYTES_MAX / 2)).unwrap();
        assert!(name.folded().as_str().len() > NAME_BYTES_MAX);
        let named = NodeReference { name: name.as_str().into(), id: "".into() };
        let node = Node::new(name, "10.0.0.1");
        let mut state = State::default();
        let set = TxnOp::Node(CatalogOp::Set(Box::new(node)));
        state.apply(Index(1), &Command::Transaction(Box::new(Transaction(vec![set]))));
        assert_eq!(state.nodes.len(), 1);
        let delete = TxnOp::Node(CatalogOp::Delete(named));
        state.apply(Index(2), &Command::Transaction(Box::new(Transaction(vec![delete]))));
        assert_eq!(state.nodes.len(), 0);
    }

    /// Reading all keys 128 times turns a 5 kB request into gigabytes of results.
    #[test]
    fn result_limit_does_not_abort_committed_transactions() {
        let mut state = State::default();
        let put = |key: String, value: KvValue| {
            let key = KvKey::new(key).unwrap();
            KvChange::Put(KvPut { key, value, flags: 0, mode: KvPutMode::Always })
        };

        let value = KvValue::from(vec![7; 64 << 10]);
        for number in 0..100 {
            let put = put(format!("large/{number}"), value.clone());
            state.apply(Index(number + 1), &Command::Kv(Box::new(put)));
        }

        let everything = TxnOp::KvRead(KvRead::GetTree("".into()));
        let once = Transaction(vec![everything.clone()]);
        assert!(
            matches!(state.read_transaction(&once, &Authority::Unrestricted), CommandOutcome::Transacted { results, .. } if results.len() == 100)
        );

        let mut ops = vec![everything; 127];
        let too_much = |outcome: CommandOutcome| {
            let CommandOutcome::Refused(CommandRefusal::Transaction(errors)) = outcome else { panic!("{outcome:?}") };
            assert!(errors.iter().all(|error| error.why == TxnRefusal::TooMuch));
        };
        too_much(state.read_transaction(&Transaction(ops.clone()), &Authority::Unrestricted));
        ops.insert(0, TxnOp::Kv(put("new".to_owned(), KvValue::default())));

        let command = Command::Transaction(Box::new(Transaction(ops)));
        too_much(state.preview(&command));
        let CommandOutcome::Transacted { changed: true, results } = state.apply(Index(200), &command).outcome else {
            panic!("a committed transaction must be applied")
        };
        assert!(results.len() <= TXN_RESULTS_BYTES_MAX / (64 << 10) + 1);
        assert_eq!(results.last(), Some(&TxnResult::LeftOut));
    }
}
