//! The cached records of one remote service, or of a datacenter's nodes.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tribune_core::state::SnapshotRecord;
use tribune_core::{FoldedName, Index, State, Topic};
use tribune_rpc::calls::decode_message;

use crate::service::FeedNodes;

/// The memory for a slice as a multiple of its encoded size: it is held both encoded and decoded.
const MEMORY_FACTOR: usize = 4;

/// The memory for a slice without records, in bytes.
const EMPTY_BYTES: usize = 2048;

/// A slice in the form in which it is received, updated and saved.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct EncodedSlice {
    /// The index of the source's state that it was taken from.
    pub(super) as_of: Index,
    /// The index of its topic.
    pub(super) index: Index,
    /// The encoded records by node.
    nodes: Vec<(FoldedName, Bytes)>,
}

/// A slice that can be read.
#[derive(Debug)]
pub(super) struct MirroredSlice {
    pub(super) encoded: EncodedSlice,
    pub(super) state: Arc<State>,
    /// Its approximate memory in bytes.
    pub(super) bytes: usize,
    /// A random number that identifies this content.
    pub(super) version: u64,
}

impl EncodedSlice {
    /// Completes the received nodes with the unchanged ones of `base`. Returns `None` if it lacks one.
    pub(super) fn merge(base: Option<&Self>, received: FeedNodes, as_of: Index, index: Index) -> Option<Self> {
        let known: HashMap<_, _> = base.iter().flat_map(|it| &it.nodes).map(|(name, bytes)| (name, bytes)).collect();
        let complete = |(name, records): (FoldedName, Option<Bytes>)| {
            let records = records.or_else(|| known.get(&name).map(|it| Bytes::clone(it)))?;
            Some((name, records))
        };
        Some(Self { as_of, index, nodes: received.into_iter().map(complete).collect::<Option<_>>()? })
    }

    /// Returns `None` if the records are invalid.
    pub(super) fn decode(self, topic: &Topic) -> Option<Arc<MirroredSlice>> {
        let mut records = vec![header(self.as_of, Index(0))];
        for (_, encoded) in &self.nodes {
            records.extend(decode_message::<Vec<SnapshotRecord>>(encoded).ok()?);
        }
        records.push(SnapshotRecord::Topic(topic.clone(), self.index));
        if records.iter().any(SnapshotRecord::has_excessive_index) {
            return None;
        }
        let state = Arc::new(State::from_records(records).ok()?);
        let size: usize = self.nodes.iter().map(|(name, records)| name.as_str().len() + records.len()).sum();
        let bytes = EMPTY_BYTES + MEMORY_FACTOR * size;
        Some(Arc::new(MirroredSlice { encoded: self, state, bytes, version: rand::random() }))
    }
}

/// Returns a state without services, in which each of them has the given index.
pub(super) fn state_without_services(index: Index) -> Arc<State> {
    Arc::new(State::from_records([header(index, index)]).unwrap_or_default())
}

fn header(index: Index, service_floor: Index) -> SnapshotRecord {
    SnapshotRecord::Header { index, node_floor: Index(0), service_floor }
}
