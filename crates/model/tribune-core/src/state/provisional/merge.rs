//! Three-way merges into a provisional catalog: of the log's changes, and of another server's provisional ones.
//!
//! The unit is one record: that of a node, an instance or a check. A committed change replaces the provisional record.
//! There are two exceptions, both for reachable hosts, whose agents are about to correct the log: a delayed write of a
//! value that the agent has since replaced here, and what a leader did because it could not reach the host.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use super::{ProvisionalCatalog, services_among};
use crate::command::{Command, Deregistration, DeregistrationTarget, Registration};
use crate::ephemeral::is_ephemeral;
use crate::ids::{FoldedName, Index};
use crate::membership::{Member, reachability};
use crate::model::{Check, Node, ServiceInstance};
use crate::state::tables::{NodeRow, PersistentMap};
use crate::state::{SnapshotError, SnapshotRecord, State, Topic};

/// The nodes that agents have changed in a provisional catalog, for a server that has just started.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProvisionalChanges {
    logged: Vec<SnapshotRecord>,
    provisional: Vec<SnapshotRecord>,
}

/// Identifies a record within its node. Records are written in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum MergeKey {
    Node,
    Instance(FoldedName),
    Check(FoldedName),
}

#[derive(Clone, Copy, PartialEq)]
enum MergeValue<'a> {
    Absent,
    Node(&'a Node),
    Instance(&'a ServiceInstance),
    Check(&'a Check),
}

impl ProvisionalCatalog {
    /// Returns whether this state of the log has been merged.
    pub fn has_followed(&self, log: &State) -> bool {
        self.log.index >= log.index
    }

    /// Treats the nodes as the log's, so that [`Self::follow_log`] reverts the changes that it does not commit.
    pub fn assume_logged(&mut self) {
        self.log.nodes = self.state.nodes.clone();
        self.log.catalog_index = self.state.catalog_index.clone();
    }

    /// Merges what the log has changed since the last call, and follows the liveness of the members. Returns the
    /// touched topics, except for absent records whose index rose with [`State::renumbered_at`].
    pub fn follow_log(&mut self, log: &State, members: &[Member]) -> Vec<Topic> {
        let old = std::mem::replace(&mut self.log, log.clone());
        let nodes = differing_keys(&old.nodes, &log.nodes);
        let lists = [Topic::Catalog, Topic::Nodes, Topic::Services, Topic::Checks];
        let tables = [Topic::Coordinates, Topic::Queries, Topic::Config, Topic::Traffic];
        let mut touched: Vec<Topic> =
            lists.into_iter().chain(tables).filter(|topic| old.index_of(topic) != log.index_of(topic)).collect();
        touched.extend(nodes.iter().cloned().map(Topic::Node));
        touched.extend(differing_keys(&old.services, &log.services).into_iter().map(Topic::Service));

        let commands: Vec<Command> = nodes.iter().flat_map(|name| self.merge_logged_node(name, &old, log)).collect();
        let is_unchanged = self.state.provisional_origin().is_none() && self.changed_nodes.is_empty();
        match self.state.provisional {
            // It keeps the log's indexes, so that it can end without a shift.
            Some(origin) if is_unchanged && !nodes.iter().any(|name| is_failed(log.nodes.get(name))) => {
                self.state = Self::new(log, origin.id).state;
            }
            Some(_) | None => {
                let index = log.index.max(Index(self.state.index.0 + u64::from(!touched.is_empty())));
                self.state.index = index;
                touched.extend(commands.iter().flat_map(|command| self.state.apply(index, command).touched));
                self.copy_other_tables(log);
                for service in log.traffic_changes_since(&old) {
                    touched.extend(self.state.journal_traffic_change(index, &service));
                }
                touched.iter().for_each(|topic| self.state.set_topic_index(topic, index));
                if log.renumbered_at() > old.index {
                    touched.extend(self.state.touch_catalog());
                }
            }
        }

        touched.extend(
            [Topic::Acl, Topic::GlobalAcl].into_iter().filter(|topic| old.index_of(topic) != log.index_of(topic)),
        );
        touched.extend(self.observe_members(members));
        let services = services_among(&touched).collect();
        touched.extend(self.update_marks(&services));
        touched
    }

    /// Returns what agents have changed here.
    pub fn changes(&self) -> ProvisionalChanges {
        let [logged, provisional] = [&self.log, &self.state].map(|state| {
            let rows = self.changed_nodes.keys().filter_map(|name| state.nodes.get(name));
            std::iter::once(state.header_record()).chain(rows.flat_map(|row| row.records())).collect()
        });
        ProvisionalChanges { logged, provisional }
    }

    /// Merges another server's changes into the records that are still as its log had them, and returns the touched
    /// topics. They get a higher index than that server has issued.
    pub fn adopt(&mut self, changes: ProvisionalChanges) -> Result<Vec<Topic>, SnapshotError> {
        let logged = State::from_records(changes.logged)?;
        let provisional = State::from_records(changes.provisional)?;
        let mut commands = Vec::new();
        for (name, new) in &provisional.nodes {
            let old = logged.nodes.get(name);
            let own = self.state.nodes.get(name);
            if own.is_none() && old.is_some() {
                // This server's log has removed the node.
                continue;
            }
            let mut keys = changed_records(old, Some(new));
            keys.retain(|key| key.value_in(own).is_equivalent(key.value_in(old)));
            commands.extend(copy_records(&keys, own, new));
        }
        if !commands.is_empty() {
            self.state.advance_index(provisional.index);
        }
        Ok(commands.iter().flat_map(|command| self.apply(command).1).collect())
    }

    /// Returns the commands that make a node equal to the log's if that has it as failed.
    pub(super) fn restore_failure(&self, name: &FoldedName) -> Vec<Command> {
        let own = self.state.nodes.get(name);
        let logged = self.log.nodes.get(name).filter(|row| is_failed(Some(row)));
        logged.map(|row| copy_records(&changed_records(own, Some(row)), own, row)).unwrap_or_default()
    }

    /// Returns the commands that merge the log's changes to one node.
    fn merge_logged_node(&mut self, name: &FoldedName, old: &State, log: &State) -> Vec<Command> {
        let old = old.nodes.get(name);
        let own = self.state.nodes.get(name);
        let removal = own.map(|own| deregister(own, DeregistrationTarget::Node));
        let Some(new) = log.nodes.get(name) else { return removal.into_iter().collect() };
        let has_other_id = |row: Option<&Arc<NodeRow>>| row.is_none_or(|row| row.node.value.id != new.node.value.id);
        if own.is_none() || (has_other_id(own) && has_other_id(old)) {
            return removal.into_iter().chain(copy_records(&changed_records(None, Some(new)), None, new)).collect();
        }

        let has_failed = is_failed(Some(new));
        let mut keys = changed_records(old, Some(new));
        if !self.unreachable.contains(name) {
            let versions = self.changed_nodes.get(name).map_or(&[][..], |versions| &versions[..]);
            keys.retain(|key| {
                let [own_value, old_value, new_value] = [own, old, Some(new)].map(|row| key.value_in(row));
                let is_delayed = !new_value.is_from_gossip()
                    && !own_value.is_equivalent(old_value)
                    && !own_value.is_equivalent(new_value)
                    && new_value != MergeValue::Absent
                    && versions.iter().any(|row| key.value_in(Some(row)).is_equivalent(new_value));
                !(is_delayed || (has_failed && key.is_ephemeral_in(own)))
            });
        } else if has_failed {
            return self.restore_failure(name);
        } else if keys.iter().any(|key| !key.value_in(Some(new)).is_from_gossip()) {
            self.reached_by_log.insert(name.clone());
        }
        copy_records(&keys, own, new)
    }

    /// Takes all that agents do not change from the log. Tables that are watched together with the catalog keep their
    /// provisional indexes.
    fn copy_other_tables(&mut self, log: &State) {
        let own = std::mem::take(&mut self.state);
        let State { index, nodes, node_ids, addresses, services, topics, journal, sessions, provisional, .. } = own;
        self.state = State {
            index,
            nodes,
            node_ids,
            addresses,
            catalog_index: own.catalog_index,
            services,
            topics,
            journal,
            sessions,
            provisional,
            ..log.clone()
        };
        self.state.queries.index = own.queries.index;
        self.state.config.index = own.config.index;
        self.state.config.traffic_index = own.config.traffic_index;
    }
}

impl MergeKey {
    /// Returns the record. Reachability checks count as absent, because each server derives its own.
    fn value_in<'a>(&self, row: Option<&'a Arc<NodeRow>>) -> MergeValue<'a> {
        let value = row.and_then(|row| match self {
            Self::Node => Some(MergeValue::Node(&row.node.value)),
            Self::Instance(id) => row.instances.get(id).map(|it| MergeValue::Instance(&it.service.value)),
            Self::Check(id) => {
                row.checks.get(id).map(|it| &it.value).filter(|it| !reachability::is_mark(it)).map(MergeValue::Check)
            }
        });
        value.unwrap_or(MergeValue::Absent)
    }

    /// Returns whether the record is an ephemeral instance or a check of one, which a leader removes from a failed
    /// node.
    fn is_ephemeral_in(&self, row: Option<&Arc<NodeRow>>) -> bool {
        match self.value_in(row) {
            MergeValue::Instance(instance) => is_ephemeral(instance),
            MergeValue::Check(check) => {
                check.service_id.as_ref().is_some_and(|id| Self::Instance(id.folded()).is_ephemeral_in(row))
            }
            MergeValue::Absent | MergeValue::Node(_) => false,
        }
    }
}

