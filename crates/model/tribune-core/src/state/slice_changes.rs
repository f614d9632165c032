//! The source side of the change stream: what a subscriber lacks of a slice, as of one state.
//!
//! The source keeps nothing between calls. A subscriber presents its [`SliceCursor`] and receives the records that
//! changed since, or all of them if the cursor is of no use here. [`SliceReplica`](super::SliceReplica) applies them.
//!
//! Records are sent in passes, in the order of their keys, and a pass may take several pages. If the slice changes
//! meanwhile, the next pass sends what has changed since the start of the last one.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::change_journal::{RecordKey, RecordName};
use super::checksum::StableChecksum;
use super::size_estimate::record_bytes;
use super::slice::remove_secrets;
use super::tables::{InstanceRow, NodeRow, ServiceRow};
use super::{SnapshotRecord, Topic, View};
use crate::authority::Authority;
use crate::federation::ClusterId;
use crate::ids::{FoldedName, Index};
use crate::watch::WatchedTopics;

/// The assumed size of a removal, in bytes.
const REMOVAL_BYTES: usize = 64;

/// What a subscriber has of a slice. The default is nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SliceCursor {
    /// The position of the last changes that it has applied.
    pub position: Option<SlicePosition>,
    /// Whether it wants to verify its records, which takes time in proportion to the slice.
    pub wants_checksum: bool,
}

/// A position in the changes of one slice. It is valid on every server of the datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlicePosition {
    /// Identifies a sequence of states, the topic, and every filter on the way. Indexes are comparable only within one.
    pub(super) lineage: u64,
    /// No record of the subscriber is older than the state with this index.
    pub(super) index: Index,
    /// The index of the topic in that state.
    topic_index: Index,
    /// The index of the topic when the last page was sent. No record of the subscriber is newer.
    page_index: Index,
    /// The unfinished pass that began in that state.
    pass: Option<SlicePass>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SlicePass {
    /// The pass sends the records that changed after this index, or all.
    since: Option<Index>,
    /// The last record that it has sent.
    after: Option<RecordKey>,
}

/// A request for the changes of a slice.
#[derive(Clone, Copy)]
pub struct SliceQuery<'a> {
    /// The topic. Only a service and [`Topic::Nodes`] are sent in part; any other is always sent whole.
    pub topic: &'a Topic,
    /// What the subscriber has.
    pub cursor: &'a SliceCursor,
    /// The estimated size in bytes after which a page ends.
    pub bytes_max: usize,
    /// For a restricted datacenter, its exports.
    pub exports: Option<SliceExports<'a>>,
    /// The ID of the log, if known. It tells a rebuilt cluster from its predecessor before either has an identity.
    pub log: Option<&'a ClusterId>,
}

/// The services that a restricted datacenter may see. It sees only the nodes that run them.
#[derive(Clone, Copy)]
pub struct SliceExports<'a> {
    /// The index at which they last changed.
    pub index: Index,
    /// Returns whether a service is exported.
    pub allows: &'a dyn Fn(&FoldedName) -> bool,
}

/// One page of the changes of a slice.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SliceChanges {
    /// The new and changed records, as in [`View::slice`]. An instance always comes with its node and all checks.
    /// A subscriber skips the kinds of records that a later version has added.
    #[serde(deserialize_with = "crate::maybe_known::skip_unknown_variants")]
    pub records: Vec<SnapshotRecord>,
    /// Applied first. Includes the former spellings of changed records, which the subscriber's own subscribers may
    /// have.
    pub(super) removed: Vec<RecordName>,
    /// `None` if the topic is always sent whole.
    pub(super) position: Option<SlicePosition>,
    /// Whether the subscriber must discard what it has.
    pub(super) is_reset: bool,
    /// Whether the subscriber then has the slice as it is in one state.
    pub(super) is_complete: bool,
    pub(super) checksum: Option<u64>,
}

