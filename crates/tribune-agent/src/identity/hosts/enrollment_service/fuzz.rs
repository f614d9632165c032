//! Checks on mutated enrollment requests that only the invitation's own secret and role are ever accepted, and that a
//! rejected request changes nothing.

use tribune_core::acl::{AclId, AclObject, Invitation, TokenSecret};
use tribune_core::{Index, NodeName, State, Timestamp};

use super::*;
use crate::fuzzer::fuzz_target;

const SECRET: &str = "secret";

#[test]
fn fuzz_enrollment_request() {
    let own = DatacenterName::new("dc1").unwrap();
    let name = DatacenterName::new("dc2").unwrap();
    let node = NodeName::new("web1").unwrap();
    let token = TokenSecret::for_host([7; 16]);
    let key = || Some(HostPublicKey(vec![1]));
    let applicants = [
        ApplicantClaims::Host { node, is_server: false, token, is_returning: true },
        ApplicantClaims::Datacenter { name, is_restricted: true, authorities: vec![vec![1; 64]] },
    ];

    let mut state = State::default();
    let mut seeds = Vec::new();
    for (applicant, number) in applicants.into_iter().zip(1..) {
        let invitation = AclId::from_bytes([number; 16]);
        let seed = encode_message(&EnrollmentRequest { invitation, secret: TokenSecret::new(SECRET), applicant });
        let seed = seed.unwrap();
        let enrollment = to_enrollment(rmp_serde::from_slice(&seed).unwrap(), key(), &own).unwrap();
        let change = AclChange::Put { object: AclObject::Invitation(invitation_for(&enrollment)), is_new: true };
        state.apply(Index(number.into()), &Command::Acl(Box::new(change)));
        seeds.push(seed);
    }

    fuzz_target!(seeds, "Host Datacenter is_server dc1 anonymous", |bytes| {
        let Ok(request) = rmp_serde::from_slice::<EnrollmentRequest>(bytes) else { return false };
        let has_secret = request.secret.expose_secret() == SECRET;
        let Ok(enrollment) = to_enrollment(request, key(), &own) else { return true };
        let role = enrollment.applicant.role();
        let invited = state.acl().invitation(&enrollment.invitation).map(|it| it.role.clone());

        let mut after = state.clone();
        let effect = after.apply(Index(9), &Command::Acl(Box::new(AclChange::Enroll(Box::new(enrollment)))));
        assert_eq!(effect.outcome.is_change(), has_secret && invited == Some(role));
        assert_eq!(effect.outcome.is_change(), after.acl() != state.acl());
        true
    });
}

fn invitation_for(enrollment: &Enrollment) -> Invitation {
    Invitation {
        id: enrollment.invitation.clone(),
        secret: enrollment.secret,
        role: enrollment.applicant.role(),
        uses_max: 1,
        uses: 0,
        last_user: Default::default(),
        created: Timestamp(0),
        expires: Timestamp(u64::MAX),
        is_revoked: false,
        replaces: Default::default(),
        origin: Default::default(),
    }
}
