//! Response size estimates, so that small responses can be rendered inline and large ones where they do not delay other
//! requests.

use super::State;
use super::snapshot::SnapshotRecord;
use super::topic::Topic;
use super::view::{InstanceView, NodeView};
use crate::authority::Authority;
use crate::config_entry::ConfigKind;
use crate::model::{Check, Node, ServiceInstance, SmallMap, Versioned};
use crate::session::Session;

/// The size of a record without its long strings: names, numbers and JSON syntax.
const RECORD_BYTES: usize = 256;

impl State {
    /// Estimates the size in bytes of the unfiltered response for a topic. Counting stops at `enough`, which keeps the
    /// estimate cheap.
    pub fn estimated_bytes(&self, topic: &Topic, enough: usize) -> usize {
        let view = self.view(&Authority::Unrestricted);
        match topic {
            Topic::Catalog | Topic::Checks => {
                let on = |node: NodeView<'_>| node_bytes(node.node()) + bytes_on_node(&node, enough);
                sum_until(view.nodes().map(on), enough)
            }
            Topic::Nodes | Topic::Coordinates => sum_until(view.nodes().map(|node| node_bytes(node.node())), enough),
            Topic::Services => {
                let of_service = |tags: usize| RECORD_BYTES / 4 * (1 + tags);
                sum_until(view.services().map(|service| of_service(service.tags().count())), enough)
            }
            Topic::Node(name) => view.node(name.as_str()).map_or(0, |node| bytes_on_node(&node, enough)),
            Topic::Service(name) => {
                let of_entry = |it: InstanceView<'_>| {
                    let checks = it.node_checks().chain(it.own_checks()).map(check_bytes);
                    node_bytes(it.node) + instance_bytes(it.service) + sum_until(checks, enough)
                };
                sum_until(view.instances(name.as_str()).map(of_entry), enough)
            }
            Topic::Queries => {
                sum_until(self.prepared_queries().map(|query| RECORD_BYTES + query.value.text_bytes()), enough)
            }
            Topic::Key(key) => view.kv_entry(key).map_or(0, |entry| entry.value.value.as_bytes().len()),
            Topic::Prefix(prefix) => {
                let entries = view.keys_under(prefix);
                sum_until(entries.map(|entry| RECORD_BYTES + entry.value.value.as_bytes().len()), enough)
            }
            Topic::Sessions => sum_until(view.sessions().map(session_bytes), enough),
            Topic::NodeSessions(node) => sum_until(view.sessions_on(node.as_str()).map(session_bytes), enough),
            Topic::Acl | Topic::GlobalAcl => sum_until(self.acl().objects().map(|_| 2 * RECORD_BYTES), enough),
            Topic::Traffic => sum_until(self.config_entries(ConfigKind::ServiceTraffic).map(|_| RECORD_BYTES), enough),
            Topic::Autopilot | Topic::Session(_) | Topic::Leases | Topic::Federation | Topic::Config => RECORD_BYTES,
        }
    }
}

/// The sum of the sizes; stops once it reaches `enough`.
fn sum_until(sizes: impl Iterator<Item = usize>, enough: usize) -> usize {
    let mut total = 0;
    for size in sizes {
        total += size;
        if total >= enough {
            break;
        }
    }
    total
}

/// Returns the size of a node's instances and checks.
fn bytes_on_node(node: &NodeView<'_>, enough: usize) -> usize {
    let instances = node.instances().map(|instance| instance_bytes(instance.service));
    sum_until(instances.chain(node.checks().map(|check| check_bytes(check.check))), enough)
}

/// Returns the size of a record in a slice.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other records of a slice are small")]
pub(super) fn record_bytes(record: &SnapshotRecord) -> usize {
    match record {
        SnapshotRecord::Node(node) => node_bytes(node),
        SnapshotRecord::Instance(service) => instance_bytes(service),
        SnapshotRecord::Check(check) => check_bytes(check),
        _ => RECORD_BYTES,
    }
}

fn node_bytes(node: &Versioned<Node>) -> usize {
    RECORD_BYTES + text_bytes(&node.value.meta)
}

fn instance_bytes(service: &Versioned<ServiceInstance>) -> usize {
    let tags = service.value.tags.iter().map(|tag| tag.len());
    2 * RECORD_BYTES + text_bytes(&service.value.meta) + tags.sum::<usize>()
}

fn check_bytes(check: &Versioned<Check>) -> usize {
    RECORD_BYTES + check.value.notes.len() + check.value.output.len()
}

fn session_bytes(session: &Versioned<Session>) -> usize {
    RECORD_BYTES * (1 + session.value.checks().count())
}

fn text_bytes(pairs: &SmallMap) -> usize {
    pairs.iter().map(|(key, value)| key.len() + value.len()).sum()
}