/// The records of a slice that one subscriber may see.
struct SliceScope<'a> {
    view: View<'a>,
    topic: &'a Topic,
    exports: Option<SliceExports<'a>>,
    log: Option<&'a ClusterId>,
}

type FoundRecord<'a> = (&'a NodeRow, Option<&'a InstanceRow>);

/// A record to send, with the spellings that it has had and that the subscriber may read.
type Candidate = (RecordKey, BTreeSet<RecordName>);

impl SliceCursor {
    /// Returns whether the cursor asks for changes from before `index`.
    pub fn predates(&self, index: Index) -> bool {
        let since = |position: &SlicePosition| position.pass.as_ref().map_or(Some(position.index), |pass| pass.since);
        self.position.as_ref().and_then(since).is_some_and(|since| since < index)
    }
}

impl<'a> SliceQuery<'a> {
    /// Returns a query for all changes at once, without exports.
    pub fn new(topic: &'a Topic, cursor: &'a SliceCursor) -> Self {
        Self { topic, cursor, bytes_max: usize::MAX, exports: None, log: None }
    }
}

impl SliceChanges {
    /// Returns changes that replace a slice with these records.
    pub fn whole(records: Vec<SnapshotRecord>) -> Self {
        Self { records, removed: Vec::new(), position: None, is_reset: true, is_complete: true, checksum: None }
    }

    /// Returns whether they start over, instead of continuing from the subscriber's cursor.
    pub fn is_reset(&self) -> bool {
        self.is_reset
    }

    /// Returns whether they start over, or are from the history that a subscriber at `position` follows.
    pub fn applies_to(&self, position: Option<&SlicePosition>) -> bool {
        self.is_reset || self.position.as_ref().zip(position).is_some_and(|(own, known)| own.lineage == known.lineage)
    }

    /// Returns whether applying them also verifies the subscriber's records.
    pub fn has_checksum(&self) -> bool {
        self.checksum.is_some()
    }
}

impl View<'_> {
    /// Returns what a subscriber with this view's authority lacks of a slice. It contains no record and no name that
    /// the subscriber may not read.
    pub fn slice_changes(self, query: SliceQuery<'_>) -> SliceChanges {
        let Some(scope) = SliceScope::new(self, query) else { return SliceChanges::whole(self.slice(query.topic)) };
        let now = scope.position();
        let resumed = scope.resume(query.cursor, &now);
        let is_reset = resumed.is_none();
        let mut position = resumed.unwrap_or(SlicePosition { pass: Some(SlicePass::default()), ..now });

        let mut changes = SliceChanges { is_reset, ..SliceChanges::whole(vec![self.state().header_record()]) };
        if let Some(pass) = position.pass.take() {
            let next_pass = (position.topic_index != now.topic_index).then_some(position.index);
            let last = scope.fill_page(&mut changes, &pass, next_pass, query.bytes_max);
            position.pass = last.map(|last| SlicePass { after: Some(last), ..pass });
        }
        position.page_index = now.topic_index;
        if let Topic::Service(service) = query.topic {
            // Every page has the rule, so one without it removes it, and no cursor can move past it.
            changes.records.extend(self.traffic_record(service));
        }
        changes.records.push(SnapshotRecord::Topic(query.topic.clone(), scope.visible_index(now.topic_index)));

        changes.is_complete = position.pass.is_none() && position.topic_index == now.topic_index;
        changes.checksum = (query.cursor.wants_checksum && changes.is_complete && !is_reset).then(|| scope.checksum());
        changes.position = Some(position);
        changes
    }

    /// Like [`View::slice_changes`], for a subscriber that has the slice as it was in the state with the index `known`.
    /// The position in `query` is ignored. Returns `None` unless one page has all that the subscriber lacks.
    pub fn slice_changes_after(self, known: Index, query: SliceQuery<'_>) -> Option<SliceChanges> {
        let scope = SliceScope::new(self, query)?;
        let now = scope.position();
        let mut cursor = SliceCursor { position: None, wants_checksum: query.cursor.wants_checksum };
        // The subscriber may have no slice of a service whose instances are all new.
        let is_new = scope.service().is_some_and(|row| row.instances.values().all(|it| it.service.created > known));
        if !is_new {
            let pass = SlicePass { since: Some(known), after: None };
            cursor.position = Some(SlicePosition { pass: Some(pass), ..now });
            scope.resume(&cursor, &now)?;
        }
        let changes = self.slice_changes(SliceQuery { cursor: &cursor, ..query });
        changes.is_complete.then_some(changes)
    }

    /// Returns whether [`View::slice_changes`] reads only the journal and the changed records, and not the whole slice.
    pub fn reads_only_changes(self, query: SliceQuery<'_>) -> bool {
        let resumed = SliceScope::new(self, query).and_then(|scope| scope.resume(query.cursor, &scope.position()));
        !query.cursor.wants_checksum && resumed.is_some_and(|it| it.pass.is_none_or(|pass| pass.since.is_some()))
    }

    pub(super) fn slice_checksum(self, topic: &Topic) -> u64 {
        SliceScope { view: self, topic, exports: None, log: None }.checksum()
    }
}

