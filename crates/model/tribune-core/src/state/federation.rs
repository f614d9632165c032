//! The federation as part of the state: this datacenter's identity, the directory, and the primary.

use std::sync::Arc;

use smol_str::StrExt as _;

use super::State;
use super::catalog::StateChange;
use super::snapshot::SnapshotRecord;
use super::tables::PersistentMap;
use super::topic::Topic;
use crate::federation::{
    AclVersion, ClusterId, DATACENTERS_MAX, DatacenterEntry, DatacenterIdentity, FederationChange, InviterNames,
    Promotion, Restrictions, WanServer, WanServerStatus,
};
use crate::ids::{DatacenterName, Index};

/// What a datacenter has recorded about the federation. Empty until it first meets another datacenter.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FederationTable {
    pub(super) identity: Option<DatacenterIdentity>,
    pub(super) datacenters: PersistentMap<DatacenterName, DatacenterEntry>,
    pub(super) promotion: Option<Promotion>,
    pub(super) acl_origin: Option<ClusterId>,
    pub(super) acl_version: Option<AclVersion>,
    pub(super) restrictions: Arc<Restrictions>,
    pub(super) inviter: Option<Arc<InviterNames>>,
    pub(super) index: Index,
}

impl FederationTable {
    /// Returns the recorded identity of the datacenter `own`. A snapshot that is restored under another name has none.
    pub fn identity(&self, own: &DatacenterName) -> Option<&ClusterId> {
        self.identity.as_ref().filter(|identity| identity.datacenter == *own).map(|identity| &identity.cluster)
    }

    /// Returns the directory, ordered by name.
    pub fn datacenters(&self) -> impl Iterator<Item = &DatacenterEntry> {
        self.datacenters.values()
    }

    /// Returns one entry of the directory.
    pub fn datacenter(&self, name: &DatacenterName) -> Option<&DatacenterEntry> {
        self.datacenters.get(name)
    }

    /// Returns the datacenter that a failover names, unless an operator has removed it. One that is unknown may not
    /// have joined yet, and so may have instances.
    pub(crate) fn failover_target(&self, name: &str) -> Option<DatacenterName> {
        let name = DatacenterName::new(name.to_ascii_lowercase_smolstr()).ok()?;
        self.datacenter(&name).is_none_or(|entry| !entry.is_removed).then_some(name)
    }

    /// Returns whether an operator has drained a datacenter. A change of that touches [`Topic::Config`].
    pub fn is_drained(&self, name: &DatacenterName) -> bool {
        self.datacenter(name).is_some_and(|entry| entry.drain.is_drained())
    }

    /// Returns the restrictions. [`State::trust`] applies them.
    pub fn restrictions(&self) -> &Restrictions {
        &self.restrictions
    }

    /// Returns the DNS names of the latest invitation that had any.
    pub fn inviter(&self) -> Option<&InviterNames> {
        self.inviter.as_deref()
    }

    /// Returns the latest promotion.
    pub fn promotion(&self) -> Option<&Promotion> {
        self.promotion.as_ref()
    }

    /// Returns the record that makes `datacenter` the primary. `is_promoted` says that it is this one, and has been a
    /// secondary so far. Its ACL versions must then be newer than all that it has replicated.
    pub fn next_promotion(&self, datacenter: DatacenterName, is_promoted: bool) -> Promotion {
        let mut generation = self.promotion.as_ref().map_or(0, |promotion| promotion.generation);
        if is_promoted {
            let replicated = self.acl_version.as_ref().map_or(0, |version| version.generation);
            generation = generation.max(replicated).saturating_add(1);
        }
        Promotion { generation, datacenter }
    }

    /// Returns the cluster that first created the policies and global tokens, if recorded. See [`Promotion`].
    pub fn acl_origin(&self) -> Option<&ClusterId> {
        self.acl_origin.as_ref()
    }

