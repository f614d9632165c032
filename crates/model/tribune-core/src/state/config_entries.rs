//! The configuration entries as part of the state.

use super::State;
use super::catalog::StateChange;
use super::measured_map::MeasuredMap;
use super::snapshot::SnapshotRecord;
use super::topic::Topic;
use crate::config_entry::{
    CONFIG_ENTRIES_MAX, ConfigChange, ConfigContent, ConfigEntry, ConfigKind, ConfigRefusal, ExportedServices,
    SamenessGroup, TRAFFIC_RULES_MAX,
};
use crate::federation::DatacenterEntry;
use crate::ids::{DatacenterName, FoldedName, Index};
use crate::model::Versioned;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ConfigTable {
    pub(super) entries: MeasuredMap<(ConfigKind, FoldedName), Versioned<ConfigEntry>>,
    /// The index of [`Topic::Config`].
    pub(super) index: Index,
    /// The index of [`Topic::Traffic`].
    pub(super) traffic_index: Index,
}

impl ConfigTable {
    pub(super) fn insert_entry(&mut self, entry: Versioned<ConfigEntry>) {
        self.entries.insert((entry.value.kind(), FoldedName::new(&entry.value.name)), entry);
    }

    /// Fails if there is no room for another entry of this kind.
    fn require_room(&self, kind: ConfigKind) -> Result<(), ConfigRefusal> {
        // The rules sort last.
        let others = self.entries.keys().take_while(|(kind, _)| *kind != ConfigKind::ServiceTraffic).count();
        let (count, count_max, refusal) = match kind {
            ConfigKind::ServiceTraffic => (self.entries.len() - others, TRAFFIC_RULES_MAX, ConfigRefusal::TooManyRules),
            ConfigKind::SamenessGroup | ConfigKind::ExportedServices => {
                (others, CONFIG_ENTRIES_MAX, ConfigRefusal::TooMany)
            }
        };
        if count < count_max { Ok(()) } else { Err(refusal) }
    }
}

impl State {
    /// Returns the configuration entries of one kind, ordered by folded name.
    pub fn config_entries(&self, kind: ConfigKind) -> impl Iterator<Item = &Versioned<ConfigEntry>> {
        let from_kind = self.config.entries.range((kind, FoldedName::new(""))..);
        from_kind.map(|(_, entry)| entry).take_while(move |entry| entry.value.kind() == kind)
    }

    /// Returns one configuration entry.
    pub fn config_entry(&self, kind: ConfigKind, name: &str) -> Option<&Versioned<ConfigEntry>> {
        self.config.entries.get(&(kind, FoldedName::new(name)))
    }

    /// Returns what a client agent of the datacenter `own` needs to decide whether local instances end a lookup: the
    /// default failover group, and the drain of `own`.
    pub fn failover_records(&self, own: &DatacenterName) -> Vec<SnapshotRecord> {
        let Some(group) = self.default_failover_group() else { return Vec::new() };
        let mut records = vec![SnapshotRecord::ConfigEntry(Box::new(group.clone()))];
        if let Some(entry) = self.federation.datacenter(own).filter(|entry| entry.drain.is_drained()) {
            let drained = DatacenterEntry { drain: entry.drain, ..DatacenterEntry::new(own.clone()) };
            records.push(SnapshotRecord::Datacenter(Box::new(drained)));
        }
        records
    }

    /// Returns the sameness group with this name.
    pub fn sameness_group(&self, name: &str) -> Option<&SamenessGroup> {
        self.config_entry(ConfigKind::SamenessGroup, name)?.value.as_sameness_group()
    }

    /// Returns the entry of the sameness group that sets `DefaultForFailover`.
    pub fn default_failover_group(&self) -> Option<&Versioned<ConfigEntry>> {
        self.config_entries(ConfigKind::SamenessGroup).find(|entry| is_default_group(&entry.value))
    }

