//! Decides and applies the use of an invitation. One log entry counts the use and grants the role, so an enrollment is
//! never half done, and a host that did not get the response can repeat its request.

#[cfg(test)]
mod tests;

use std::time::Duration;

use smol_str::SmolStr;

use super::AclTable;
use crate::acl::{
    AclId, AclKey, AclObject, AclRefusal, AclToken, Applicant, CredentialOrigin, DatacenterAdmission,
    DatacenterApplicant, EnrolledHost, Enrollment, EnrollmentRefusal, HostApplicant, HostCredential,
    INVITATION_RETENTION, INVITATIONS_MAX, Invitation, InvitationStatus, InvitedRole,
};
use crate::federation::FederationChange;
use crate::ids::{DatacenterName, FoldedName, Index};
use crate::reconcile::SERVER_INSTANCE;
use crate::state::catalog::{LIVENESS_CHECK, StateChange};
use crate::state::{FederationTable, State};
use crate::time::Timestamp;

/// How long an invited datacenter may take to replace a lost one of the same name. Only its own CA is accepted for the
/// name meanwhile.
const TAKEOVER_PERIOD: Duration = Duration::from_secs(24 * 3600);

impl AclTable {
    /// Returns the invitation with this ID, whatever its status.
    pub fn invitation(&self, id: &AclId) -> Option<&Invitation> {
        as_invitation(&self.object(&AclKey::Invitation(id.clone()))?.value)
    }

    /// Returns all invitations, ordered by ID.
    pub fn invitations(&self) -> impl Iterator<Item = &Invitation> {
        self.kind_from(AclKey::Invitation(AclId::MIN)).filter_map(|object| as_invitation(&object.value))
    }

    /// Returns the invitations that are due for deletion.
    pub fn obsolete_invitations(&self, now: Timestamp) -> impl Iterator<Item = &AclId> {
        let is_obsolete = move |invitation: &&Invitation| now.duration_since(invitation.expires) > INVITATION_RETENTION;
        self.invitations().filter(is_obsolete).map(|invitation| &invitation.id)
    }

    /// Returns whether these are the ACLs of a datacenter that has joined by invitation, and so was never bootstrapped.
    pub(in crate::state) fn is_of_invited_datacenter(&self) -> bool {
        self.bootstrapped == Index(0) && self.admissions().any(|admission| !admission.authorities.is_empty())
    }

    /// Completes the restore of a snapshot, which must neither revive an invitation or a replaced CA, nor lock out the
    /// datacenters that have enrolled since it was saved.
    pub(in crate::state) fn keep_enrollments_of(&mut self, running: &Self) {
        let has_own_ca = |admission: &&DatacenterAdmission| !admission.authorities.is_empty();
        let mut archived: Vec<_> = self.invitations().map(|it| AclKey::Invitation(it.id.clone())).collect();
        if running.admissions().any(|admission| has_own_ca(&admission)) {
            archived.extend(self.admissions().filter(has_own_ca).map(|it| AclKey::Admission(it.datacenter.clone())));
        }
        for key in archived {
            self.remove_object(&key);
        }
        for object in running.objects().filter(|object| is_of_enrollment(&object.value)) {
            self.insert_object(object.clone());
        }
    }
}

impl State {
    /// Checks an enrollment. Returns `false` if it has been applied before.
    pub fn check_enrollment(&self, enrollment: &Enrollment) -> Result<bool, EnrollmentRefusal> {
        let unknown = || EnrollmentRefusal::Unknown(enrollment.datacenter.clone());
        let invitation = self.acl.invitation(&enrollment.invitation).ok_or_else(unknown)?;
        if invitation.secret != enrollment.secret || invitation.role != enrollment.applicant.role() {
            return Err(EnrollmentRefusal::Altered);
        }

        // A client agent that has its record back no longer depends on its invitation.
        if let Applicant::Host(host) = &enrollment.applicant
            && host.is_returning
            && !host.is_server
            && self.holder_of_own_name(host).is_some()
        {
            return Ok(false);
        }

        match invitation.status(enrollment.now) {
            InvitationStatus::Revoked => return Err(EnrollmentRefusal::Revoked),
            InvitationStatus::Expired => return Err(EnrollmentRefusal::Expired),
            _ if enrollment.now < invitation.expires && self.is_enrolled(invitation, enrollment) => return Ok(false),
            InvitationStatus::Used => return Err(EnrollmentRefusal::Used),
            InvitationStatus::Open => {}
        }

        match &enrollment.applicant {
            Applicant::Host(host) => self.check_host(host, invitation)?,
            Applicant::Datacenter(site) => self.check_datacenter(site)?,
        }
        Ok(true)
    }