impl MergeValue<'_> {
    /// Compares two records, except for the outputs of checks.
    fn is_equivalent(self, other: Self) -> bool {
        let (Self::Check(one), Self::Check(another)) = (self, other) else { return self == other };
        *one == Check { output: one.output.clone(), ..another.clone() }
    }

    fn is_from_gossip(self) -> bool {
        matches!(self, Self::Check(check) if reachability::is_from_gossip(check))
    }
}

fn is_failed(row: Option<&Arc<NodeRow>>) -> bool {
    row.is_some_and(|row| row.own_checks.values().any(|check| reachability::is_failed_host(check)))
}

fn differing_keys<V: PartialEq>(
    old: &PersistentMap<FoldedName, V>,
    new: &PersistentMap<FoldedName, V>,
) -> Vec<FoldedName> {
    let keys = old.diff(new).map(|item| match item {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => key.clone(),
    });
    keys.collect()
}

fn changed_records(old: Option<&Arc<NodeRow>>, new: Option<&Arc<NodeRow>>) -> BTreeSet<MergeKey> {
    let mut keys = BTreeSet::from([MergeKey::Node]);
    for row in old.into_iter().chain(new) {
        keys.extend(row.instances.keys().cloned().map(MergeKey::Instance));
        keys.extend(row.checks.keys().cloned().map(MergeKey::Check));
    }
    keys.retain(|key| key.value_in(old) != key.value_in(new));
    keys
}