    /// Returns the `exported-services` entry. There is at most one, because its name must be `default`.
    pub fn exported_services(&self) -> Option<&ExportedServices> {
        self.config_entries(ConfigKind::ExportedServices).find_map(|entry| match &entry.value.content {
            ConfigContent::ExportedServices(exports) => Some(exports),
            ConfigContent::SamenessGroup(_) | ConfigContent::ServiceTraffic(_) => None,
        })
    }
}

impl StateChange<'_> {
    pub(super) fn change_config(&mut self, change: &ConfigChange) -> Result<(), ConfigRefusal> {
        let (key, new, expected) = match change {
            ConfigChange::Put { entry, expected } => {
                ((entry.kind(), FoldedName::new(&entry.name)), Some(entry), expected)
            }
            ConfigChange::Delete { kind, name, expected } => ((*kind, name.clone()), None, expected),
        };
        let old = self.state.config.entries.get(&key);
        if expected.is_some_and(|expected| expected != old.map_or(Index(0), |old| old.modified)) {
            return Err(ConfigRefusal::Modified);
        }

        if old.map(|old| &old.value) == new {
            return Ok(());
        }

        match new {
            Some(entry) => {
                let default = self.state.default_failover_group().filter(|group| Some(*group) != old);
                if let Some(taken) = default
                    && is_default_group(entry)
                {
                    return Err(ConfigRefusal::DefaultTaken(taken.value.name.clone()));
                }
                if old.is_none() {
                    self.state.config.require_room(entry.kind())?;
                }
                let created = old.map_or(self.index, |old| old.created);
                self.recorder.record_config(old.map(|old| &old.value), new);
                self.state.config.insert_entry(Versioned { value: entry.clone(), created, modified: self.index });
            }
            None => {
                self.recorder.record_config(old.map(|old| &old.value), None);
                self.state.config.entries.remove(&key);
            }
        }

        let (kind, name) = key;
        self.touched.insert(kind.topic());
        if kind == ConfigKind::ServiceTraffic {
            self.touched.extend(self.state.journal_traffic_change(self.state.index, &name));
        }
        Ok(())
    }
}

impl ConfigKind {
    /// Returns the topic that covers all entries of this kind.
    pub fn topic(self) -> Topic {
        match self {
            Self::SamenessGroup | Self::ExportedServices => Topic::Config,
            Self::ServiceTraffic => Topic::Traffic,
        }
    }
}

