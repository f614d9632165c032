//! The table of enrolled hosts, which says which key owns a node name. Gossip alone changes nothing in it.
//!
//! ```text
//!                            ── leave, reap ─▶
//!   free ── enroll ─▶ present                   absent: no node, and a new host can take the name
//!                        │   ◀─ it registers ──    │
//!                        ╰── reset, expel, replace ┴─▶ free, with a tombstone
//! ```
//!
//! An absent host keeps its record and its token, so it returns without an operator. The tombstone keeps gossip and
//! restores from bringing a host back, and lets an operator expel it afterward.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::AclTable;
use crate::acl::{
    AclId, AclKey, AclObject, AclToken, EnrolledHost, FormerHost, HostChange, HostEnd, HostOperator, HostPublicKey,
    Invitation,
};
use crate::command::{DeregistrationTarget, Registration};
use crate::ids::{FoldedName, Index, NodeName};
use crate::state::catalog::{LIVENESS_CHECK, StateChange};
use crate::state::change_recorder::ChangeRecorder;
use crate::state::tables::PersistentMap;
use crate::state::{State, Topic};

/// Maximum number of tombstones, which take about 3 MB. The oldest is evicted first, and those of expelled hosts last.
pub(super) const FORMER_HOSTS_MAX: usize = 8192;

/// Maximum number of absent hosts, so that autoscaling does not pile them up. All hosts of the largest datacenter can be
/// absent at once.
pub(super) const ABSENT_HOSTS_MAX: usize = 8192;

/// The hosts of a datacenter.
#[derive(Debug, Clone, Default, PartialEq)]
pub(in crate::state) struct HostTable {
    pub(super) by_id: PersistentMap<AclId, EnrolledHost>,
    by_name: PersistentMap<FoldedName, AclId>,
    by_key: PersistentMap<HostPublicKey, AclId>,
    /// The operator of each host, by its own accessor ID.
    pub(super) operators: PersistentMap<AclId, Arc<HostOperator>>,
    pub(super) former: PersistentMap<FoldedName, FormerHost>,
    marks: HostTableMarks,
}

/// What the table of hosts remembers beyond its tombstones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostTableMarks {
    last_expulsion: Index,
    last_server_expulsion: Index,
    /// Whether a tombstone has been evicted. Any unknown host of an archive may then have been expelled.
    has_evicted: bool,
}

/// A part of the table of hosts in a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostTableRecord {
    /// A host.
    Enrolled(EnrolledHost),
    /// A tombstone.
    Former(FormerHost),
    /// The marks. Omitted if none is set.
    Marks(HostTableMarks),
}

impl AclTable {
    /// Returns the enrolled host with this ID, which is also the accessor ID of its token.
    pub fn host(&self, id: &AclId) -> Option<&EnrolledHost> {
        self.hosts.by_id.get(id)
    }

    /// Returns the host that owns this node name, ignoring case.
    pub fn host_named(&self, name: &str) -> Option<&EnrolledHost> {
        self.host(self.hosts.by_name.get(&FoldedName::new(name))?)
    }

    /// Returns the host that has this key.
    pub fn host_with_key(&self, key: &HostPublicKey) -> Option<&EnrolledHost> {
        self.host(self.hosts.by_key.get(key)?)
    }

    /// Returns whether this is the key of a host that was expelled or replaced. It scans the tombstones.
    pub(super) fn is_key_revoked(&self, key: &HostPublicKey) -> bool {
        self.hosts.former.values().any(|former| former.end != HostEnd::Retired && former.host.key == *key)
    }

    /// Returns whether this is the accessor ID of a host's operator, whose token can be neither changed nor deleted.
    pub fn is_host_operator(&self, accessor: &AclId) -> bool {
        self.hosts.operators.contains_key(accessor)
    }

    /// Returns all enrolled hosts, including the absent ones, ordered by ID.
    pub fn hosts(&self) -> impl Iterator<Item = &EnrolledHost> {
        self.hosts.by_id.values()
    }