impl<'a> SliceScope<'a> {
    fn new(view: View<'a>, SliceQuery { topic, exports, log, .. }: SliceQuery<'a>) -> Option<Self> {
        is_sent_in_part(topic).then_some(Self { view, topic, exports, log })
    }

    /// Returns the position of a subscriber that has the current slice.
    fn position(&self) -> SlicePosition {
        let state = self.view.state();
        let node_exports = if *self.topic == Topic::Nodes { self.exports } else { None };
        // An instance can make its node visible without changing it.
        let watched = if node_exports.is_some() { Topic::Catalog } else { self.topic.clone() };
        // The index of the subscriber's rights is left out. It may be from another log, and would then mask a change.
        let data_index = WatchedTopics::new(watched).data_index(self.view);
        let topic_index = data_index.max(self.exports.map_or(Index(0), |exports| exports.index));

        let (mut lineage, index) = state.journal.source.unwrap_or_else(|| {
            let (provisional, index) = state.provisional_position(self.visible_index(topic_index));
            let cluster = state.federation.identity.as_ref().map(|identity| &identity.cluster);
            // Clusters that are rebuilt from one snapshot share its identity, and restore it at the same index.
            let restore = (state.restored.at, state.restored.seconds);
            (hash_of((self.log, cluster, restore, provisional, self.topic)), index)
        });
        // Without a filter, a replica keeps the lineage of its source, so that a copy of it can continue there.
        if let Authority::Token(token) = self.view.authority() {
            lineage = hash_of((lineage, token.rights.digest()));
        }
        if let Some(exports) = node_exports {
            lineage = hash_of((lineage, exports.index));
        }
        SlicePosition { lineage, index, topic_index, page_index: topic_index, pass: None }
    }

    /// Returns the index that the subscriber's blocking queries see, which also rises when its rights change.
    fn visible_index(&self, topic_index: Index) -> Index {
        topic_index.max(self.view.authority().rights_index(self.view.state()))
    }

    /// Returns the position from which a subscriber continues, or `None` if it must start over.
    fn resume(&self, cursor: &SliceCursor, now: &SlicePosition) -> Option<SlicePosition> {
        let known = cursor.position.as_ref().filter(|known| known.lineage == now.lineage)?;
        let journal = &self.view.state().journal;
        // Earlier changes would reveal what was removed before it was exported.
        if self.exports.is_some_and(|exports| cursor.predates(exports.index)) {
            return None;
        }
        // The journal cannot name the records that a server with a newer state has sent.
        if known.page_index > now.topic_index {
            return None;
        }
        match &known.pass {
            None if known.topic_index == now.topic_index => {
                Some(SlicePosition { index: known.index.max(now.index), ..now.clone() })
            }
            _ if known.index > now.index => None,
            None => {
                let pass = SlicePass { since: Some(known.index), after: None };
                journal.covers(known.index).then(|| SlicePosition { pass: Some(pass), ..now.clone() })
            }
            Some(pass) => pass.since.is_none_or(|since| journal.covers(since)).then(|| known.clone()),
        }
    }