/// Returns the commands that give these records of `own` the values that they have in `source`.
fn copy_records(keys: &BTreeSet<MergeKey>, own: Option<&Arc<NodeRow>>, source: &Arc<NodeRow>) -> Vec<Command> {
    let on_node = || Registration { skip_node_update: true, ..Registration::new(source.node.value.clone()) };
    let copy = |key: &MergeKey| match (key.value_in(Some(source)), key.value_in(own)) {
        (MergeValue::Node(node), _) => Some(Registration::new(node.clone()).into()),
        (MergeValue::Instance(instance), held) => {
            // An instance that returns needs its unchanged checks too, or it would count as passing.
            let returning = if held == MergeValue::Absent { source.instances.get(&instance.id.folded()) } else { None };
            let checks = returning.into_iter().flat_map(|row| row.checks.iter()).map(|check| &check.value);
            let checks = checks.filter(|check| !reachability::is_mark(check)).cloned().collect();
            Some(Registration { service: Some(instance.clone()), checks, ..on_node() }.into())
        }
        (MergeValue::Check(check), _) => Some(Registration { checks: vec![check.clone()], ..on_node() }.into()),
        (MergeValue::Absent, MergeValue::Instance(instance)) => {
            Some(deregister(source, DeregistrationTarget::Instance(instance.id.clone())))
        }
        (MergeValue::Absent, MergeValue::Check(check)) => {
            Some(deregister(source, DeregistrationTarget::Check(check.id.clone())))
        }
        (MergeValue::Absent, MergeValue::Absent | MergeValue::Node(_)) => None,
    };
    keys.iter().filter_map(copy).collect()
}

fn deregister(row: &NodeRow, target: DeregistrationTarget) -> Command {
    Command::Deregister(Deregistration { node: row.node.value.name.clone(), target })
}
