//! Slices: the subset of a state needed to serve one topic, for client agents and other datacenters.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use super::command_permissions::retain_visible;
use super::slice_changes::is_sent_in_part;
use super::snapshot::SnapshotRecord;
use super::tables::NodeRow;
use super::topic::Topic;
use super::{InstanceView, SliceCursor, SliceQuery, State, View};
use crate::coordinate::{Coordinate, NodeCoordinate};
use crate::ids::{FoldedName, Index, NodeName};
use crate::model::{Node, Versioned};
use crate::prepared_query::{NEAR_CLIENT, NearNode, QueryOrigin, ServiceQuery, matching_instances};
use crate::watch::WatchedTopics;

/// A prefix of several node ids is ambiguous; two nodes are enough to show that.
const PREFIX_MATCHES_MAX: usize = 2;

/// The name under which a slice holds the node of a client that a prepared query sorts by.
const CLIENT_PLACEHOLDER: &str = "_client";

impl View<'_> {
    /// Returns the records from which [`State::from_records`] builds a minimal state that serves `topic` like this one,
    /// with the index visible to the caller. It contains no other topics and nothing that the caller may not see.
    ///
    /// A node may be named by an ID prefix: if no node has the name, the nodes whose IDs start with it are included.
    pub fn slice(self, topic: &Topic) -> Vec<SnapshotRecord> {
        if is_sent_in_part(topic) {
            return self.slice_changes(SliceQuery::new(topic, &SliceCursor::default())).records;
        }

        let mut records = self.state().whole_slice(topic);
        retain_visible(&mut records, self.authority());
        remove_secrets(&mut records);
        if *topic == Topic::Services {
            records = abridge_to_listing(records);
        }
        if let Topic::Node(key) = topic
            && self.node(key.as_str()).is_none()
        {
            // DNS must not deny a name that has the name of a node below it.
            if !records.iter().any(|it| matches!(it, SnapshotRecord::Node(_))) {
                let below = self.node_below(key.as_str());
                records.extend(below.map(|node| SnapshotRecord::Node(Box::new(node.node().clone()))));
            }
            // Which node a prefix of an id refers to changes with the nodes.
            records.push(self.index_record(Topic::Nodes));
        }
        records.push(self.index_record(topic.clone()));
        records
    }

    /// The slice for a prepared query that is executed for `origin`: the instances that it returns, with the node and
    /// the coordinates that their order depends on. The query may run with a token of its own, so the caller must not
    /// get any other instance.
    pub fn prepared_query_slice(self, query: &ServiceQuery, origin: &QueryOrigin) -> Vec<SnapshotRecord> {
        let mut records = vec![self.state().header_record()];
        let instances: Vec<_> = matching_instances(self, query).collect();
        for on_node in instances.chunk_by(|one, next| std::ptr::eq(one.node, next.node)) {
            records.push(SnapshotRecord::Node(Box::new(on_node[0].node.clone())));
            records.extend(on_node.iter().map(|it| SnapshotRecord::Instance(Box::new(it.service.clone()))));
            let checks = on_node[0].node_checks().chain(on_node.iter().flat_map(InstanceView::own_checks));
            records.extend(checks.map(|check| SnapshotRecord::Check(Arc::new(check.clone()))));
        }
        remove_secrets(&mut records);

        let service = FoldedName::new(&query.service);
        // The receiver may not get the criteria, so it could not tell that the rule does not apply.
        if query.is_steered() && !instances.is_empty() {
            records.extend(self.traffic_record(&service));
        }
        records.push(self.index_record(Topic::Service(service)));
        let Some(near) = NearNode::resolve(self, &query.near, origin) else { return records };
        let named = |record: &SnapshotRecord| {
            let SnapshotRecord::Node(node) = record else { return None };
            Some(node.value.name.folded())
        };
        let mut nodes: BTreeSet<FoldedName> = records.iter().filter_map(named).collect();
        if let Some(client) = origin.client
            && query.near == NEAR_CLIENT
            && !nodes.contains(&near.node)
        {
            // The caller chooses the address, so it gets no more of that node than the order needs.
            records.extend(client_placeholder(client, near.coordinate).into_iter().flatten());
        } else {
            nodes.insert(near.node);
        }

        records.extend(nodes.iter().filter_map(|key| self.state().coordinate_record(key)));
        records
    }

    /// The slice in which [`View::service_at`] finds the same service for `ip`: the first visible node that has an
    /// instance at this address, with its instances.
    pub fn address_slice(self, ip: IpAddr) -> Vec<SnapshotRecord> {
        let state = self.state();
        let is_visible = |(service, node): &(&FoldedName, &FoldedName)| {
            self.node(node.as_str()).is_some() && self.service(service.as_str()).is_some()
        };
        let mut records = vec![state.header_record()];
        if let Some(entry) =
            state.addresses.services_at(ip).find(is_visible).and_then(|(_, node)| state.nodes.get(node))
        {
            records.push(entry.record());
            records.extend(entry.instances.values().map(|held| held.record()));
        }
        retain_visible(&mut records, self.authority());
        records
    }

    fn index_record(self, topic: Topic) -> SnapshotRecord {
        let index = WatchedTopics::new(topic.clone()).visible_index(self);
        SnapshotRecord::Topic(topic, index)
    }
}

