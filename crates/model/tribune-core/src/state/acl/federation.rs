//! The part of the ACL state that concerns other datacenters: which ones are admitted, and whether the secrets of
//! global tokens are stored as hashes.

use super::AclTable;
use crate::acl::{AclId, AclKey, AclObject, AclRefusal, DatacenterAdmission};
use crate::federation::{DatacenterTrust, Restrictions};
use crate::ids::{DatacenterName, Index};
use crate::model::Versioned;
use crate::state::State;
use crate::state::catalog::StateChange;
use crate::state::topic::Topic;

impl State {
    /// Returns the trust level of a datacenter. `acl_primary` is the configured primary datacenter, or `None` if ACLs
    /// are disabled on this server.
    pub fn trust(&self, name: &DatacenterName, acl_primary: Option<&DatacenterName>) -> DatacenterTrust {
        self.trust_under(self.federation().restrictions(), name, acl_primary)
    }

    /// Like [`State::trust`], with other restrictions than the recorded ones. None applies to the primary, so that a
    /// secondary cannot preempt its own restriction by restricting the primary.
    pub fn trust_under(
        &self,
        restrictions: &Restrictions,
        name: &DatacenterName,
        acl_primary: Option<&DatacenterName>,
    ) -> DatacenterTrust {
        let is_pending = |admission: &DatacenterAdmission| admission.restriction_version > restrictions.version(name);
        let is_restricted = restrictions.covers(name) || self.acl.admission(name).is_some_and(is_pending);
        if is_restricted && acl_primary.is_none_or(|it| self.federation().primary(it) != name) {
            DatacenterTrust::Restricted
        } else if self.is_admitted(name, acl_primary) {
            DatacenterTrust::Trusted
        } else {
            DatacenterTrust::NotAdded
        }
    }

    /// Returns whether a datacenter is admitted or needs no admission. It may still be restricted.
    ///
    /// With ACLs enabled, every datacenter except the primary needs an admission. The state cannot tell whether they
    /// are enabled: it has no ACL data before the first replication, or after some restores. With ACLs disabled,
    /// existing admissions still apply, because other servers may enforce the tokens that pass through this one.
    pub fn is_admitted(&self, datacenter: &DatacenterName, acl_primary: Option<&DatacenterName>) -> bool {
        let needs_no_admission = match acl_primary {
            Some(configured) => self.federation().primary(configured) == datacenter,
            None => self.acl.admissions().next().is_none(),
        };
        needs_no_admission || self.acl.admission(datacenter).is_some()
    }
}

impl AclTable {
    /// Returns the admission of a datacenter.
    pub fn admission(&self, datacenter: &DatacenterName) -> Option<&DatacenterAdmission> {
        as_admission(self.object(&AclKey::Admission(datacenter.clone()))?)
    }

    /// Returns all admissions, in reverse order of their names.
    pub fn admissions(&self) -> impl Iterator<Item = &DatacenterAdmission> {
        self.objects.values().rev().map_while(|object| as_admission(object))
    }

    /// Returns the index at which the secrets of global tokens were replaced by hashes, unless a plaintext one may have
    /// been stored since.
    pub fn secrets_hashed(&self) -> Option<Index> {
        Some(self.secrets_hashed).filter(|index| *index > Index(0))
    }
}

impl StateChange<'_> {
    pub(super) fn admit_datacenter(
        &mut self,
        primary: &DatacenterName,
        admission: &DatacenterAdmission,
    ) -> Result<(), AclRefusal> {
        let acl = &self.state.acl;
        if let Some(accessor) = admission.token.as_ref().filter(|accessor| acl.token(accessor).is_none()) {
            return Err(AclRefusal::Missing(AclKey::Token(accessor.clone())));
        }
        // An admission that has the shared CA replaces the recorded one.
        let shared_ca = std::iter::once(admission)
            .chain(acl.admissions())
            .find(|it| it.has_shared_ca)
            .map(|it| it.authorities.clone());
        for admission in [admission.clone(), DatacenterAdmission::new(primary.clone(), None)] {
            if self.state.acl.admission(&admission.datacenter).is_none_or(|held| held.token.is_some()) {
                self.put_acl_object(&AclObject::Admission(admission));
            }
        }
        if let Some(authorities) = shared_ca {
            self.record_shared_ca(&authorities);
        }
        Ok(())
    }

    /// Records the CA of an external PKI for each datacenter that was admitted without an invitation. An invited one
    /// has a CA of its own, and would otherwise reach them only through a relay.
    pub(super) fn record_shared_ca(&mut self, authorities: &[Vec<u8>]) {
        let sharing = self.state.acl.admissions().filter(|it| it.has_shared_ca || it.authorities.is_empty());
        for admission in sharing.cloned().collect::<Vec<_>>() {
            let admission = DatacenterAdmission { authorities: authorities.to_vec(), has_shared_ca: true, ..admission };
            self.put_acl_object(&AclObject::Admission(admission));
        }
    }

    pub(super) fn replace_authority(&mut self, datacenter: &DatacenterName, replaced: &[u8], root: &[u8]) {
        let Some(mut admission) = self.state.acl.admission(datacenter).cloned() else { return };
        if admission.authorities.iter().any(|recorded| recorded == replaced) {
            admission.authorities = vec![root.to_vec()];
            self.put_acl_object(&AclObject::Admission(admission));
        }
    }

    /// Removes the admissions that depend on a token.
    pub(super) fn remove_admissions_by(&mut self, accessor: &AclId) {
        let by_token = self.state.acl.admissions().filter(|admission| admission.token.as_ref() == Some(accessor));
        let keys: Vec<_> = by_token.map(|admission| AclKey::Admission(admission.datacenter.clone())).collect();
        keys.iter().for_each(|key| self.remove_acl_object(key));
    }

    pub(super) fn hash_global_secrets(&mut self) {
        let acl = &mut self.state.acl;
        let plain = acl.objects().filter(|object| object.value.has_global_secret());
        let hash = |object: &Versioned<AclObject>| Versioned {
            value: object.value.with_hashed_secret().into_owned(),
            created: object.created,
            modified: object.modified,
        };
        for object in plain.map(hash).collect::<Vec<_>>() {
            acl.insert_object(object);
        }
        acl.secrets_hashed = self.index;
        self.touched.insert(Topic::Acl);
    }
}

fn as_admission(object: &Versioned<AclObject>) -> Option<&DatacenterAdmission> {
    if let AclObject::Admission(admission) = &object.value { Some(admission) } else { None }
}
