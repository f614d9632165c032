//! Tests that a site with a lag decides as the source would.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::acl::{Access, AclChange, DefaultPolicy, Resource};
use crate::federation::FederationChange;
use crate::state::AclCopier;
use crate::state::acl::test_site::{
    AclTestSite, any_change, dc, global_token, has_plaintext, id, policy, secret, token,
};

const NOW: Timestamp = Timestamp(1000);

fn authorize(site: &AclTestSite, secret: &TokenSecret) -> Option<TokenAuthority> {
    site.0.authorize(secret, &AccessScope { datacenter: dc("dc3"), default: DefaultPolicy::Deny }, NOW)
}

/// Returns the lag as the reader receives it.
fn lag_of(source: &AclTestSite, name: &str, reader: &AclTestSite) -> Option<AclLag> {
    let lag = source.0.acl_lag(&dc(name), &dc("dc1"), &reader.0.acl_stamp_as_secondary())?;
    let encoded = rmp_serde::to_vec_named(&lag).unwrap();
    assert!(lag.is_valid() && !has_plaintext(&encoded));
    Some(rmp_serde::from_slice(&encoded).unwrap())
}

fn effect(lag: &AclLag, reader: &AclTestSite, number: u32) -> AclLagEffect {
    lag.effect_on(&authorize(reader, &secret(number)).unwrap(), &reader.0, NOW)
}

fn replica_of(primary: &AclTestSite) -> AclTestSite {
    let mut replica = AclTestSite::default();
    replica.sync(primary);
    replica
}