impl State {
    fn whole_slice(&self, topic: &Topic) -> Vec<SnapshotRecord> {
        let mut records = vec![self.header_record()];
        match topic {
            // See `slice_changes`.
            Topic::Service(_) | Topic::Nodes => {}
            Topic::Node(key) => match self.nodes.get(key) {
                Some(entry) => {
                    records.extend(entry.records());
                    // The coordinate is included, but a change of it alone does not change the topic.
                    records.extend(self.coordinate_record(key));
                }
                None => records.extend(self.nodes_by_id_prefix(key).flat_map(NodeRow::records)),
            },
            Topic::Services => {
                for entry in self.nodes.values() {
                    records.push(entry.record());
                    records.extend(entry.instances.values().map(|held| held.record()));
                }
            }
            Topic::Checks | Topic::Catalog => records.extend(self.nodes.values().flat_map(|entry| entry.records())),
            // Not part of the catalog: only this datacenter's servers serve these topics.
            Topic::Autopilot
            | Topic::Key(_)
            | Topic::Prefix(_)
            | Topic::Sessions
            | Topic::Session(_)
            | Topic::NodeSessions(_)
            | Topic::Leases
            | Topic::Federation
            | Topic::Config
            | Topic::Traffic
            | Topic::Coordinates
            | Topic::Queries
            | Topic::Acl
            | Topic::GlobalAcl => {}
        }
        records
    }

    /// Returns the first nodes whose IDs start with `prefix`.
    pub(super) fn nodes_by_id_prefix<'a>(&'a self, prefix: &'a FoldedName) -> impl Iterator<Item = &'a NodeRow> {
        let candidates = self.node_ids.range(prefix.clone()..);
        let candidates =
            candidates.take_while(|(id, _)| id.as_str().starts_with(prefix.as_str())).take(PREFIX_MATCHES_MAX);
        candidates.filter_map(|(_, name)| self.nodes.get(name)).map(|entry| &**entry)
    }
}

/// Removes the secrets of the checks. No receiver of a slice runs them, and slices are cached, stored and compressed.
pub(super) fn remove_secrets(records: &mut [SnapshotRecord]) {
    for record in records {
        if let SnapshotRecord::Check(check) = record
            && check.value.has_secrets()
        {
            let value = check.value.without_secrets().into_owned();
            *check = Arc::new(Versioned { value, created: check.created, modified: check.modified });
        }
    }
}

/// Keeps only the instances that add a name or a tag to the list of services, and their nodes. The slice is sent again
/// whenever any instance changes, so it must not grow with their number.
fn abridge_to_listing(records: Vec<SnapshotRecord>) -> Vec<SnapshotRecord> {
    let mut kept = Vec::new();
    let mut listed = BTreeSet::new();
    let mut pending_node = None;
    for record in records {
        if let SnapshotRecord::Instance(instance) = &record {
            let count = listed.len();
            let tags = instance.value.tags.iter().cloned().map(Some).chain([None]);
            listed.extend(tags.map(|tag| (instance.value.name.clone(), tag)));
            if listed.len() > count {
                kept.extend(pending_node.take());
                kept.push(record);
            }
        } else if matches!(record, SnapshotRecord::Node(_)) {
            pending_node = Some(record);
        } else {
            kept.push(record);
        }
    }
    kept
}

/// Returns the records of a node that has only the address and the coordinate of a client's node.
fn client_placeholder(address: IpAddr, coordinate: Option<Coordinate>) -> Option<[SnapshotRecord; 2]> {
    let name = NodeName::new(CLIENT_PLACEHOLDER).ok()?;
    let coordinate = coordinate?;
    let node = Versioned { value: Node::new(name.clone(), address.to_string()), created: Index(0), modified: Index(0) };
    Some([SnapshotRecord::Node(Box::new(node)), SnapshotRecord::Coordinate(NodeCoordinate { node: name, coordinate })])
}
