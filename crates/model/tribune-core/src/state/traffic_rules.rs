//! The traffic rules as part of the state.
//!
//! A rule is stored as a configuration entry, but belongs to the topic of its service. It so reaches other nodes with
//! the instances, and a release does not invalidate all that depends on [`Topic::Config`].

use imbl::ordmap::DiffItem;

use super::{SnapshotRecord, State, Topic, View};
use crate::acl::{Access, Resource};
use crate::config_entry::{ConfigContent, ConfigEntry, ConfigKind};
use crate::ids::{FoldedName, Index};
use crate::model::{SmallMap, Versioned};
use crate::traffic::TrafficRule;

impl State {
    /// Returns the traffic rule of a service. A slice of that service has it too.
    pub fn traffic_rule(&self, service: &str) -> Option<&TrafficRule> {
        self.config_entry(ConfigKind::ServiceTraffic, service)?.value.as_traffic_rule()
    }

    /// Returns the spelling of a service by which ACLs guard its rule: that of its instances, or else that of the rule.
    pub(super) fn traffic_owner(&self, service: &FoldedName) -> Option<&str> {
        let registered = self.services.get(service).and_then(|row| row.name()).map(|name| name.as_str());
        registered
            .or_else(|| Some(self.config_entry(ConfigKind::ServiceTraffic, service.as_str())?.value.name.as_str()))
    }

    /// Notes in the journal that a rule has changed at `index`, and returns the catalog topics that this touches.
    pub(super) fn journal_traffic_change(&mut self, index: Index, service: &FoldedName) -> Vec<Topic> {
        // Without instances, no answer depends on the rule, and the first instance brings it along.
        if !self.services.contains_key(service) {
            return Vec::new();
        }
        self.journal.record_rule(index, service);
        vec![Topic::Catalog, Topic::Service(service.clone())]
    }

    /// Returns the services whose rule is another one than in `old`.
    pub(super) fn traffic_changes_since(&self, old: &Self) -> Vec<FoldedName> {
        let keys = old.config.entries.diff(&self.config.entries).map(|item| match item {
            DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => key,
        });
        keys.filter(|(kind, _)| *kind == ConfigKind::ServiceTraffic).map(|(_, name)| name.clone()).collect()
    }

    /// Stores the rule of a slice, which comes without metadata and indexes.
    pub(super) fn insert_slice_rule(&mut self, service: &FoldedName, rule: TrafficRule) {
        let content = ConfigContent::ServiceTraffic(rule);
        let value = ConfigEntry { name: service.as_str().into(), meta: SmallMap::default(), content };
        self.config.insert_entry(Versioned { value, created: Index(0), modified: Index(0) });
    }
}

impl<'a> View<'a> {
    /// Returns the `service-traffic` entry of a service, if the caller may read that service.
    pub fn traffic_entry(self, service: &str) -> Option<&'a Versioned<ConfigEntry>> {
        let entry = self.state().config_entry(ConfigKind::ServiceTraffic, service)?;
        let owner = self.state().traffic_owner(&FoldedName::new(service))?;
        self.shows(self.authority().allows(Resource::Service, owner, Access::Read)).then_some(entry)
    }

    /// Returns the record with which a slice carries the rule of a service, if the caller may read that service.
    pub(super) fn traffic_record(self, service: &FoldedName) -> Option<SnapshotRecord> {
        let rule = self.state().traffic_rule(service.as_str())?;
        self.service(service.as_str())?;
        Some(SnapshotRecord::SliceTraffic(service.clone(), rule.clone()))
    }
}

#[cfg(test)]
mod tests;
