//! The index shift, which moves the log's indexes past those of a provisional catalog.

use super::{CommandEffect, State, Topic};
use crate::command::CommandOutcome;
use crate::ids::Index;

impl State {
    /// Gives the entry that is being applied the index `target`, and later entries the following ones.
    pub(super) fn shift_index(&mut self, target: Index) -> CommandEffect {
        let Some(distance) = target.0.checked_sub(self.index.0).filter(|distance| *distance > 0) else {
            return CommandEffect { outcome: CommandOutcome::Unchanged, touched: Vec::new(), changes: Vec::new() };
        };
        self.restored.index_shift += distance;
        if self.acl.secrets_hashed > Index(0) {
            // It stands for a log position, which is recovered by subtracting the shift.
            self.acl.secrets_hashed.0 += distance;
        }
        CommandEffect { outcome: CommandOutcome::Applied, touched: self.touch_catalog(target), changes: Vec::new() }
    }

    /// Makes the whole catalog count as changed at `index`, including absent records. Returns the topics of those that
    /// exist.
    pub(super) fn touch_catalog(&mut self, index: Index) -> Vec<Topic> {
        let mut touched = vec![Topic::Catalog, Topic::Nodes, Topic::Services, Topic::Checks];
        touched.extend(self.nodes.keys().cloned().map(Topic::Node));
        touched.extend(self.services.keys().cloned().map(Topic::Service));
        touched.iter().for_each(|topic| self.set_topic_index(topic, index));
        for tombstones in [&mut self.topics.node_tombstones, &mut self.topics.service_tombstones] {
            *tombstones = Default::default();
            tombstones.floor = index;
        }
        self.index = index;
        touched
    }
}
