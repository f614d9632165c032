//! The index shift, which moves the log's indexes past those of a provisional catalog.

use super::{CommandEffect, State, Topic};
use crate::command::CommandOutcome;
use crate::ids::Index;

/// Maximum distance of one shift, so that a faulty server cannot use up the indexes at once.
const DISTANCE_MAX: u64 = Index::RESTORE_MARGIN;

impl State {
    /// Returns an index that is at least that of the last shift or restore. A client with a lower one may have received
    /// it for other data than this state had then, so an unchanged response is no reason to keep it waiting.
    pub fn renumbered_at(&self) -> Index {
        self.topics.node_tombstones.floor.min(self.topics.service_tombstones.floor)
    }

    /// Raises the index of the entry that is being applied toward `target`. Later entries get the following ones.
    pub(super) fn shift_index(&mut self, target: Index) -> CommandEffect {
        let distance = target.min(Index::JUMP_TARGET_MAX).0.saturating_sub(self.index.0).min(DISTANCE_MAX);
        self.index.0 += distance;
        self.restored.index_shift += distance;
        if self.acl.secrets_hashed > Index(0) {
            // It stands for a log position, which is recovered by subtracting the shift.
            self.acl.secrets_hashed.0 += distance;
        }
        CommandEffect { outcome: CommandOutcome::Applied, touched: self.touch_catalog(), changes: Vec::new() }
    }

    /// Makes the whole catalog count as changed, including absent records. Returns the topics of those that exist.
    pub(super) fn touch_catalog(&mut self) -> Vec<Topic> {
        let index = self.index;
        let mut touched = vec![Topic::Catalog, Topic::Nodes, Topic::Services, Topic::Checks];
        touched.extend(self.nodes.keys().cloned().map(Topic::Node));
        touched.extend(self.services.keys().cloned().map(Topic::Service));
        touched.iter().for_each(|topic| self.set_topic_index(topic, index));
        for tombstones in [&mut self.topics.node_tombstones, &mut self.topics.service_tombstones] {
            *tombstones = Default::default();
            tombstones.floor = index;
        }
        touched
    }
}