    /// Returns the version that ACL replication last reached.
    pub fn acl_version(&self) -> Option<&AclVersion> {
        self.acl_version.as_ref()
    }

    /// Returns the primary datacenter: the promoted one, or else the configured one.
    pub fn primary<'a>(&'a self, configured: &'a DatacenterName) -> &'a DatacenterName {
        self.promotion.as_ref().map_or(configured, |promotion| &promotion.datacenter)
    }

    /// Completes the restore of a snapshot. The directory stays that of the running datacenter, so that a backup that is
    /// restored into a test cluster does not connect to production, and no removal, restriction, drain or promotion is
    /// undone.
    pub(super) fn take_over_from(&mut self, old: &Self, index: Index) {
        let archived = std::mem::replace(&mut self.datacenters, old.datacenters.clone());
        self.inviter = old.inviter.clone();
        self.merge_archived_bans(&archived, old);
        let archived_restrictions = std::mem::replace(&mut self.restrictions, old.restrictions.clone());
        Arc::make_mut(&mut self.restrictions).merge_archived(&archived_restrictions);

        let is_same_name =
            |new: &DatacenterIdentity| old.identity.as_ref().is_none_or(|it| it.datacenter == new.datacenter);
        let restored_identity = self.identity.take().filter(is_same_name);
        if let Some(own) = &restored_identity {
            // A rebuilt datacenter must not deny that the others exist. It gets their names, but nothing to connect to.
            for entry in archived.values() {
                if entry.exists() && entry.name != own.datacenter && old.datacenter(&entry.name).is_none() {
                    self.edit_entry(&entry.name, |unknown| unknown.is_awaited = true);
                }
            }
        }
        self.identity = restored_identity.or_else(|| old.identity.clone());
        self.acl_origin = self.acl_origin.take().or_else(|| old.acl_origin.clone());
        self.promotion = old.promotion.clone().or(self.promotion.take());

        if self.index.max(old.index) > Index(0) {
            self.index = index;
        }
    }

    /// Adds the bans of an archived directory, except that of the running datacenter `old` itself. Bans have no
    /// addresses. Without them, a datacenter that is rebuilt from its backup would admit everybody.
    fn merge_archived_bans(&mut self, archived: &PersistentMap<DatacenterName, DatacenterEntry>, old: &Self) {
        let is_own = |name: &DatacenterName| old.identity.as_ref().is_some_and(|it| it.datacenter == *name);
        for ban in archived.values().filter(|entry| entry.is_removed && !is_own(&entry.name)) {
            self.edit_entry(&ban.name, |entry| {
                if entry.term.accepts_archived(&ban.term) {
                    let term = entry.term.clone();
                    entry.merge(&DatacenterEntry { term, ..ban.clone() });
                }
            });
        }
    }

    /// Marks all servers of a datacenter as having left.
    pub(super) fn mark_servers_left(&mut self, datacenter: &DatacenterName) {
        let Some(entry) = self.datacenters.get_mut(datacenter) else { return };
        for (name, server) in entry.servers.clone() {
            entry.update_server(&name, WanServer { status: WanServerStatus::Left, ..server });
        }
    }

