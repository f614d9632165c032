//! Compares the settings of two states for the history: those that no table records as it writes them.
//!
//! A setting has changed if its description has, so progress that it stores, such as the position of a copy or the
//! servers of a datacenter, leaves no entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::ordmap::DiffItem;

use crate::autopilot;
use crate::change::{RecordChange, SettingKind};
use crate::duration::GoDuration;
use crate::federation::{DatacenterEntry, InviterNames, Promotion};
use crate::kv_replication::{KvGrant, KvSubscription};
use crate::state::State;
use crate::state::change_recorder::ChangeRecorder;
use crate::state::definition_text::DefinitionText;
use crate::state::tables::PersistentMap;
use crate::takeover::TakeoverState;

impl State {
    /// Records how the settings of this state differ from those of `old`.
    pub(in crate::state) fn compare_settings(&self, old: &Self, recorder: &mut ChangeRecorder) {
        let both = [old, self];
        let autopilot = both.map(|state| state.autopilot.as_ref().map(|stored| describe_autopilot(&stored.value)));
        recorder.record_setting(SettingKind::Autopilot, "settings", autopilot);
        let takeover = both.map(|state| (state.takeover.version > 0).then(|| describe_takeover(state.takeover)));
        recorder.record_setting(SettingKind::Takeover, "state", takeover);
        if old.backup_secret != self.backup_secret {
            recorder.record_backup_secret();
        }
        self.compare_federation(old, recorder);
        if !Arc::ptr_eq(&old.kv_replication, &self.kv_replication) {
            self.compare_kv_replication(old, recorder);
        }
        self.acl.compare_hosts(&old.acl, recorder);
    }

    fn compare_federation(&self, old: &Self, recorder: &mut ChangeRecorder) {
        for (name, entries) in differing_entries(&old.federation.datacenters, &self.federation.datacenters) {
            let [previous, value] = entries.map(|entry| entry.and_then(describe_datacenter));
            // A removed datacenter keeps its entry, as a ban.
            let [was_there, is_there] = entries.map(|entry| entry.is_some_and(is_listed));
            let what = match (was_there, is_there) {
                (false, true) => RecordChange::Added,
                (true, true) => RecordChange::Changed,
                (_, false) => RecordChange::Removed,
            };
            recorder.record_setting_as(SettingKind::Datacenter, name.as_str(), what, [previous, value]);
        }

        let both = [&old.federation, &self.federation];
        if let Some(promotion) = self.federation.promotion().or(old.federation.promotion()) {
            let versions = both.map(|table| table.promotion().map(describe_promotion));
            recorder.record_setting(SettingKind::Promotion, promotion.datacenter.as_str(), versions);
        }
        if let Some(inviter) = self.federation.inviter().or(old.federation.inviter()) {
            let versions = both.map(|table| table.inviter().map(describe_inviter));
            recorder.record_setting(SettingKind::Inviter, inviter.datacenter.as_str(), versions);
        }
    }

    fn compare_kv_replication(&self, old: &Self, recorder: &mut ChangeRecorder) {
        let [from, to] = [old, self].map(|state| state.kv_grants().collect::<BTreeSet<_>>());
        for grant in from.symmetric_difference(&to) {
            let versions = [&from, &to].map(|grants| grants.get(grant).map(|grant| describe_grant(grant)));
            recorder.record_setting(SettingKind::KvGrant, grant.prefix.as_str(), versions);
        }

        let [from, to] = [old, self].map(|state| {
            state.kv_copies().map(|copy| (&copy.subscription.prefix, &copy.subscription)).collect::<BTreeMap<_, _>>()
        });
        for prefix in from.keys().chain(to.keys()).collect::<BTreeSet<_>>() {
            let versions = [&from, &to].map(|copies| copies.get(prefix).map(|copy| describe_subscription(copy)));
            recorder.record_setting(SettingKind::KvCopy, prefix.as_str(), versions);
        }
    }
}

/// Returns the keys whose values differ, each with its old and its new value. Shared parts of the maps are skipped.
pub(in crate::state) fn differing_entries<'a, K: Ord + Clone, V: PartialEq + Clone>(
    old: &'a PersistentMap<K, V>,
    new: &'a PersistentMap<K, V>,
) -> impl Iterator<Item = (&'a K, [Option<&'a V>; 2])> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(key, new) => (key, [None, Some(new)]),
        DiffItem::Update { old: (_, old), new: (key, new) } => (key, [Some(old), Some(new)]),
        DiffItem::Remove(key, old) => (key, [Some(old), None]),
    })
}

fn describe_autopilot(config: &autopilot::Config) -> DefinitionText {
    let autopilot::Config {
        cleanup_dead_servers,
        last_contact_threshold,
        max_trailing_logs,
        min_quorum,
        server_stabilization_time,
        redundancy_zone_tag,
        disable_upgrade_migration,
        upgrade_version_tag,
    } = config;
    let mut text = DefinitionText::default();
    text.add_value("cleanup dead servers", cleanup_dead_servers);
    text.add("last contact threshold", &GoDuration::text_of(Some(*last_contact_threshold)));
    text.add_value("max trailing logs", max_trailing_logs).add_value("min quorum", min_quorum);
    text.add("server stabilization time", &GoDuration::text_of(Some(*server_stabilization_time)));
    text.add("redundancy zone tag", redundancy_zone_tag).add("upgrade version tag", upgrade_version_tag);
    text.add_flag("disable upgrade migration", *disable_upgrade_migration);
    text
}

fn describe_takeover(state: TakeoverState) -> DefinitionText {
    let TakeoverState { version: _, registry, is_paused, is_idle, is_finished } = state;
    let mut text = DefinitionText::default();
    text.add_value("in charge", registry).add_flag("paused", is_paused);
    text.add_flag("Tribune idle", is_idle).add_flag("finished", is_finished);
    text
}

fn is_listed(entry: &DatacenterEntry) -> bool {
    !entry.is_removed && (entry.exists() || entry.open_until.is_some())
}

/// Returns `None` for an entry that says nothing about its name yet.
fn describe_datacenter(entry: &DatacenterEntry) -> Option<DefinitionText> {
    let mut text = DefinitionText::default();
    text.add_flag("member", entry.is_member()).add_flag("awaited", entry.is_awaited);
    text.add_flag("banned", entry.is_removed);
    if let Some(until) = entry.open_until {
        text.add_value("open to a new cluster until (Unix time)", until.0 / 1000);
    }
    if text == DefinitionText::default() {
        return None;
    }
    text.add("cluster", entry.cluster.as_ref().map_or("", |cluster| &cluster.0));
    Some(text)
}

fn describe_promotion(Promotion { generation, datacenter }: &Promotion) -> DefinitionText {
    let mut text = DefinitionText::default();
    text.add("primary", datacenter.as_str()).add_value("generation", generation);
    text
}

fn describe_inviter(InviterNames { datacenter, names }: &InviterNames) -> DefinitionText {
    let mut text = DefinitionText::default();
    text.add("datacenter", datacenter.as_str()).add("servers", &names.join(", "));
    text
}

fn describe_grant(KvGrant { prefix: _, to }: &KvGrant) -> DefinitionText {
    let mut text = DefinitionText::default();
    text.add("to", to.as_str());
    text
}

fn describe_subscription(KvSubscription { prefix: _, source, origin, bytes_max }: &KvSubscription) -> DefinitionText {
    let mut text = DefinitionText::default();
    text.add("from", source.as_str()).add_value("max bytes", bytes_max).add("origin", &format!("{:016x}", origin.0));
    text
}