    /// Returns the last host that has lost this name. The name may have a new holder.
    pub fn former_host(&self, name: &str) -> Option<&FormerHost> {
        self.hosts.former.get(&FoldedName::new(name))
    }

    /// Returns the host that owns this name, or else the last one that did.
    pub fn last_host_named(&self, name: &str) -> Option<&EnrolledHost> {
        self.host_named(name).or_else(|| self.former_host(name).map(|former| &former.host))
    }

    /// Returns whether the last holder of this name was a server that has been expelled.
    pub fn is_expelled_server(&self, name: &str) -> bool {
        let is_expelled = |former: &FormerHost| former.host.is_server && former.end == HostEnd::Expelled;
        self.former_host(name).is_some_and(is_expelled) && !self.host_named(name).is_some_and(|host| host.is_server)
    }

    /// Returns the index of the last expulsion, or 0 if there was none. A restore does not change it.
    pub fn last_expulsion(&self) -> Index {
        self.hosts.marks.last_expulsion
    }

    /// Like [`Self::last_expulsion`], but only for servers.
    pub fn last_server_expulsion(&self) -> Index {
        self.hosts.marks.last_server_expulsion
    }
}

impl HostTable {
    pub(in crate::state) fn records(&self) -> impl Iterator<Item = HostTableRecord> + '_ {
        let enrolled = self.by_id.values().cloned().map(HostTableRecord::Enrolled);
        let former = self.former.values().cloned().map(HostTableRecord::Former);
        let marks = (self.marks != HostTableMarks::default()).then_some(HostTableRecord::Marks(self.marks));
        enrolled.chain(former).chain(marks)
    }

    pub(in crate::state) fn insert_record(&mut self, record: HostTableRecord) {
        match record {
            HostTableRecord::Enrolled(host) => self.insert(host),
            HostTableRecord::Former(former) => self.insert_former(former),
            HostTableRecord::Marks(marks) => self.marks = marks,
        }
    }

    /// Removes the tombstones of these hosts.
    pub(super) fn forget_tombstones(&mut self, ids: &[AclId]) {
        let forgotten = self.former.values().filter(|former| ids.contains(&former.host.id));
        let names: Vec<FoldedName> = forgotten.map(|former| former.host.node.folded()).collect();
        for name in &names {
            self.former.remove(name);
        }
    }

    fn insert(&mut self, host: EnrolledHost) {
        self.operators.insert(HostOperator::accessor_of(&host.id), Arc::new(HostOperator::of(&host)));
        self.by_name.insert(host.node.folded(), host.id.clone());
        self.by_key.insert(host.key.clone(), host.id.clone());
        self.by_id.insert(host.id.clone(), host);
    }

    fn remove(&mut self, id: &AclId) -> Option<EnrolledHost> {
        let host = self.by_id.remove(id)?;
        self.operators.remove(&HostOperator::accessor_of(id));
        self.by_name.remove(&host.node.folded());
        self.by_key.remove(&host.key);
        Some(host)
    }

    fn insert_former(&mut self, former: FormerHost) {
        self.former.insert(former.host.node.folded(), former);
        if self.former.len() <= FORMER_HOSTS_MAX {
            return;
        }
        let oldest = self.former.values().min_by_key(|former| (former.end == HostEnd::Expelled, former.ended));
        if let Some(name) = oldest.map(|former| former.host.node.folded()) {
            self.former.remove(&name);
            self.marks.has_evicted = true;
        }
    }
}

impl State {
    /// Returns whether a host has left or was given up for lost, and has no node. Its name is then free.
    pub fn is_host_absent(&self, host: &EnrolledHost) -> bool {
        host.absent_since.is_some() && !self.nodes.contains_key(&host.node.folded())
    }

