//! Tests of the use of invitations.

mod names;

use super::*;
use crate::acl::{
    Access, AccessLevel, AclChange, AclPolicy, DefaultPolicy, HostPublicKey, Resource, Rule, SecretHash, TokenSecret,
};
use crate::command::{Command, CommandOutcome, CommandRefusal, Registration};
use crate::federation::{DatacenterTrust, Restrictions};
use crate::ids::NodeName;
use crate::model::Node;
use crate::state::{AccessScope, RestoreMark};

const EXPIRES: Timestamp = Timestamp(1_000_000);

#[derive(Default, Clone)]
struct Inviter(State);

impl Inviter {
    fn apply(&mut self, command: Command) -> CommandOutcome {
        self.0.apply(Index(self.0.index().0 + 1), &command).outcome
    }

    fn change(&mut self, change: AclChange) -> CommandOutcome {
        self.apply(Command::Acl(Box::new(change)))
    }

    fn try_invite(&mut self, number: u16, role: InvitedRole, uses_max: u32) -> CommandOutcome {
        let invitation = Invitation {
            id: id(number),
            secret: hash("invitation"),
            role,
            uses_max,
            uses: 0,
            last_user: SmolStr::default(),
            created: Timestamp(0),
            expires: EXPIRES,
            is_revoked: false,
            replaces: SmolStr::default(),
            origin: Default::default(),
        };
        self.change(AclChange::Put { object: AclObject::Invitation(invitation), is_new: true })
    }

    fn invite(&mut self, number: u16, role: InvitedRole, uses_max: u32) {
        assert_eq!(self.try_invite(number, role, uses_max), CommandOutcome::Applied);
    }

    /// Returns "applied", "unchanged" or the label of the refusal, which must have changed nothing.
    fn enroll(&mut self, enrollment: &Enrollment) -> &'static str {
        let before = self.0.clone();
        match self.change(AclChange::Enroll(Box::new(enrollment.clone()))) {
            CommandOutcome::Applied => "applied",
            CommandOutcome::Refused(CommandRefusal::Acl(AclRefusal::Enrollment(refusal))) => {
                assert!(self.0.acl == before.acl && self.0.federation == before.federation);
                refusal.label()
            }
            outcome => {
                assert_eq!(outcome, CommandOutcome::Unchanged);
                "unchanged"
            }
        }
    }

    fn has_token(&self, secret: &str) -> bool {
        self.0.acl.token_by_secret(&TokenSecret::new(secret)).is_some()
    }
}

fn id(number: u16) -> AclId {
    AclId::from_bytes(u128::from(number).to_le_bytes())
}

fn hash(secret: &str) -> SecretHash {
    SecretHash::of(&TokenSecret::new(secret))
}

fn dc(name: &str) -> DatacenterName {
    DatacenterName::new(name).unwrap()
}

fn enrollment(invitation: u16, applicant: Applicant) -> Enrollment {
    Enrollment {
        invitation: id(invitation),
        secret: hash("invitation"),
        applicant,
        datacenter: dc("dc1"),
        now: Timestamp(1),
    }
}

fn applicant(node: &str, token: &str) -> HostApplicant {
    let node = NodeName::new(node).unwrap();
    HostApplicant { node, is_server: false, credential: credential(token), is_returning: false }
}

/// Returns the credential of a host whose key and token are both named by `secret`.
fn credential(secret: &str) -> HostCredential {
    HostCredential { key: HostPublicKey(secret.into()), token: hash(secret) }
}

fn host(invitation: u16, applicant: HostApplicant) -> Enrollment {
    enrollment(invitation, Applicant::Host(applicant))
}

fn shop(invitation: u16, ca: u8, is_name_alive: bool) -> Enrollment {
    let site = DatacenterApplicant {
        name: dc("shop"),
        is_restricted: true,
        authorities: vec![vec![ca]],
        primary_authorities: vec![vec![0]],
        is_primary_ca_shared: false,
        is_name_alive,
    };
    enrollment(invitation, Applicant::Datacenter(site))
}

fn shop_role() -> InvitedRole {
    InvitedRole::Datacenter { name: dc("shop"), is_restricted: true }
}

#[test]
fn an_invitation_is_limited_by_secret_role_uses_and_time() {
    let mut inviter = Inviter::default();
    inviter.invite(1, InvitedRole::Client, 2);
    let first = host(1, applicant("web1", "one"));
    assert_eq!(inviter.enroll(&host(2, applicant("web1", "one"))), "unknown");
    assert_eq!(inviter.enroll(&Enrollment { secret: hash("guess"), ..first.clone() }), "altered");
    assert_eq!(inviter.enroll(&host(1, HostApplicant { is_server: true, ..applicant("web1", "one") })), "altered");
    assert_eq!(inviter.enroll(&Enrollment { now: EXPIRES, ..first.clone() }), "expired");

    assert_eq!(inviter.enroll(&first), "applied");
    assert_eq!(inviter.enroll(&first), "unchanged");
    assert_eq!(inviter.enroll(&host(1, applicant("web2", "two"))), "applied");
    assert_eq!(inviter.enroll(&host(1, applicant("web3", "three"))), "used");
    assert_eq!(inviter.enroll(&first), "unchanged");
    assert_eq!(inviter.enroll(&Enrollment { now: EXPIRES, ..first.clone() }), "used");

    inviter.change(AclChange::RevokeInvitation(id(1)));
    assert_eq!(inviter.enroll(&first), "revoked");
    assert!(inviter.has_token("one"));
}