    /// Returns whether an applicant is a member under its name and in its role, by whatever invitation.
    pub fn accepts(&self, applicant: &Applicant) -> bool {
        match applicant {
            Applicant::Host(host) => self.holder_of_own_name(host).is_some_and(|own| own.is_server == host.is_server),
            Applicant::Datacenter(site) => {
                let is_removed = self.federation.datacenter(&site.name).is_some_and(|entry| entry.is_removed);
                self.has_authorities_of(site) && !is_removed
            }
        }
    }

    /// Returns whether this very invitation has enrolled the applicant. A key from another one must not count: a
    /// client could then get the CA's key with a server's used invitation.
    fn is_enrolled(&self, invitation: &Invitation, enrollment: &Enrollment) -> bool {
        match &enrollment.applicant {
            Applicant::Host(host) => {
                self.holder_of_own_name(host).is_some_and(|holder| holder.invitation.as_ref() == Some(&invitation.id))
            }
            Applicant::Datacenter(site) => invitation.uses > 0 && self.has_authorities_of(site),
        }
    }

    fn has_authorities_of(&self, site: &DatacenterApplicant) -> bool {
        self.acl.admission(&site.name).is_some_and(|admission| admission.authorities == site.authorities)
    }

    /// Returns the applicant's record, if its key already holds the name.
    fn holder_of_own_name(&self, host: &HostApplicant) -> Option<&EnrolledHost> {
        self.acl.host_named(host.node.as_str()).filter(|holder| holder.key == host.credential.key)
    }

    fn check_host(&self, host: &HostApplicant, invitation: &Invitation) -> Result<(), EnrollmentRefusal> {
        let HostCredential { key, token } = &host.credential;
        let own = self.holder_of_own_name(host).map(|holder| &holder.id);
        let mut holders = self.acl.host_with_key(key).map(|it| &it.id).into_iter().chain(self.acl.secrets.get(token));
        if holders.any(|holder| Some(holder) != own) {
            return Err(EnrollmentRefusal::Invalid("another host has the same key or token".to_owned()));
        }
        if self.acl.is_key_revoked(key) {
            return Err(EnrollmentRefusal::KeyRevoked);
        }

        let name = host.node.as_str();
        let enrolled = self.acl.host_named(name).filter(|holder| !self.is_host_absent(holder));
        let node = self.nodes.get(&host.node.folded());
        // An absent server still has the CA key, and `expel` finds it only by its name.
        let is_server = match self.acl.host_named(name) {
            Some(holder) => holder.is_server,
            None => node.is_some_and(|node| node.instances.contains_key(&FoldedName::new(SERVER_INSTANCE))),
        };
        let is_external = enrolled.is_none()
            && node.is_some_and(|node| !node.own_checks.contains_key(&FoldedName::new(LIVENESS_CHECK)));
        let is_free = enrolled.is_none() && node.is_none();
        // Otherwise two hosts would take the name from each other at every start.
        let may_replace = invitation.may_replace(&host.node) && !host.is_returning;

        let holder = if is_server && !host.is_server {
            "by a server".to_owned()
        } else if is_external {
            "by an external node".to_owned()
        } else if is_free || may_replace || own.is_some() {
            return Ok(());
        } else {
            format!("by another host. To take its place, use `tribune invite -{} -replace={name}`", invitation.role)
        };
        let holder = format!("{holder}. To use another name, set -node");
        Err(EnrollmentRefusal::NameInUse { name: name.into(), holder })
    }

    fn check_datacenter(&self, site: &DatacenterApplicant) -> Result<(), EnrollmentRefusal> {
        let name = SmolStr::new(site.name.as_str());
        if site.is_name_alive && !self.has_authorities_of(site) {
            let holder = "by a running datacenter: stop its servers first, or invite another name".to_owned();
            return Err(EnrollmentRefusal::NameInUse { name, holder });
        }

        if site.is_restricted {
            let mut restrictions = self.federation.restrictions().clone();
            restrictions.set(&name, true);
            if !restrictions.contains(&name) {
                return Err(EnrollmentRefusal::Invalid(
                    "the federation has reached its limit of restriction patterns".to_owned(),
                ));
            }
        }
        Ok(())
    }
}