    /// Returns whether this is the leader's registration of a gossip member that would create the node of a former
    /// host. That host may still gossip, whereas a new holder of the name creates its node with its token.
    pub(in crate::state) fn revives_former_host(&self, registration: &Registration) -> bool {
        let name = &registration.node.name;
        registration.skip_node_update
            && registration.checks.iter().any(|check| check.id.as_str() == LIVENESS_CHECK)
            && self.acl.former_host(name.as_str()).is_some()
            && !self.nodes.contains_key(&name.folded())
    }

    /// Completes a restore at `index`. The running datacenter decides about every name that it has known. The archive
    /// adds only the client hosts with other names, which a rebuilt datacenter needs.
    pub(in crate::state) fn keep_hosts_of(&mut self, running: &AclTable, index: Index) {
        let archived = std::mem::replace(&mut self.acl.hosts, running.hosts.clone());
        let mut stale_nodes = Vec::new();
        for host in archived.by_id.values().filter(|host| running.host(&host.id).is_none()) {
            let has_ended = running.hosts.marks.has_evicted
                || running.last_host_named(host.node.as_str()).is_some()
                || running.host_with_key(&host.key).is_some();
            if has_ended {
                stale_nodes.push(host.node.folded());
            }
            // With its key, a lost server could fetch the signing key of the rebuilt datacenter.
            if has_ended || host.is_server {
                self.acl.remove_object(&AclKey::Token(host.id.clone()));
            } else {
                self.acl.hosts.insert(host.clone());
            }
        }

        for host in running.hosts() {
            if let Some(token) = running.object(&AclKey::Token(host.id.clone())) {
                self.acl.insert_object(token.clone());
            }
            // An archive without hosts, such as one of Consul, describes these same machines before they enrolled.
            if !archived.by_id.is_empty() && !archived.by_id.contains_key(&host.id) {
                stale_nodes.push(host.node.folded());
            }
        }

        self.acl.hosts.marks.has_evicted |= archived.marks.has_evicted;
        let mut change = StateChange::new(self, index, ChangeRecorder::default());
        for former in archived.former.values() {
            // A rebuilt datacenter may have taken this host from an older archive.
            change.end_host(&former.host.id, former.end);
            if running.former_host(former.host.node.as_str()).is_none() {
                change.state.acl.hosts.insert_former(former.clone());
            }
        }
        for name in &stale_nodes {
            change.clear_node(name);
        }
        change.finish();
    }
}