    pub(super) fn records(&self) -> impl Iterator<Item = SnapshotRecord> + '_ {
        let entries = self.datacenters().map(|entry| SnapshotRecord::Datacenter(Box::new(entry.clone())));
        let restrictions = Some(self.restrictions().clone()).filter(|it| *it != Restrictions::default());
        entries
            .chain(restrictions.map(SnapshotRecord::Restrictions))
            .chain(self.identity.iter().map(|identity| SnapshotRecord::Identity(Box::new(identity.clone()))))
            .chain(self.promotion.iter().map(|promotion| SnapshotRecord::Promotion(Box::new(promotion.clone()))))
            .chain(self.inviter().map(|inviter| SnapshotRecord::Inviter(Box::new(inviter.clone()))))
            .chain(self.acl_origin.iter().cloned().map(SnapshotRecord::AclOrigin))
            .chain(self.acl_version.iter().map(|version| SnapshotRecord::AclVersion(Box::new(version.clone()))))
    }

    fn identify(&mut self, identity: &DatacenterIdentity) {
        self.identity = Some(identity.clone());
        // These come from the snapshot of a datacenter with another name, whose federation may not be this one's.
        let awaited = self.datacenters().filter(|entry| entry.is_awaited);
        let names: Vec<DatacenterName> = awaited.map(|entry| entry.name.clone()).collect();
        for name in &names {
            self.edit_entry(name, |entry| entry.is_awaited = false);
        }
    }

    fn merge_entry(&mut self, other: &DatacenterEntry) {
        let is_own = self.identity(&other.name).is_some();
        self.edit_entry(&other.name, |entry| {
            let decided = entry.drain;
            entry.merge(other);
            if is_own {
                // Only this log decides on the drain. A server that refuted reports itself could be behind the log.
                entry.drain = decided.defend_against(entry.drain);
            }
        });
    }

    fn edit_entry(&mut self, name: &DatacenterName, edit: impl FnOnce(&mut DatacenterEntry)) {
        if self.datacenters.len() < DATACENTERS_MAX || self.datacenters.contains_key(name) {
            edit(self.datacenters.entry(name.clone()).or_insert_with(|| DatacenterEntry::new(name.clone())));
        }
    }
}

impl State {
    /// Returns what this datacenter has recorded about the federation.
    pub fn federation(&self) -> &FederationTable {
        &self.federation
    }

    /// Returns a number that is higher after each restore or quorum recovery of this datacenter, whose Raft cluster is
    /// `log`. A restore contributes its time, because it cannot know of other restores from the same backup.
    pub fn rebuild_number(&self, log: &ClusterId) -> u64 {
        self.restored().seconds.saturating_add(log.rebuild())
    }

    /// Returns the ID that the datacenter `own` presents to others. `log` is its Raft cluster, once it has one.
    ///
    /// The original cluster presents no number, as in earlier versions, until its own entry says that it needs one to
    /// win its name back from a rebuild. A cluster that has a number keeps it on the same terms. A new one for each
    /// restored snapshot would have the others refuse its requests until they have learned of it.
    pub fn presented_identity(&self, own: &DatacenterName, log: Option<ClusterId>) -> Option<ClusterId> {
        let Some(recorded) = self.federation.identity(own) else { return log };
        let Some(log) = log else { return Some(recorded.clone()) };

        if let Some(entry) = self.federation.datacenter(own)
            && let Some(described) = &entry.cluster
            && described.supersedes(recorded)
        {
            // After a rebuild or a quorum recovery, the entry still describes the previous Raft cluster.
            if entry.current_servers().any(|(_, server)| server.log_id.as_ref() == Some(&log)) {
                return Some(described.clone());
            }
        } else if *recorded == log {
            return Some(log);
        }
        Some(recorded.with_rebuild(self.rebuild_number(&log)))
    }

    /// Returns the version of the ACLs in this state, which must be that of the primary.
    pub fn acl_version_as_primary(&self, own: &DatacenterName) -> AclVersion {
        let generation = self.federation.promotion().map_or(0, |promotion| promotion.generation);
        AclVersion { generation, primary: own.clone(), index: self.index_of(&Topic::GlobalAcl) }
    }
}

