//! Decides and applies the use of an invitation. One log entry counts the use and grants the role, so an enrollment is
//! never half done, and a host that did not get the response can repeat its request.

#[cfg(test)]
mod tests;

use std::time::Duration;

use smol_str::SmolStr;

use super::AclTable;
use crate::acl::{
    AclId, AclKey, AclObject, AclRefusal, AclToken, Applicant, DatacenterAdmission, DatacenterApplicant, Enrollment,
    EnrollmentRefusal, HostApplicant, INVITATION_RETENTION, INVITATIONS_MAX, Invitation, InvitationStatus, InvitedRole,
    node_token, node_token_accessor,
};
use crate::federation::FederationChange;
use crate::ids::{DatacenterName, FoldedName, Index};
use crate::model::{Check, HealthStatus, Versioned};
use crate::reconcile::SERVER_INSTANCE;
use crate::state::catalog::{LIVENESS_CHECK, StateChange};
use crate::state::{FederationTable, State};
use crate::time::Timestamp;

/// How long a name is reserved for the host that has enrolled with it, whose agent has yet to start.
const NAME_HOLD: Duration = Duration::from_secs(120);

/// How long an invited datacenter may take to replace a lost one of the same name. Only its own CA is accepted for the
/// name meanwhile.
const TAKEOVER_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// How long after a restore only gossip decides whether a restored node is alive. The leader has checked it by then.
const REBUILD_PERIOD: Duration = Duration::from_secs(3600);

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
    /// hosts and datacenters that have enrolled since it was saved.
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

        match invitation.status(enrollment.now) {
            InvitationStatus::Revoked => return Err(EnrollmentRefusal::Revoked),
            InvitationStatus::Expired => return Err(EnrollmentRefusal::Expired),
            _ if enrollment.now < invitation.expires && self.is_enrolled(invitation, enrollment) => return Ok(false),
            InvitationStatus::Used => return Err(EnrollmentRefusal::Used),
            InvitationStatus::Open => {}
        }

        match &enrollment.applicant {
            Applicant::Host(host) => self.check_host(host, enrollment)?,
            Applicant::Datacenter(site) => self.check_datacenter(site)?,
        }
        Ok(true)
    }

    /// Returns whether this very invitation has enrolled the applicant. A token from another one must not count: a
    /// client could then get the CA's key with a server's used invitation.
    fn is_enrolled(&self, invitation: &Invitation, enrollment: &Enrollment) -> bool {
        match &enrollment.applicant {
            Applicant::Host(host) => {
                let expected = host_token(host, enrollment);
                let stored = self.acl.token(&expected.accessor);
                stored.is_some_and(|it| it.secret == expected.secret && it.description == expected.description)
            }
            Applicant::Datacenter(site) => invitation.uses > 0 && self.has_authorities_of(site),
        }
    }

    fn has_authorities_of(&self, site: &DatacenterApplicant) -> bool {
        self.acl.admission(&site.name).is_some_and(|admission| admission.authorities == site.authorities)
    }

    fn check_host(&self, host: &HostApplicant, enrollment: &Enrollment) -> Result<(), EnrollmentRefusal> {
        let accessor = node_token_accessor(host.node.as_str(), enrollment.datacenter.as_str());
        if self.acl.secrets.get(&host.token).is_some_and(|holder| *holder != accessor) {
            return Err(EnrollmentRefusal::Invalid("another token has the host's secret".to_owned()));
        }

        let current = self.acl.token(&accessor);
        let is_own = |token: &AclToken| [Some(host.token), host.previous_token].contains(&Some(token.secret.hash()));
        let node = self.nodes.get(&host.node.folded());
        let liveness = node.and_then(|node| node.own_checks.get(&FoldedName::new(LIVENESS_CHECK)));
        let is_server = node.is_some_and(|node| node.instances.contains_key(&FoldedName::new(SERVER_INSTANCE)));

        let holder = if is_server && !host.is_server {
            "by a server"
        } else if current.is_some_and(is_own) {
            return Ok(());
        } else if host.is_name_alive || liveness.is_some_and(|check| self.proves_liveness(check, enrollment.now)) {
            "by a live node; if that has just stopped, wait until it is listed as failed"
        } else if node.is_some() && liveness.is_none() {
            "by an external node"
        } else if current.is_some_and(|token| enrollment.now.duration_since(token.created) < NAME_HOLD) {
            "by a host that has enrolled in the last two minutes"
        } else {
            return Ok(());
        };
        let holder = format!("{holder}. To use another name, set -node");
        Err(EnrollmentRefusal::NameInUse { name: host.node.as_str().into(), holder })
    }

    /// A check that a recent restore has brought back may describe a host that was lost.
    fn proves_liveness(&self, check: &Versioned<Check>, now: Timestamp) -> bool {
        let restored = self.restored();
        let since_restore = now.duration_since(Timestamp(restored.seconds.saturating_mul(1000)));
        check.value.status != HealthStatus::Critical && (check.modified > restored.at || since_restore > REBUILD_PERIOD)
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
                    "the federation has no room for another restriction".to_owned(),
                ));
            }
        }
        Ok(())
    }
}

impl StateChange<'_> {
    pub(super) fn enroll(&mut self, enrollment: &Enrollment) -> Result<(), AclRefusal> {
        let is_new = self.state.check_enrollment(enrollment).map_err(AclRefusal::Enrollment)?;
        let Some(invitation) = self.state.acl.invitation(&enrollment.invitation).filter(|_| is_new) else {
            return Ok(());
        };

        let last_user = enrollment.applicant.name().into();
        let used = Invitation { uses: invitation.uses + 1, last_user, ..invitation.clone() };
        self.put_acl_object(&AclObject::Invitation(used));

        match &enrollment.applicant {
            Applicant::Host(host) => {
                // A token's secret never changes, so the one of an earlier holder of the name is deleted.
                let token = host_token(host, enrollment);
                self.remove_acl_object(&AclKey::Token(token.accessor.clone()));
                self.put_acl_object(&AclObject::Token(token));
            }
            Applicant::Datacenter(site) => self.enroll_datacenter(site, enrollment),
        }
        Ok(())
    }

    fn enroll_datacenter(&mut self, site: &DatacenterApplicant, enrollment: &Enrollment) {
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
        self.put_acl_object(&AclObject::Admission(DatacenterAdmission { restriction_version, ..admission }));
        self.put_acl_object(&AclObject::Admission(own));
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

fn host_token(host: &HostApplicant, enrollment: &Enrollment) -> AclToken {
    let token = node_token(&host.node, &enrollment.datacenter, host.token, enrollment.now);
    AclToken { description: format!("{}, by invitation {}", token.description, enrollment.invitation), ..token }
}

fn as_invitation(object: &AclObject) -> Option<&Invitation> {
    if let AclObject::Invitation(invitation) = object { Some(invitation) } else { None }
}

fn is_of_enrollment(object: &AclObject) -> bool {
    match object {
        AclObject::Invitation(_) => true,
        AclObject::Admission(admission) => !admission.authorities.is_empty(),
        AclObject::Token(token) => {
            token.is_local
                && token
                    .grants
                    .node_identities
                    .iter()
                    .any(|it| node_token_accessor(&it.node, &it.datacenter) == token.accessor)
        }
        AclObject::Policy(_) | AclObject::Role(_) | AclObject::AuthMethod(_) | AclObject::BindingRule(_) => false,
    }
}