#[test]
fn a_client_cannot_repeat_the_used_invitation_of_a_server() {
    let mut inviter = Inviter::default();
    inviter.invite(1, InvitedRole::Server, 1);
    inviter.invite(2, InvitedRole::Client, 1);
    inviter.enroll(&host(1, HostApplicant { is_server: true, ..applicant("server2", "server") }));
    inviter.enroll(&host(2, applicant("web1", "one")));
    assert_eq!(inviter.enroll(&host(1, HostApplicant { is_server: true, ..applicant("web1", "one") })), "used");
}

#[test]
fn a_name_passes_only_to_its_holder() {
    let mut inviter = Inviter::default();
    inviter.invite(1, InvitedRole::Client, 9);
    inviter.apply(Registration::new(Node::new(NodeName::new("printer").unwrap(), "10.0.0.9")).into());
    assert_eq!(inviter.enroll(&host(1, applicant("Printer", "one"))), "name_in_use");

    inviter.enroll(&host(1, applicant("web1", "one")));
    assert_eq!(inviter.enroll(&host(1, applicant("WEB1", "two"))), "name_in_use");
    // A server has seen the token, which proves nothing without the key.
    let credential = HostCredential { token: hash("one"), ..credential("two") };
    assert_eq!(inviter.enroll(&host(1, HostApplicant { credential, ..applicant("web1", "two") })), "invalid");

    let much_later = Enrollment { now: Timestamp(EXPIRES.0 - 1), ..host(1, applicant("web1", "two")) };
    assert_eq!(inviter.enroll(&much_later), "name_in_use");
    inviter.invite(2, InvitedRole::Client, 9);
    assert_eq!(inviter.enroll(&host(2, applicant("web1", "one"))), "applied");
    assert_eq!(inviter.enroll(&host(2, applicant("clone", "one"))), "invalid");
    assert!(inviter.has_token("one"));
    assert_eq!(inviter.0.acl.hosts().count(), 1);
}

#[test]
fn an_invited_datacenter_is_restricted_wherever_its_admission_arrives_first() {
    let mut inviter = Inviter::default();
    inviter.invite(1, shop_role(), 1);
    assert_eq!(inviter.enroll(&shop(1, 1, false)), "applied");
    let primary = dc("dc1");
    let trust = inviter.0.trust_under(&Restrictions::default(), &dc("shop"), Some(&primary));
    assert_eq!(trust, DatacenterTrust::Restricted);

    inviter.apply(FederationChange::Restrict { pattern: "shop".into(), is_restricted: false }.into());
    assert_eq!(inviter.0.trust(&dc("shop"), Some(&primary)), DatacenterTrust::Trusted);
}

#[test]
fn a_removed_datacenter_returns_only_with_a_later_invitation() {
    let mut inviter = Inviter::default();
    inviter.invite(1, shop_role(), 1);
    inviter.invite(2, shop_role(), 1);
    inviter.enroll(&shop(1, 1, false));
    assert_eq!(inviter.enroll(&shop(1, 2, false)), "used");
    assert_eq!(inviter.enroll(&shop(2, 2, true)), "name_in_use");

    let is_removed = |inviter: &Inviter| inviter.0.federation.datacenter(&dc("shop")).unwrap().is_removed;
    let mut removed_elsewhere = inviter.0.federation.datacenter(&dc("shop")).unwrap().clone();
    removed_elsewhere.remove();
    inviter.apply(FederationChange::Merge(vec![removed_elsewhere]).into());
    assert_eq!(inviter.enroll(&shop(1, 1, false)), "unchanged");
    assert_eq!(inviter.enroll(&shop(2, 2, false)), "revoked");
    assert!(is_removed(&inviter));

    inviter.invite(3, shop_role(), 1);
    assert_eq!(inviter.enroll(&shop(3, 3, false)), "applied");
    assert!(!is_removed(&inviter));
    assert_eq!(inviter.0.acl.admission(&dc("shop")).unwrap().authorities, [[3]]);

    // A late report of a rotation does not bring back the datacenter that was replaced.
    for (replaced, expected) in [(1, 3), (3, 4)] {
        inviter.change(AclChange::ReplaceAuthority { datacenter: dc("shop"), replaced: vec![replaced], root: vec![4] });
        assert_eq!(inviter.0.acl.admission(&dc("shop")).unwrap().authorities, [[expected]]);
    }
}