impl StateChange<'_> {
    pub(super) fn change_hosts(&mut self, change: &HostChange) {
        match change {
            HostChange::AddFirstServer { node, datacenter, credential, now } => {
                if self.state.acl.last_host_named(node.as_str()).is_some() {
                    return;
                }
                let host = EnrolledHost::new_server(node, &credential.key, self.index);
                self.add_host(host.token(datacenter, credential.token, *now), host);
            }
            HostChange::Expel { node, keeps_invitation } => self.expel_host(node, *keeps_invitation),
            HostChange::Leave(node) => {
                let Some(id) = self.state.acl.hosts.by_name.get(&node.folded()).cloned() else { return };
                self.mark_absent(&id);
                self.limit_absent_hosts();
            }
            HostChange::Reap(ids) => {
                for id in ids {
                    let Some(name) = self.state.acl.host(id).map(|host| host.node.folded()) else { continue };
                    self.mark_absent(id);
                    self.clear_node(&name);
                }
                self.limit_absent_hosts();
            }
            HostChange::Retire(id) => self.end_host(id, HostEnd::Retired),
        }
    }

    /// Stores a host with its token, in place of its own earlier enrollment if it has one.
    pub(super) fn add_host(&mut self, token: AclToken, host: EnrolledHost) {
        if let Some(earlier) = self.state.acl.hosts.by_name.get(&host.node.folded()).cloned() {
            self.state.acl.hosts.remove(&earlier);
            self.remove_acl_object(&AclKey::Token(earlier));
        }
        self.put_acl_object(&AclObject::Token(token));
        self.state.acl.hosts.insert(host);
    }

    /// Takes a name from whoever has it, so that its next holder starts with an empty node.
    pub(super) fn vacate_name(&mut self, name: &FoldedName) {
        if let Some(holder) = self.state.acl.hosts.by_name.get(name).cloned() {
            self.end_host(&holder, HostEnd::Revoked);
        }
        self.clear_node(name);
    }

    /// Deletes the record, the token and the node of a host. Does nothing if `id` is not that of a host.
    pub(super) fn end_host(&mut self, id: &AclId, end: HostEnd) {
        let Some(host) = self.state.acl.hosts.remove(id) else { return };
        self.remove_acl_object(&AclKey::Token(id.clone()));
        self.clear_node(&host.node.folded());
        self.state.acl.hosts.insert_former(FormerHost { host, end, ended: self.index });
    }

    /// Removes a node and forgets its address, which would otherwise keep its claim to the name in gossip.
    fn clear_node(&mut self, name: &FoldedName) {
        self.deregister(name, &DeregistrationTarget::Node);
        self.state.departed_nodes.remove(name);
    }

    fn expel_host(&mut self, node: &NodeName, keeps_invitation: bool) {
        let Some(host) = self.state.acl.last_host_named(node.as_str()).cloned() else { return };
        let invitation = host.invitation.as_ref().and_then(|id| self.state.acl.invitation(id)).cloned();
        if let Some(invitation) = invitation
            && invitation.uses < invitation.uses_max
            && !keeps_invitation
        {
            self.put_acl_object(&AclObject::Invitation(Invitation { is_revoked: true, ..invitation }));
        }

        let former = self.state.acl.former_host(node.as_str());
        if former.is_some_and(|former| former.host.id == host.id && former.end == HostEnd::Expelled) {
            return;
        }
        if host.is_server && !keeps_invitation {
            // A server can create invitations, and sees the secret of each one that is presented to it.
            let open = self.state.acl.invitations().filter(|it| it.uses < it.uses_max && !it.is_revoked);
            for invitation in open.cloned().collect::<Vec<_>>() {
                self.put_acl_object(&AclObject::Invitation(Invitation { is_revoked: true, ..invitation }));
            }
        }
        self.end_host(&host.id, HostEnd::Expelled);
        let hosts = &mut self.state.acl.hosts;
        hosts.marks.last_expulsion = self.index;
        if host.is_server {
            hosts.marks.last_server_expulsion = self.index;
        }
        // A host that was reset already has a tombstone with another reason.
        hosts.insert_former(FormerHost { host, end: HostEnd::Expelled, ended: self.index });
        self.touched.insert(Topic::Acl);
    }

    fn mark_absent(&mut self, id: &AclId) {
        if let Some(host) = self.state.acl.host(id).filter(|host| host.absent_since.is_none()).cloned() {
            self.state.acl.hosts.insert(EnrolledHost { absent_since: Some(self.index), ..host });
            self.touched.insert(Topic::Acl);
        }
    }

    /// Notes that the agent with this name has registered its node.
    pub(in crate::state) fn mark_present(&mut self, name: &NodeName) {
        let absent = self.state.acl.host_named(name.as_str()).filter(|host| host.absent_since.is_some());
        if let Some(host) = absent.cloned() {
            let present = EnrolledHost { absent_since: None, ..host.clone() };
            self.recorder.record_host(Some(&host), Some(&present), None);
            self.state.acl.hosts.insert(present);
            self.touched.insert(Topic::Acl);
        }
    }

    /// Retires the hosts that have been absent the longest, if there are too many.
    fn limit_absent_hosts(&mut self) {
        let absent = self.state.acl.hosts().filter(|host| self.state.is_host_absent(host));
        let mut absent: Vec<_> = absent.map(|host| (host.absent_since, host.id.clone())).collect();
        absent.sort();
        absent.truncate(absent.len().saturating_sub(ABSENT_HOSTS_MAX));
        for (_, id) in absent {
            self.end_host(&id, HostEnd::Retired);
        }
    }
}