fn is_default_group(entry: &ConfigEntry) -> bool {
    entry.as_sameness_group().is_some_and(|group| group.is_default_for_failover)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::Authority;
    use crate::change::{Change, RecordChange};
    use crate::command::{Command, CommandOutcome, CommandRefusal};
    use crate::model::SmallMap;
    use crate::state::{SliceCursor, SliceQuery, SliceReplica};

    fn put(name: &str, is_default_for_failover: bool, expected: Option<u64>) -> ConfigChange {
        let group = SamenessGroup { is_default_for_failover, includes_local: true, members: Vec::new() };
        let content = ConfigContent::SamenessGroup(group);
        let entry = ConfigEntry { name: name.into(), meta: SmallMap::default(), content };
        ConfigChange::Put { entry, expected: expected.map(Index) }
    }

    fn delete(name: &str, expected: Option<u64>) -> ConfigChange {
        let kind = ConfigKind::SamenessGroup;
        let name = FoldedName::new(name);
        ConfigChange::Delete { kind, name, expected: expected.map(Index) }
    }

    /// Applies a change at the next index and returns why it was rejected.
    fn apply(state: &mut State, change: ConfigChange) -> Option<ConfigRefusal> {
        let outcome = state.apply(Index(state.index().0 + 1), &Command::Config(Box::new(change))).outcome;
        if let CommandOutcome::Refused(CommandRefusal::Config(refusal)) = outcome { Some(refusal) } else { None }
    }

    #[test]
    fn the_index_rises_only_when_an_entry_changes() {
        let mut state = State::default();
        let changes = [put("a", false, None), put("a", false, None), delete("b", None), put("A", true, None)];
        for (change, index) in changes.into_iter().zip([1, 1, 1, 4]) {
            assert_eq!((apply(&mut state, change), state.index_of(&Topic::Config)), (None, Index(index)));
        }
        let stored = state.config_entry(ConfigKind::SamenessGroup, "a").unwrap();
        assert_eq!((stored.created, stored.modified), (Index(1), Index(4)));
        assert_eq!((apply(&mut state, delete("A", None)), state.index_of(&Topic::Config)), (None, Index(5)));
        assert_eq!(state.sameness_group("a"), None);
    }

    #[test]
    fn compare_and_set_needs_the_modify_index() {
        let mut state = State::default();
        assert_eq!(apply(&mut state, put("a", false, Some(0))), None);
        for change in [put("a", false, Some(0)), put("a", true, Some(2)), put("b", true, Some(1)), delete("a", Some(2))]
        {
            assert_eq!(apply(&mut state, change), Some(ConfigRefusal::Modified));
        }
        assert_eq!(apply(&mut state, delete("a", Some(1))), None);
    }

    #[test]
    fn only_one_group_is_the_default() {
        let mut state = State::default();
        assert_eq!(apply(&mut state, put("a", true, None)), None);
        assert_eq!(apply(&mut state, put("b", true, None)), Some(ConfigRefusal::DefaultTaken("a".into())));
        for change in [put("A", true, None), put("a", false, None), put("b", true, None)] {
            assert_eq!(apply(&mut state, change), None);
        }
        assert_eq!(state.default_failover_group().unwrap().value.name, "b");
    }

    #[test]
    fn a_full_table_accepts_only_updates() {
        let mut state = State::default();
        for number in 0..CONFIG_ENTRIES_MAX {
            assert_eq!(apply(&mut state, put(&number.to_string(), false, None)), None);
        }
        assert_eq!(apply(&mut state, put("new", false, None)), Some(ConfigRefusal::TooMany));
        assert_eq!(apply(&mut state, put("0", true, None)), None);
    }

    #[test]
    fn the_history_has_each_effective_change_and_those_of_a_restore() {
        let actions = |changes: Vec<Change>| -> Vec<RecordChange> {
            let action = |change| if let Change::Config { what, .. } = change { Some(what) } else { None };
            changes.into_iter().filter_map(action).collect()
        };
        let mut state = State::default();
        for (change, expected) in [
            (put("a", false, None), vec![RecordChange::Added]),
            (put("a", false, None), vec![]),
            (put("a", true, None), vec![RecordChange::Changed]),
            (put("b", true, None), vec![]),
            (delete("a", None), vec![RecordChange::Removed]),
        ] {
            let before = state.clone();
            let effect = state.apply(Index(state.index().0 + 1), &Command::Config(Box::new(change)));
            assert_eq!(actions(effect.changes), expected);
            assert_eq!(actions(state.changes_since(&before)), expected);
        }
    }

    #[test]
    fn the_slice_of_a_client_agent_follows_a_drain() {
        let topic = Topic::Service(FoldedName::new("web"));
        let mut replica = SliceReplica::default();
        let own = DatacenterName::new("dc1").unwrap();
        let mut state = State::default();
        assert_eq!(apply(&mut state, put("a", true, None)), None);
        for is_drained in [true, false] {
            let change = crate::federation::FederationChange::Drain { datacenter: own.clone(), is_drained };
            state.apply(Index(state.index().0 + 1), &change.into());
            let cursor = SliceCursor { position: replica.position().cloned(), ..SliceCursor::default() };
            let mut changes = state.view(&Authority::Unrestricted).slice_changes(SliceQuery::new(&topic, &cursor));
            changes.records.extend(state.failover_records(&own));
            replica = replica.apply(&topic, changes).unwrap();
            assert_eq!(replica.state().default_failover_group(), state.default_failover_group());
            assert_eq!(replica.state().federation().is_drained(&own), is_drained);
        }
    }
}
