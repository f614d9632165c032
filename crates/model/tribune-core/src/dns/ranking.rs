//! Applies the [ranks](crate::instance_rank) of instances to their records.
//!
//! A client cannot tell one address from another, so an answer has only the best rank of each address family. SRV
//! records can carry the ranks as priorities, so all of them stay.

use std::collections::BTreeMap;

use super::answer_draft::{AnswerDraft, DraftDependencies, RecordBundle};
use super::record::RecordData;
use crate::instance_rank::InstanceRank;

impl RecordBundle {
    /// Returns the rank of its instance.
    pub(super) fn rank(&self) -> InstanceRank {
        self.instance.as_ref().map_or(InstanceRank::NEUTRAL, |instance| instance.rank)
    }
}

impl AnswerDraft {
    /// Returns a draft that shuffles the records of instances within each rank and datacenter. `bundles` must be sorted
    /// by both, in that order, so that truncation drops the worst first.
    pub(super) fn ranked(bundles: Vec<RecordBundle>, depends: DraftDependencies) -> Self {
        let mut draft = Self::shuffled(Vec::new(), depends);
        let mut kept: Vec<RecordBundle> = Vec::with_capacity(bundles.len());
        let mut best_by_type = BTreeMap::new();
        // Without ranks, local instances have the priority 1 and remote ones 2, whether or not there are local ones.
        let mut srv_priority: u16 = if bundles.first().is_some_and(|first| first.remoteness > 0) { 2 } else { 1 };
        for mut bundle in bundles {
            let record_type = bundle.answer.data.record_type();
            let best = *best_by_type.entry(record_type).or_insert(bundle.rank());
            if best < bundle.rank() && !matches!(bundle.answer.data, RecordData::Srv { .. }) {
                draft.outranked.extend(bundle.instance);
                continue;
            }

            if let Some(last) = kept.last() {
                let is_new_rank = last.rank() != bundle.rank();
                if is_new_rank || last.remoteness != bundle.remoteness {
                    draft.group_ends.push(kept.len());
                }
                // All other datacenters share a priority.
                if is_new_rank || (last.remoteness == 0 && bundle.remoteness > 0) {
                    srv_priority = srv_priority.saturating_add(1);
                }
            }
            if let RecordData::Srv { priority, .. } = &mut bundle.answer.data {
                *priority = srv_priority;
            }
            kept.push(bundle);
        }
        Self { sets: vec![kept], ..draft }
    }

    /// Notes those of the `omitted` records whose rank is worse than that of the answer.
    pub(super) fn note_outranked(&mut self, omitted: impl IntoIterator<Item = RecordBundle>) {
        let Some(best) = self.best_rank() else { return };
        let instances = omitted.into_iter().filter_map(|bundle| bundle.instance);
        self.outranked.extend(instances.filter(|instance| best < instance.rank));
    }

    /// Returns the best rank in the answer, or `None` if it has no records of instances.
    pub fn best_rank(&self) -> Option<InstanceRank> {
        Some(self.sets.first()?.first()?.instance.as_ref()?.rank)
    }
}

#[cfg(test)]
mod tests;
