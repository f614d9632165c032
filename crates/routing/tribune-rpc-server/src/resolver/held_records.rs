//! Decides when the caller of a lookup keeps what it has: a server that does not know must not replace an answer.

use tracing::debug;
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::{BestMatch, LookupPlan};
use tribune_core::{Authority, DatacenterName, Topic};
use tribune_rpc::calls::HeldLookupPart;

use super::ServerResolver;

impl ServerResolver {
    /// Returns whether the caller has records of a topic in a datacenter, which are newer than what this server knows.
    pub(super) fn is_only_held(
        &self,
        held: &[HeldLookupPart],
        datacenter: &DatacenterName,
        topic: &Topic,
        caller: &Authority,
    ) -> bool {
        let held = held.iter().find(|held| held.datacenter == *datacenter && held.topic == *topic);
        if let (Some(held), Some(mirror)) = (held, self.mirror())
            && held.age < mirror.gap(datacenter, topic, caller)
        {
            debug!(dc = %datacenter, "letting the caller keep its records because this server has no copy of them");
            return true;
        }
        false
    }

    /// Returns the datacenters of which the caller keeps its records in place of those that a plan has found.
    pub(super) fn kept_datacenters(
        &self,
        held: &[HeldLookupPart],
        plan: &LookupPlan,
        records: &FederatedRecords,
    ) -> Vec<DatacenterName> {
        // The caller's records would have the lowest rank, so any match beats them.
        if records.unreachable.is_empty() || records.parts.iter().any(|part| plan.matches(part) != BestMatch::Nothing) {
            return Vec::new();
        }
        let topic = Topic::Service(plan.service.clone());
        let mut kept = records.unreachable.clone();
        kept.retain(|datacenter| self.is_only_held(held, datacenter, &topic, &plan.local.authority));
        kept
    }
}