fn assert_same_decisions(lag: &AclLag, reader: &AclTestSite, source: &AclTestSite) {
    for presented in (0..6).chain([20]).map(secret).chain([TokenSecret::ANONYMOUS]) {
        let Some(caller) = authorize(reader, &presented) else { continue };
        let rights = match lag.effect_on(&caller, &reader.0, NOW) {
            AclLagEffect::Unaffected => Some(caller.rights),
            AclLagEffect::Changed(changed) => Some(changed.rights.clone()),
            AclLagEffect::Revoked => None,
            AclLagEffect::Unknown => panic!("the journal has every change"),
        };
        assert_eq!(rights, authorize(source, &presented).map(|expected| expected.rights));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_lag_gives_the_rights_at_the_source_while_the_reader_catches_up(
        changes in vec((any_change(), 0..4_u8), 1..40),
        cut in any::<proptest::sample::Index>(),
    ) {
        let local = AclObject::Token(AclToken { is_local: true, roles: vec![id(0)], ..token(20, 1) });
        let mut primary = AclTestSite::default();
        let mut source = AclTestSite::with([local.clone()]);
        let mut history = Vec::new();
        for (change, delay) in changes {
            primary.change(change);
            history.push(primary.clone());
            if delay == 0 {
                source.sync(&primary);
            }
        }
        source.sync(&primary);
        source.restart();

        let missed = &history[cut.index(history.len())..];
        let mut reader = replica_of(&missed[0]);
        reader.put([local]);
        let lag = lag_of(&source, "dc3", &reader);
        prop_assert_eq!(lag.is_none(), reader.0.acl.checksum == source.0.acl.checksum);
        if let Some(lag) = lag {
            for earlier in missed {
                reader.sync(earlier);
                assert_same_decisions(&lag, &reader, &source);
                let is_equal = reader.0.acl.checksum == source.0.acl.checksum;
                prop_assert_eq!(reader.0.has_caught_up(&dc("dc2"), &dc("dc1"), &lag), is_equal);
            }
        }
    }
}

#[test]
fn new_tokens_take_no_room_and_change_no_rights() {
    let mut primary = AclTestSite::with([policy(1, "web"), global_token(1, 1)]);
    let reader = replica_of(&primary);
    primary.put((2..10).map(|number| global_token(number, 1)));
    let lag = lag_of(&primary, "dc1", &reader).unwrap();
    assert_eq!(lag.changes, Some(BTreeMap::new()));
    assert!(matches!(effect(&lag, &reader, 1), AclLagEffect::Unaffected));
    assert!(reader.0.has_caught_up(&dc("dc2"), &dc("dc2"), &lag), "a primary follows nobody");
    assert_eq!(lag_of(&reader, "dc2", &replica_of(&primary)), None, "a site that is ahead lacks nothing");
}

#[test]
fn a_former_primary_applies_the_revocations_of_its_successor_and_imposes_none() {
    let mut former = AclTestSite::with([global_token(1, 1), global_token(2, 1)]);
    let mut promoted = replica_of(&former);
    let promotion = promoted.0.federation().next_promotion(dc("dc2"), true);
    promoted.0.apply(Index(100), &FederationChange::Promote(promotion).into());
    promoted.change(AclChange::Remove(vec![AclKey::Token(id(1))]));

    let lag = promoted.0.acl_lag(&dc("dc2"), &dc("dc1"), &former.stamp_as_primary()).unwrap();
    assert!(!former.0.has_caught_up(&dc("dc1"), &dc("dc1"), &lag));
    assert!(matches!(effect(&lag, &former, 1), AclLagEffect::Revoked));

    former.change(AclChange::Remove(vec![AclKey::Token(id(2))]));
    assert_eq!(former.0.acl_lag(&dc("dc1"), &dc("dc1"), &promoted.0.acl_stamp(&dc("dc2"), &dc("dc1"))), None);
}

#[test]
fn a_source_in_a_full_pass_reports_its_partial_changes() {
    let mut primary = AclTestSite::with([global_token(1, 1)]);
    let reader = replica_of(&primary);
    let mut source = reader.clone();
    primary.restore(&AclTestSite::with([global_token(2, 1), global_token(3, 1)]));
    let mut copier = AclCopier::default();
    source.step(&mut copier, &primary, 0);
    source.restart();
    assert!(copier.is_in_pass());

    let lag = lag_of(&source, "dc3", &reader).unwrap();
    assert!(matches!(effect(&lag, &reader, 1), AclLagEffect::Revoked));
    assert!(!reader.0.has_caught_up(&dc("dc2"), &dc("dc1"), &lag));
    assert!(replica_of(&primary).0.has_caught_up(&dc("dc2"), &dc("dc1"), &lag));
    assert_eq!(lag_of(&reader, "dc2", &source), None);
}

#[test]
fn an_unknown_lag_spares_only_local_tokens_with_fixed_rights() {
    let builtin = Grants { policies: vec![GLOBAL_MANAGEMENT], ..Grants::default() };
    let mut primary = AclTestSite::with([AclObject::Token(AclToken { grants: builtin.clone(), ..token(1, 1) })]);
    let mut reader = replica_of(&primary);
    let local = [
        token(2, 1),
        AclToken { grants: Grants::default(), roles: vec![id(1)], ..token(3, 1) },
        AclToken { grants: builtin, ..token(4, 1) },
    ];
    reader.put(local.map(|token| AclObject::Token(AclToken { is_local: true, ..token })));
    primary.put([policy(9, &"x".repeat(LAG_BYTES_MAX))]);

    let lag = lag_of(&primary, "dc1", &reader).unwrap();
    assert!((1..=3).all(|number| matches!(effect(&lag, &reader, number), AclLagEffect::Unknown)));
    assert!(matches!(effect(&lag, &reader, 4), AclLagEffect::Unaffected));
}

#[test]
fn malformed_lags_are_invalid() {
    for (key, object) in [
        (AclKey::Policy(id(2)), Some(policy(1, "web"))),
        (AclKey::Policy(id(1)), Some(policy(1, &"x".repeat(LAG_BYTES_MAX)))),
        (AclKey::Token(id(1)), Some(global_token(1, 1))),
        (AclKey::Admission(dc("dc2")), None),
    ] {
        let stamp = AclTestSite::default().stamp_as_primary();
        assert!(!AclLag { stamp, changes: Some(BTreeMap::from([(key, object)])) }.is_valid());
    }
}

#[test]
fn delegated_rules_follow_the_newest_acls_on_their_way() {
    let mut primary = AclTestSite::with([policy(1, "web"), policy(2, "web"), global_token(3, 2)]);
    let behind = replica_of(&primary);
    primary.put([policy(1, "db")]);
    primary.change(AclChange::Remove(vec![AclKey::Token(id(3))]));
    let ahead = replica_of(&primary);
    let scope = AccessScope { datacenter: dc("dc3"), default: DefaultPolicy::Deny };
    let revise = |token: AclToken, sender: &AclTestSite, receiver: &AclTestSite, lag: Option<&AclLag>| {
        let rules = sender.0.acl.delegate(&token, None, Some(sender.0.acl_stamp_as_secondary()));
        receiver.0.acl.revise(&Arc::new(rules), &scope, None, &receiver.0.acl_stamp_as_secondary(), lag)
    };
    let local = |policy: u32| AclToken { is_local: true, ..token(20, policy) };

    // In a failover, the receiver may know the changes only from the third datacenter.
    let lag = lag_of(&ahead, "dc3", &behind);
    for (receiver, lag) in [(&ahead, None), (&behind, lag.as_ref())] {
        let AclLagEffect::Changed(caller) = revise(local(1), &behind, receiver, lag) else { panic!("not revised") };
        let may_read = |name: &str| caller.rights.allows(Resource::Service, name, Access::Read);
        assert!(may_read("db") && !may_read("web"));
        assert!(matches!(revise(local(2), &behind, receiver, lag), AclLagEffect::Unaffected));
        assert!(matches!(revise(token(3, 2), &behind, receiver, lag), AclLagEffect::Revoked));
    }
    assert!(matches!(revise(local(1), &ahead, &behind, None), AclLagEffect::Unaffected));
}

#[test]
fn a_new_local_token_is_no_change_for_one_whose_policy_was_deleted() {
    let mut site = AclTestSite::with([policy(1, "web"), global_token(2, 1)]);
    site.change(AclChange::Remove(vec![AclKey::Policy(id(1))]));
    let deleted_at = site.0.index();
    site.put([AclObject::Token(AclToken { is_local: true, ..token(3, 4) })]);
    assert_eq!(site.0.acl.changed_at(&token(2, 1)), Some(deleted_at));
}