impl StateChange<'_> {
    pub(super) fn change_federation(&mut self, change: &FederationChange) {
        let old = self.state.federation.clone();
        let table = &mut self.state.federation;
        match change {
            FederationChange::Identify(identity) if table.identity(&identity.datacenter).is_some() => {}
            FederationChange::Identify(identity) => table.identify(identity),
            FederationChange::Merge(entries) => entries.iter().for_each(|other| table.merge_entry(other)),
            FederationChange::Remove(datacenter) => table.edit_entry(datacenter, DatacenterEntry::remove),
            FederationChange::Admit { datacenter, until } => table.edit_entry(datacenter, |entry| entry.admit(*until)),
            FederationChange::Promote(promotion) => table.promotion = Some(promotion.clone()),
            FederationChange::SetInviter(inviter) => table.inviter = Some(Arc::new(inviter.clone())),
            FederationChange::SetAclOrigin(origin) => table.acl_origin = Some(origin.clone()),
            FederationChange::SetAclVersion(version) => table.acl_version = Some(version.clone()),
            FederationChange::Restrict { pattern, is_restricted } => {
                Arc::make_mut(&mut table.restrictions).set(pattern, *is_restricted);
            }
            FederationChange::MergeRestrictions(other) => Arc::make_mut(&mut table.restrictions).merge(other),
            FederationChange::Drain { datacenter, is_drained } => {
                table.edit_entry(datacenter, |entry| entry.drain = entry.drain.decide(*is_drained, self.index));
            }
        }
        for entry in table.datacenters() {
            if entry.drain.is_drained() != old.is_drained(&entry.name) {
                self.recorder.record_drain(entry);
                // Like a sameness group, a drain orders failovers, so the same readers and caches must notice it.
                self.touched.insert(Topic::Config);
            }
        }
        self.recorder.record_restrictions(&old.restrictions, &table.restrictions);
        if table.acl_origin != old.acl_origin {
            table.acl_version = None;
            self.state.acl.partial_version = None;
        }

        // A restriction changes what is exported, so it must raise the index that the blocking queries of its site see.
        if table.restrictions != old.restrictions {
            self.touched.insert(Topic::Config);
        }
        if *table != old {
            self.touched.insert(Topic::Federation);
        }
        self.revoke_invitations_of_removed(&old);
        self.revoke_kv_grants_of_removed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::{Change, RecordChange};
    use crate::command::Command;
    use crate::federation::DatacenterTrust;

    fn restricting(pattern: &str) -> FederationTable {
        let mut restrictions = Restrictions::default();
        restrictions.set(&pattern.into(), true);
        FederationTable { restrictions: Arc::new(restrictions), ..FederationTable::default() }
    }

    #[test]
    fn a_restore_keeps_the_restrictions_of_both_states() {
        let mut restored = restricting("earlier");
        restored.take_over_from(&restricting("later"), Index(9));
        assert!(restored.restrictions().contains("earlier") && restored.restrictions().contains("later"));
    }

    #[test]
    fn the_names_of_the_inviter_are_saved_but_not_restored_into_another_cluster() {
        let inviter = InviterNames { datacenter: DatacenterName::new("dc1").unwrap(), names: vec!["hub:8302".into()] };
        let mut state = State::default();
        state.apply(Index(1), &FederationChange::SetInviter(inviter.clone()).into());
        let invited = state.federation();
        assert!(invited.records().any(|record| matches!(record, SnapshotRecord::Inviter(saved) if *saved == inviter)));
        assert_eq!(restore(FederationTable::default(), invited).inviter(), Some(&inviter));
        assert_eq!(restore(invited.clone(), &FederationTable::default()).inviter(), None);
    }

    #[test]
    fn a_restriction_spares_the_primary() {
        let [own, primary, edge] = ["own", "dc1", "dc2"].map(|name| DatacenterName::new(name).unwrap());
        let state = State { federation: restricting("dc*"), ..State::default() };
        assert_eq!(state.trust(&primary, Some(&primary)), DatacenterTrust::Trusted);
        assert_eq!(state.trust(&edge, Some(&primary)), DatacenterTrust::Restricted);
        assert_eq!(state.trust(&own, Some(&primary)), DatacenterTrust::NotAdded);
    }

    #[test]
    fn neither_a_restore_nor_another_origin_changes_the_chosen_primary() {
        let choosing = |name: &str, generation| FederationTable {
            promotion: Some(Promotion { generation, datacenter: DatacenterName::new(name).unwrap() }),
            ..FederationTable::default()
        };
        let running = choosing("dc2", 1);
        assert_eq!(restore(choosing("dc3", 9), &running).promotion, running.promotion);
        assert_eq!(restore(running.clone(), &FederationTable::default()).promotion, running.promotion);

        let mut state = State { federation: running.clone(), ..State::default() };
        state.apply(Index(1), &FederationChange::SetAclOrigin(ClusterId("other".into())).into());
        assert_eq!(state.federation.promotion, running.promotion);
    }

    #[test]
    fn a_promotion_outranks_the_replicated_version() {
        let [own, primary] = ["own", "dc2"].map(|name| DatacenterName::new(name).unwrap());
        let version = AclVersion { generation: 4, primary, index: Index(9) };
        let table = FederationTable { acl_version: Some(version), ..FederationTable::default() };
        assert_eq!(table.next_promotion(own, true).generation, 5);
    }

    #[test]
    fn a_failover_skips_a_removed_datacenter_but_not_an_unknown_one() {
        let mut table = FederationTable::default();
        table.edit_entry(&DatacenterName::new("removed").unwrap(), DatacenterEntry::remove);
        assert_eq!(table.failover_target("Removed"), None);
        assert_eq!(table.failover_target("Unknown"), DatacenterName::new("unknown").ok());
    }

    #[test]
    fn a_restore_keeps_only_the_bans_of_other_datacenters_from_the_snapshot() {
        let name = |text: &str| DatacenterName::new(text).unwrap();
        let identity = DatacenterIdentity { datacenter: name("own"), cluster: ClusterId("one".into()) };
        let mut running = FederationTable { identity: Some(identity), ..FederationTable::default() };
        running.edit_entry(&name("removed-later"), DatacenterEntry::remove);
        let mut restored = FederationTable::default();
        restored.edit_entry(&name("removed-earlier"), DatacenterEntry::remove);
        restored.edit_entry(&name("own"), DatacenterEntry::remove);
        restored.edit_entry(&name("member"), |entry| entry.cluster = Some(ClusterId("two".into())));
        restored.take_over_from(&running, Index(9));
        let entries: Vec<_> = restored.datacenters().map(|entry| (entry.name.as_str(), entry.is_removed)).collect();
        assert_eq!(entries, [("removed-earlier", true), ("removed-later", true)]);
    }

    #[test]
    fn the_history_has_restrictions_and_their_lifting() {
        let mut state = State::default();
        for (is_restricted, what) in [(true, RecordChange::Added), (false, RecordChange::Removed)] {
            let command =
                Command::Federation(Box::new(FederationChange::Restrict { pattern: "edge".into(), is_restricted }));
            let expected =
                Change::Config { object: "restriction".into(), name: "edge".into(), what, value: None, previous: None };
            assert_eq!(state.apply(Index(state.index().0 + 1), &command).changes, [expected]);
        }
    }

    fn identity(name: &str) -> DatacenterIdentity {
        DatacenterIdentity { datacenter: DatacenterName::new(name).unwrap(), cluster: ClusterId(name.into()) }
    }

    fn member(name: &str) -> DatacenterEntry {
        let server = WanServer {
            version: 1,
            status: WanServerStatus::Alive,
            address: ([10, 0, 0, 1], 8302).into(),
            tags: Default::default(),
            via: Vec::new(),
            primary: None,
            is_primary_by_default: false,
            log_id: None,
        };
        let DatacenterIdentity { datacenter, cluster } = identity(name);
        DatacenterEntry {
            cluster: Some(cluster),
            servers: [("s1".into(), server)].into(),
            ..DatacenterEntry::new(datacenter)
        }
    }

    /// Returns the table of the first of these datacenters.
    fn federated(names: &[&str]) -> FederationTable {
        let mut table = FederationTable::default();
        table.identify(&identity(names[0]));
        for name in names {
            table.merge_entry(&member(name));
        }
        table
    }

    fn restore(mut archive: FederationTable, running: &FederationTable) -> FederationTable {
        archive.take_over_from(running, Index(9));
        archive
    }

    fn awaited(table: &FederationTable) -> Vec<&str> {
        table.datacenters().filter(|entry| entry.is_awaited).map(|entry| entry.name.as_str()).collect()
    }

    #[test]
    fn a_rebuilt_datacenter_awaits_the_others_until_they_join_or_are_removed() {
        let mut rebuilt = restore(federated(&["own", "a", "b"]), &FederationTable::default());
        assert_eq!(awaited(&rebuilt), ["a", "b"]);
        assert!(rebuilt.datacenters().all(|entry| entry.addresses().is_empty()));
        assert_eq!(awaited(&restore(rebuilt.clone(), &FederationTable::default())), ["a", "b"]);

        rebuilt.merge_entry(&member("a"));
        assert_eq!(awaited(&rebuilt), ["b"]);
        let mut removed = member("b");
        removed.remove();
        rebuilt.merge_entry(&removed);
        assert!(awaited(&rebuilt).is_empty());
        assert_eq!(restore(federated(&["own", "a", "b"]), &rebuilt).datacenters, rebuilt.datacenters);
    }

    #[test]
    fn a_rebuilt_datacenter_keeps_its_number_until_its_raft_cluster_changes() {
        let own = identity("own").datacenter;
        let presented = |state: &State, log: &str| state.presented_identity(&own, Some(ClusterId(log.into()))).unwrap();
        let mut state = State { federation: federated(&["own", "other"]), ..State::default() };
        state.restored.seconds = 100;
        assert_eq!(presented(&state, "own").0, "own");
        assert_eq!(presented(&state, "rebuilt").0, "own.100");

        let mut announced = DatacenterEntry { cluster: Some(presented(&state, "rebuilt")), ..member("own") };
        announced.servers.values_mut().for_each(|server| server.log_id = Some(ClusterId("rebuilt".into())));
        state.federation.merge_entry(&announced);
        state.restored.seconds = 200;
        assert_eq!(presented(&state, "rebuilt").0, "own.100", "a restored snapshot changes nothing");
        assert_eq!(presented(&state, "rebuilt.1").0, "own.201", "a quorum recovery does");
        assert_eq!(presented(&state, "rebuilt-again").0, "own.200");
    }

    #[test]
    fn a_datacenter_with_another_name_awaits_no_others() {
        assert!(awaited(&restore(federated(&["own", "a"]), &federated(&["test"]))).is_empty());
        let mut renamed = restore(federated(&["own", "a"]), &FederationTable::default());
        renamed.identify(&identity("test"));
        assert!(awaited(&renamed).is_empty());
    }

    #[test]
    fn a_drain_is_in_the_history_and_outlasts_restores_and_reports() {
        let own = identity("own").datacenter;
        let mut state = State { federation: federated(&["own"]), ..State::default() };
        for (index, is_drained, what) in
            [(Index(1), true, RecordChange::Added), (Index(2), false, RecordChange::Removed)]
        {
            let archive = state.federation.clone();
            let command = Command::from(FederationChange::Drain { datacenter: own.clone(), is_drained });
            let expected =
                Change::Config { object: "drain".into(), name: "own".into(), what, value: None, previous: None };
            assert_eq!(state.apply(index, &command).changes, [expected]);
            assert_eq!(state.index_of(&Topic::Config), index);
            assert_eq!(restore(archive, &state.federation).is_drained(&own), is_drained);

            let mut forged = state.federation.datacenter(&own).unwrap().clone();
            forged.drain = forged.drain.decide(!is_drained, Index(100));
            state.federation.merge_entry(&forged);
            assert_eq!(state.federation.is_drained(&own), is_drained);
            forged.merge(state.federation.datacenter(&own).unwrap());
            assert_eq!(forged.drain.is_drained(), is_drained, "the report is refuted");
        }
    }
}