impl StateChange<'_> {
    pub(super) fn enroll(&mut self, enrollment: &Enrollment) -> Result<(), AclRefusal> {
        let is_new = self.state.check_enrollment(enrollment).map_err(AclRefusal::Enrollment)?;
        let invitation = match self.state.acl.invitation(&enrollment.invitation) {
            Some(invitation) if is_new => invitation,
            _ => return Ok(()),
        };

        // Whoever joins keeps the origin of the invitation, which is deleted before long.
        let origin = invitation.origin.clone();
        let last_user = enrollment.applicant.name().into();
        let used = Invitation { uses: invitation.uses + 1, last_user, ..invitation.clone() };
        self.put_acl_object(&AclObject::Invitation(used));

        match &enrollment.applicant {
            Applicant::Host(host) => self.enroll_host(host, enrollment, origin),
            Applicant::Datacenter(site) => self.enroll_datacenter(site, enrollment, origin),
        }
        Ok(())
    }

    fn enroll_host(&mut self, applicant: &HostApplicant, enrollment: &Enrollment, origin: CredentialOrigin) {
        let HostCredential { key, token } = &applicant.credential;
        if self.state.holder_of_own_name(applicant).is_none() {
            self.vacate_name(&applicant.node.folded());
        }
        let host = EnrolledHost {
            is_server: applicant.is_server,
            invitation: Some(enrollment.invitation.clone()),
            ..EnrolledHost::new_server(&applicant.node, key, self.index)
        };
        self.add_host(AclToken { origin, ..host.token(&enrollment.datacenter, *token, enrollment.now) }, host);
    }

    fn enroll_datacenter(&mut self, site: &DatacenterApplicant, enrollment: &Enrollment, origin: CredentialOrigin) {
        if site.is_restricted {
            let pattern = site.name.as_str().into();
            self.change_federation(&FederationChange::Restrict { pattern, is_restricted: true });
        }
        let until = enrollment.now.saturating_add(TAKEOVER_PERIOD);
        self.change_federation(&FederationChange::Admit { datacenter: site.name.clone(), until });

        let restriction_version = self.state.federation.restrictions().version(&site.name);
        let admission = DatacenterAdmission::with_authorities(site.name.clone(), site.authorities.clone());
        let own =
            DatacenterAdmission::with_authorities(enrollment.datacenter.clone(), site.primary_authorities.clone());
        self.put_acl_object(&AclObject::Admission(DatacenterAdmission { restriction_version, origin, ..admission }));
        let own = DatacenterAdmission { has_shared_ca: site.is_primary_ca_shared, ..own };
        self.put_acl_object(&AclObject::Admission(own.clone()));
        if own.has_shared_ca {
            self.record_shared_ca(&own.authorities);
        }
    }

    /// Deletes the oldest invitation that can no longer be used, if the table is full.
    pub(super) fn make_room_for_invitation(&mut self, now: Timestamp) -> Result<(), AclRefusal> {
        if self.state.acl.invitations().count() < INVITATIONS_MAX {
            return Ok(());
        }
        let closed = self.state.acl.invitations().filter(|it| it.status(now) != InvitationStatus::Open);
        let oldest = closed.min_by_key(|it| it.expires).ok_or(AclRefusal::TooManyInvitations)?;
        self.remove_acl_object(&AclKey::Invitation(oldest.id.clone()));
        Ok(())
    }

    pub(super) fn revoke_invitation(&mut self, id: &AclId) -> Result<(), AclRefusal> {
        let missing = || AclRefusal::Missing(AclKey::Invitation(id.clone()));
        let revoked = Invitation { is_revoked: true, ..self.state.acl.invitation(id).ok_or_else(missing)?.clone() };
        self.put_acl_object(&AclObject::Invitation(revoked));
        Ok(())
    }

    /// Revokes the unused invitations of the datacenters that have been removed since `before`, here or by another
    /// datacenter. They would lift the ban.
    pub(in crate::state) fn revoke_invitations_of_removed(&mut self, before: &FederationTable) {
        let is_removed = |table: &FederationTable, name: &DatacenterName| {
            table.datacenter(name).is_some_and(|entry| entry.is_removed)
        };
        let is_open = |invitation: &&Invitation| {
            let InvitedRole::Datacenter { name, .. } = &invitation.role else { return false };
            invitation.uses == 0 && is_removed(&self.state.federation, name) && !is_removed(before, name)
        };
        let open: Vec<_> = self.state.acl.invitations().filter(is_open).cloned().collect();
        for invitation in open {
            self.put_acl_object(&AclObject::Invitation(Invitation { is_revoked: true, ..invitation }));
        }
    }
}

fn as_invitation(object: &AclObject) -> Option<&Invitation> {
    if let AclObject::Invitation(invitation) = object { Some(invitation) } else { None }
}

fn is_of_enrollment(object: &AclObject) -> bool {
    match object {
        AclObject::Invitation(_) => true,
        AclObject::Admission(admission) => !admission.authorities.is_empty(),
        AclObject::Token(_)
        | AclObject::Policy(_)
        | AclObject::Role(_)
        | AclObject::AuthMethod(_)
        | AclObject::BindingRule(_) => false,
    }
}