    /// Adds the next records of a pass to `page`. Returns the key of the last one if others may follow.
    ///
    /// If another pass will send the changes after the index `next_pass`, the records created since are left to it.
    fn fill_page(
        &self,
        page: &mut SliceChanges,
        pass: &SlicePass,
        next_pass: Option<Index>,
        bytes_max: usize,
    ) -> Option<RecordKey> {
        let changed_since = next_pass.into_iter().flat_map(|index| self.view.state().journal.after(index));
        let changed_since: BTreeSet<RecordKey> = changed_since.map(RecordName::key).collect();
        let is_for_next_pass = |key: &RecordKey, (node, instance): &FoundRecord<'_>| {
            changed_since.contains(key) && Some(instance.map_or(node.node.created, |it| it.service.created)) > next_pass
        };
        let mut candidates = self.candidates(pass).peekable();
        let mut last_node = None;
        let mut bytes = 0;
        while let Some((key, mut names)) = candidates.next() {
            let start = page.records.len();
            if let Some(found @ (node, instance)) = self.find(&key).filter(|it| !is_for_next_pass(&key, it)) {
                let node = &node.node.value.name;
                names.remove(
                    &instance.map_or_else(|| RecordName::of_node(node), |it| RecordName::of_instance(node, it)),
                );
                let has_node = last_node.replace(key.0.clone()).is_some_and(|last| last == key.0);
                self.push_records(found, has_node, &mut page.records);
                remove_secrets(&mut page.records[start..]);
            } else if names.is_empty() {
                continue;
            }

            bytes += REMOVAL_BYTES * names.len() + page.records[start..].iter().map(record_bytes).sum::<usize>();
            page.removed.extend(names);
            if bytes >= bytes_max && candidates.peek().is_some() {
                return Some(key);
            }
        }
        None
    }

    fn push_records(&self, (node, instance): FoundRecord<'_>, has_node: bool, records: &mut Vec<SnapshotRecord>) {
        if !has_node {
            records.push(node.record());
            if *self.topic != Topic::Nodes {
                records.extend(node.own_checks.values().cloned().map(SnapshotRecord::Check));
            }
        }
        if let Some(instance) = instance {
            records.push(instance.record());
            records.extend(instance.checks.iter().cloned().map(SnapshotRecord::Check));
        }
    }

    /// Returns the records that the rest of a pass considers, in order. Some may be hidden from the subscriber.
    fn candidates(&self, pass: &SlicePass) -> Box<dyn Iterator<Item = Candidate> + 'a> {
        let state = self.view.state();
        let after = pass.after.clone().map_or(Bound::Unbounded, Bound::Excluded);
        if let Some(since) = pass.since {
            let mut changed: BTreeMap<RecordKey, BTreeSet<RecordName>> = BTreeMap::new();
            for (key, removal) in state.journal.after(since).filter_map(|name| self.candidate_of(name)) {
                changed.entry(key).or_default().extend(removal);
            }
            let last = pass.after.clone();
            return Box::new(changed.into_iter().filter(move |(key, _)| last.as_ref().is_none_or(|last| key > last)));
        }

        if *self.topic == Topic::Nodes {
            let nodes = state.nodes.range((after.map(|(node, _)| node), Bound::Unbounded));
            return Box::new(nodes.map(|(node, _)| ((node.clone(), None), BTreeSet::new())));
        }
        let after = after.map(|(node, id)| (node, id.unwrap_or_else(|| FoldedName::new(""))));
        let instances = self.service().map(|service| service.instances.range((after, Bound::Unbounded)));
        Box::new(
            instances.into_iter().flatten().map(|((node, id), _)| ((node.clone(), Some(id.clone())), BTreeSet::new())),
        )
    }

    /// Returns the record of this slice that a journal entry affects, if any, and its name if that is readable.
    fn candidate_of(&self, name: &RecordName) -> Option<(RecordKey, Option<RecordName>)> {
        let authority = self.view.authority();
        let removal = |is_visible: bool| (is_visible && authority.may_read_node(&name.node)).then(|| name.clone());
        let service = name.instance.as_ref().map(|(_, service)| service);
        match (self.topic, service) {
            (Topic::Service(key), Some(service)) if service.folded() == *key => {
                Some((name.key(), removal(authority.may_read_service(service))))
            }
            (Topic::Nodes, Some(service)) if self.exports.is_some_and(|it| (it.allows)(&service.folded())) => {
                Some(((name.node.folded(), None), removal(true).map(|name| RecordName::of_node(&name.node))))
            }
            (_, Some(_)) => None,
            // A subscriber that has a node for the sake of its instances learns of their removal instead.
            (_, None) => Some((name.key(), removal(*self.topic == Topic::Nodes && self.exports.is_none()))),
        }
    }

    fn service(&self) -> Option<&'a ServiceRow> {
        let Topic::Service(name) = self.topic else { return None };
        self.view.state().services.get(name).map(|service| &**service)
    }

    /// Returns a record if it is in the slice and the subscriber may read it.
    fn find(&self, (node_key, id): &RecordKey) -> Option<FoundRecord<'a>> {
        let authority = self.view.authority();
        let node = self.view.state().nodes.get(node_key).filter(|it| authority.may_read_node(&it.node.value.name))?;
        if *self.topic == Topic::Nodes {
            let runs_export = |exports: SliceExports<'_>| node.service_keys().iter().any(exports.allows);
            return self.exports.is_none_or(runs_export).then_some((node, None));
        }

        let instances = &self.service()?.instances;
        let is_visible = |instance: &InstanceRow| authority.may_read_service(&instance.service.value.name);
        if let Some(id) = id {
            let instance = instances.get(&(node_key.clone(), id.clone()))?;
            return is_visible(instance).then_some((node, Some(instance)));
        }
        let from_node = instances.range((node_key.clone(), FoldedName::new(""))..);
        let mut on_node = from_node.take_while(|((node, _), _)| node == node_key);
        on_node.any(|(_, instance)| is_visible(instance)).then_some((node, None))
    }

    /// Hashes the identity and version of each record, and what routing depends on. Two histories that have diverged
    /// can use one index for different values.
    fn checksum(&self) -> u64 {
        let mut sum = StableChecksum::default();
        for (node, instance) in self.candidates(&SlicePass::default()).filter_map(|(key, _)| self.find(&key)) {
            sum.text(node.node.value.name.as_str()).text(&node.node.value.address).number(node.node.modified.0);
            let Some(InstanceRow { service, checks }) = instance else { continue };
            let value = &service.value;
            sum.text(value.id.as_str()).text(&value.address).number(value.port.into()).number(service.modified.0);
            for tag in &value.tags {
                sum.text(tag);
            }
            for check in node.own_checks.values().chain(checks) {
                sum.text(check.value.id.as_str()).text(check.value.status.as_str()).number(check.modified.0);
            }
        }
        sum.finish()
    }
}

/// Returns whether a topic has cursors. Any other is always sent whole.
pub(super) fn is_sent_in_part(topic: &Topic) -> bool {
    matches!(topic, Topic::Service(_) | Topic::Nodes)
}

/// Hashes a part of a lineage. Only servers compute it, so builds that disagree cost a subscriber one whole slice when
/// it moves between them.
fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
