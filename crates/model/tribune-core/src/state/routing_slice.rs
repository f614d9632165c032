//! Reduces a slice to what DNS and xDS read, so that check output and metadata cannot fill a response or a cache.
//!
//! Everything in the checksum of a slice stays, so a subscriber can mix these changes with those of an older server,
//! which sends whole records.

use std::sync::Arc;

use super::{SliceChanges, SnapshotRecord, Topic};
use crate::instance_rank::PRIORITY_KEY;
use crate::locality::INSTANCE_ZONE_KEYS;
use crate::model::{Check, Versioned};

impl SliceChanges {
    /// Removes all that the answers about `topic` do not depend on. The metadata of nodes stays, for TXT records.
    pub fn retain_routing_data(&mut self, topic: &Topic) {
        if matches!(topic, Topic::Node(_)) {
            self.records.retain(|record| !matches!(record, SnapshotRecord::Instance(_) | SnapshotRecord::Check(_)));
        }
        self.remove_check_details();
        for record in &mut self.records {
            if let SnapshotRecord::Instance(instance) = record {
                let ranking = instance.value.meta.iter().filter(|(key, _)| decides_rank(key));
                instance.value.meta = ranking.map(|(key, value)| (key.clone(), value.clone())).collect();
            }
        }
    }

    /// Removes the texts and definitions of checks, and nothing else. A prepared query can select by any metadata.
    pub fn remove_check_details(&mut self) {
        for record in &mut self.records {
            if let SnapshotRecord::Check(check) = record {
                let Check { id, status, service_id, kind, .. } = &check.value;
                let value =
                    Check { service_id: service_id.clone(), kind: kind.clone(), ..Check::new(id.clone(), "", *status) };
                *check = Arc::new(Versioned { value, created: check.created, modified: check.modified });
            }
        }
    }
}

fn decides_rank(meta_key: &str) -> bool {
    meta_key == PRIORITY_KEY || INSTANCE_ZONE_KEYS.contains(&meta_key)
}
