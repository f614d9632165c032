//! The rules about enrolled hosts and invitations.

use jiff::{SignedDuration, Timestamp};
use tribune_core::acl::InvitationStatus;

use super::Diagnosis;
use crate::diagnosis::ProblemKind as Kind;
use crate::diagnosis::wording::{format_age, list_names};
use crate::duration_text::DurationPrecision::OneUnit;
use crate::duration_text::format_duration;
use crate::invitation::InvitationBody;

/// An invitation with at least this many uses is taken for that of a group whose hosts start unattended.
const GROUP_USES_MIN: u32 = 3;
/// Such an invitation is reported when only one part in this many is left of its uses, or of its lifetime.
const LAST_PART: u8 = 5;
/// Its expiry is reported no earlier than this.
const EXPIRY_NOTICE_MAX: SignedDuration = SignedDuration::from_hours(7 * 24);

impl Diagnosis<'_> {
    pub(super) fn check_hosts(&mut self) {
        let status = self.status;
        for hosts in self.split(&status.missing_hosts) {
            let first = &hosts[0];
            let names = list_names(hosts.to_vec());
            let what = format!("The servers have no contact with these enrolled hosts: {names}.");
            let next = format!(
                "Start their agents. If the servers have moved, point retry_join or its DNS name at one, or run `sudo \
                 tribune join ADDRESS` on each host. For one that is gone, run on a server: tribune force-leave {first}"
            );
            self.fault(Kind::HostsMissing, first, &what, &next);
        }
        for members in self.split(&status.unenrolled_members) {
            let names = list_names(members.to_vec());
            let what =
                format!("These members have the gossip key, but are not enrolled, and so are not used: {names}.");
            let next = "Stop their agents. To add one, run `sudo tribune reset` on it, and join it with a new \
                        invitation. It refuses on a server, whose data may be newer than that of this datacenter.";
            self.warn(Kind::HostsNotEnrolled, &members[0], &what, next);
        }
        for name in &status.departed_servers {
            let what = format!(
                "{name} is no longer a server of {}, but whoever has its disk can return as one, and fetch the key of \
                 the CA even after a rotation.",
                status.datacenter
            );
            let next = format!(
                "If it should return, start it. Otherwise run `sudo tribune expel {name}` on a server. That rotates \
                 the CA, and revokes all open invitations unless you add -keep-invitation."
            );
            self.warn(Kind::ServerDeparted, name, &what, &next);
        }
    }

    /// Warns before the new hosts of a group are refused, and while they are. That ends with a revocation, or when the
    /// servers delete the invitation. A newer invitation does not end it, because it may be that of another group.
    pub(super) fn check_invitation(&mut self, invitation: &InvitationBody) {
        let InvitationBody { id, uses, max_uses, .. } = invitation;
        let (Ok(created), Ok(expires)) =
            (invitation.create_time.parse(), invitation.expiration_time.parse::<Timestamp>())
        else {
            return;
        };
        let has_status = |status: InvitationStatus| invitation.status == status.as_str();
        if invitation.role != "client" || *max_uses < GROUP_USES_MIN || has_status(InvitationStatus::Revoked) {
            return;
        }

        let time_left = expires.duration_since(self.now);
        let notice = EXPIRY_NOTICE_MAX.min(expires.duration_since(created) / i32::from(LAST_PART));
        let end = if has_status(InvitationStatus::Expired) {
            format!("expired {} ago", format_age(expires, self.now))
        } else if max_uses.saturating_sub(*uses) <= (max_uses / u32::from(LAST_PART)).max(1) {
            format!("has been used {uses} of {max_uses} times")
        } else if time_left <= notice {
            format!("expires in {}", format_duration(time_left.try_into().unwrap_or_default(), OneUnit))
        } else {
            return;
        };
        let consequence = if invitation.is_open() { "After that, new" } else { "New" };
        let what = format!("Invitation {id} {end}. {consequence} hosts cannot join with it.");
        let next = format!(
            "If more hosts will need it, give them a new one from `tribune invite -client -uses=N -ttl=DURATION`. Then \
             run: tribune invite revoke {id}"
        );
        self.warn(Kind::InvitationEnding, id, &what, &next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::{ClusterStatus, diagnose};

    #[test]
    fn the_invitation_of_a_group_is_reported_before_it_ends() {
        for (uses, max_uses, day, is_reported) in [
            (79, 100, 1, false),
            (80, 100, 1, true),
            (2, 3, 1, true),
            (1, 2, 30, false),
            (0, 100, 24, false),
            (0, 100, 25, true),
        ] {
            let invitation = InvitationBody {
                role: "client".to_owned(),
                uses,
                max_uses,
                create_time: "2027-01-01T00:00:00Z".to_owned(),
                expiration_time: "2027-01-31T00:00:00Z".to_owned(),
                ..InvitationBody::default()
            };
            let status = ClusterStatus { has_leader: true, invitations: vec![invitation], ..ClusterStatus::default() };
            let problems = diagnose(&status, format!("2027-01-{day:02}T00:00:00Z").parse().unwrap());
            let kinds: Vec<Kind> = problems.iter().map(|problem| problem.kind).collect();
            assert_eq!(kinds == [Kind::InvitationEnding], is_reported, "{uses} of {max_uses} on day {day}");
        }
    }
}