#[test]
fn a_restore_revives_no_invitation_and_undoes_no_enrollment() {
    let mut running = Inviter::default();
    running.invite(1, InvitedRole::Client, 1);
    running.invite(2, shop_role(), 1);
    let saved = running.clone();
    running.enroll(&host(1, applicant("web1", "one")));
    running.enroll(&shop(2, 1, false));

    let mark = RestoreMark { at: running.0.index(), ..RestoreMark::default() };
    let mut restored = saved.clone();
    restored.0.take_over_from(&running.0, mark);
    assert_eq!(restored.enroll(&host(1, applicant("web2", "two"))), "used");
    assert!(restored.has_token("one"));
    assert_eq!(restored.0.acl.admission(&dc("shop")), running.0.acl.admission(&dc("shop")));

    let mut rebuilt = saved;
    rebuilt.0.take_over_from(&State::default(), mark);
    assert_eq!(rebuilt.enroll(&host(1, applicant("web2", "two"))), "unknown");
}

#[test]
fn a_full_table_gives_up_only_closed_invitations() {
    let mut inviter = Inviter::default();
    let full = INVITATIONS_MAX as u16;
    (0..full).for_each(|number| inviter.invite(number, InvitedRole::Client, 1));
    let refused = CommandOutcome::Refused(CommandRefusal::Acl(AclRefusal::TooManyInvitations));
    assert_eq!(inviter.try_invite(full, InvitedRole::Client, 1), refused);

    inviter.change(AclChange::RevokeInvitation(id(7)));
    inviter.invite(full, InvitedRole::Client, 1);
    assert!(inviter.0.acl.invitation(&id(7)).is_none());
    assert_eq!(inviter.0.acl.invitations().count(), INVITATIONS_MAX);
}

#[test]
fn a_node_token_keeps_only_its_dns_policy_for_another_datacenter() {
    let mut inviter = Inviter::default();
    inviter.invite(1, InvitedRole::Client, 1);
    inviter.enroll(&host(1, applicant("web1", "one")));

    let scope = AccessScope { datacenter: dc("dc2"), default: DefaultPolicy::Deny };
    let remote = inviter.0.authorize(&TokenSecret::new("one"), &scope, Timestamp(1)).unwrap();
    assert!(remote.rights.allows(Resource::Service, "web", Access::Read));
    assert!(remote.rights.allows(Resource::Node, "web1", Access::Read));
    assert!(!remote.rights.allows(Resource::Node, "web1", Access::Write));

    let rules = vec![Rule::exact(Resource::Service, "web", AccessLevel::Deny)];
    let text = String::new();
    let policy = AclPolicy { id: id(9), name: "p".into(), description: text.clone(), text, rules, datacenters: vec![] };
    let mut token = inviter.0.acl.token_by_secret(&TokenSecret::new("one")).unwrap().clone();
    token.grants.policies.push(id(9));
    inviter.change(AclChange::Copy { put: vec![AclObject::Policy(policy), AclObject::Token(token)], removed: vec![] });
    let remote = inviter.0.authorize(&TokenSecret::new("one"), &scope, Timestamp(1)).unwrap();
    assert!(!remote.rights.allows(Resource::Service, "web", Access::Read));
}

#[test]
fn only_an_external_ca_is_recorded_for_datacenters_without_an_invitation() {
    for (is_shared, expected) in [(true, vec![vec![0]]), (false, Vec::new())] {
        let admit = |name| AclChange::Admit { primary: dc("dc1"), admission: DatacenterAdmission::new(dc(name), None) };
        let mut inviter = Inviter::default();
        inviter.change(admit("earlier"));
        inviter.invite(1, shop_role(), 1);
        let mut enrollment = shop(1, 7, false);
        if let Applicant::Datacenter(site) = &mut enrollment.applicant {
            site.is_primary_ca_shared = is_shared;
        }
        inviter.enroll(&enrollment);
        inviter.change(admit("later"));

        let recorded = |name| inviter.0.acl.admission(&dc(name)).unwrap().authorities.clone();
        assert_eq!([recorded("earlier"), recorded("later")], [expected.clone(), expected]);
        assert_eq!(recorded("shop"), [[7]]);

        let replaced = DatacenterAdmission::with_authorities(dc("dc1"), vec![vec![1]]);
        let admission = DatacenterAdmission { has_shared_ca: is_shared, ..replaced };
        inviter.change(AclChange::Admit { primary: dc("dc1"), admission });
        let recorded = |name| inviter.0.acl.admission(&dc(name)).unwrap().authorities.clone();
        assert_eq!((recorded("earlier") == [[1]], recorded("shop")), (is_shared, vec![vec![7]]));
    }
}
