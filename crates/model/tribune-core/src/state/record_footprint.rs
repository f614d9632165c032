//! The memory that each kind of record takes, with its entries in the indexes. A record takes less in a snapshot.
//!
//! The quota counts these sizes. No command's result depends on them, so they may differ between versions. The status of
//! a check, the start of its output and the holder of a lock count as nothing, so that changing them is never growth.

use std::io;
use std::sync::Arc;

use serde::Serialize;
use smol_str::SmolStr;

use super::tables::{InstanceRow, NodeRow};
use crate::acl::AclObject;
use crate::config_entry::ConfigEntry;
use crate::kv::{KvEntry, KvKey, KvValue};
use crate::kv_replication::KvCopiedValue;
use crate::model::{Check, Node, ServiceInstance, SmallMap, Versioned};
use crate::prepared_query::PreparedQueryDefinition;
use crate::session::Session;

/// The part of a check's output that its fixed size includes.
pub(super) const OUTPUT_BYTES_INCLUDED: usize = 128;

/// The fixed size of a service, with its tables of instances and of tags.
pub(super) const SERVICE_BYTES: u64 = 1536;

/// The fixed size of a node, with its three tables and its coordinate.
const NODE_BYTES: u64 = 2560;
const INSTANCE_BYTES: u64 = 512;
const CHECK_BYTES: u64 = 384;
const KEY_BYTES: u64 = 384;
const SESSION_BYTES: u64 = 768;
/// The fixed size of an ACL object, a prepared query or a configuration entry.
const OBJECT_BYTES: u64 = 512;

/// The fixed size of a tag, a pair of metadata, or a check that a session depends on.
const ELEMENT_BYTES: u64 = 64;

/// The size of a number, or of a string without its text.
const FIELD_BYTES: u64 = 16;

/// A record that counts toward the size of the state.
pub(super) trait RecordFootprint {
    fn footprint_bytes(&self) -> u64;
}

impl<T: RecordFootprint> RecordFootprint for Arc<T> {
    fn footprint_bytes(&self) -> u64 {
        T::footprint_bytes(self)
    }
}

impl<T: RecordFootprint> RecordFootprint for Versioned<T> {
    fn footprint_bytes(&self) -> u64 {
        self.value.footprint_bytes()
    }
}

impl RecordFootprint for NodeRow {
    fn footprint_bytes(&self) -> u64 {
        self.node.footprint_bytes() + self.instances.bytes() + self.checks.bytes()
    }
}

/// Without its checks, which the node counts.
impl RecordFootprint for InstanceRow {
    fn footprint_bytes(&self) -> u64 {
        self.service.footprint_bytes()
    }
}

impl RecordFootprint for Node {
    fn footprint_bytes(&self) -> u64 {
        let Self { name, id, address, tagged_addresses, meta, locality } = self;
        let texts = text_bytes(&[name.as_str(), id, address]);
        NODE_BYTES + texts + pair_bytes(tagged_addresses) + pair_bytes(meta) + optional_bytes(locality.as_deref())
    }
}

impl RecordFootprint for ServiceInstance {
    fn footprint_bytes(&self) -> u64 {
        let Self { id, name, tags, address, tagged_addresses, meta, socket_path, named_ports, mesh, locality, .. } =
            self;
        let mut bytes = INSTANCE_BYTES + text_bytes(&[id.as_str(), name.as_str(), address, socket_path]);
        for tag in tags {
            bytes += ELEMENT_BYTES + tag.len() as u64;
        }
        for (name, address) in tagged_addresses.iter() {
            bytes += name.len() as u64 + estimate_bytes(address);
        }
        for port in named_ports {
            bytes += estimate_bytes(port);
        }
        bytes + pair_bytes(meta) + optional_bytes(mesh.as_deref()) + optional_bytes(locality.as_deref())
    }
}

impl RecordFootprint for Check {
    fn footprint_bytes(&self) -> u64 {
        let Self { id, name, status: _, notes, output, service_id, kind, definition, interval, timeout } = self;
        let owner = service_id.as_ref().map_or("", |id| id.as_str());
        let texts = text_bytes(&[id.as_str(), name, notes, owner, kind, interval, timeout]);
        let output = output.len().saturating_sub(OUTPUT_BYTES_INCLUDED) as u64;
        CHECK_BYTES + texts + output + optional_bytes(definition.as_deref())
    }
}

impl RecordFootprint for KvEntry {
    fn footprint_bytes(&self) -> u64 {
        key_bytes(&self.key, &self.value)
    }
}

/// A staged change of a replicated key. It lacks the name, and so counts slightly less than the key will.
impl RecordFootprint for Option<KvCopiedValue> {
    fn footprint_bytes(&self) -> u64 {
        self.as_ref().map_or(0, |copied| KEY_BYTES + copied.value.as_bytes().len() as u64)
    }
}

impl RecordFootprint for Session {
    fn footprint_bytes(&self) -> u64 {
        let mut bytes = SESSION_BYTES + text_bytes(&[&self.name, self.node.as_str(), &self.ttl_text]);
        for check in self.checks() {
            // The index of sessions by check has it too.
            bytes += 2 * (ELEMENT_BYTES + check.as_str().len() as u64);
        }
        bytes
    }
}

impl RecordFootprint for AclObject {
    fn footprint_bytes(&self) -> u64 {
        OBJECT_BYTES + estimate_bytes(self)
    }
}

impl RecordFootprint for PreparedQueryDefinition {
    fn footprint_bytes(&self) -> u64 {
        OBJECT_BYTES + estimate_bytes(self)
    }
}

impl RecordFootprint for ConfigEntry {
    fn footprint_bytes(&self) -> u64 {
        OBJECT_BYTES + estimate_bytes(self)
    }
}

/// Returns the size of a key with this value. The tree of prefixes holds the name a second time.
pub(super) fn key_bytes(key: &KvKey, value: &KvValue) -> u64 {
    KEY_BYTES + 2 * key.as_str().len() as u64 + value.as_bytes().len() as u64
}

/// Estimates the memory of any value from its encoding. The encoder writes each field separately, so the number of
/// writes accounts for lists of many short strings, which take far more in memory than encoded.
fn estimate_bytes(value: &impl Serialize) -> u64 {
    let mut counter = FieldCounter::default();
    // The counter never fails, and whatever is in the state can be encoded.
    let _ = rmp_serde::encode::write(&mut counter, value);
    counter.bytes
}

#[derive(Default)]
struct FieldCounter {
    bytes: u64,
}

impl io::Write for FieldCounter {
    fn write(&mut self, field: &[u8]) -> io::Result<usize> {
        self.bytes += FIELD_BYTES + field.len() as u64;
        Ok(field.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn optional_bytes(value: Option<&impl Serialize>) -> u64 {
    value.map_or(0, estimate_bytes)
}

fn text_bytes(texts: &[&str]) -> u64 {
    texts.iter().map(|text| text.len() as u64).sum()
}

fn pair_bytes(pairs: &SmallMap<SmolStr>) -> u64 {
    pairs.iter().map(|(key, value)| ELEMENT_BYTES + text_bytes(&[key, value])).sum()
}
