//! Tests that a secondary converges to the primary, at a cost that follows the change.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::acl::{AclChange, AclToken};
use crate::federation::ClusterId;
use crate::state::acl::test_site::{AclTestSite, any_change, dc, global_token, id, policy, token};
use crate::time::Timestamp;

fn global_objects(site: &AclTestSite) -> Vec<AclObject> {
    let objects = site.0.acl.objects().filter(|stored| stored.value.is_global());
    objects.map(|stored| stored.value.with_hashed_secret().into_owned()).collect()
}

fn next_delta(primary: &AclTestSite, secondary: &AclTestSite) -> AclDelta {
    primary.0.acl_delta(&dc("dc1"), &AclCopier::default().query(&secondary.0), usize::MAX)
}

fn synced_pair() -> (AclTestSite, AclTestSite) {
    let primary = AclTestSite::with((0..20).map(|number| global_token(number, 1)));
    let mut secondary = AclTestSite::default();
    secondary.sync(&primary);
    (primary, secondary)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_secondary_converges_after_any_history(
        events in vec((0..20_u8, any_change()), 0..80),
        bytes_max in 0..1500_usize,
    ) {
        let mut primary = AclTestSite::default();
        let mut secondary = AclTestSite::default();
        let mut saved = AclTestSite::default();
        let mut copier = AclCopier::default();
        for (event, change) in events {
            match event {
                0 => saved = primary.clone(),
                1 => primary.restore(&saved),
                // The primary reuses its indexes for other changes.
                2 => primary = saved.clone(),
                3 => secondary.restore(&saved),
                4 => secondary.change(change),
                5 => {
                    secondary.restart();
                    copier = AclCopier::default();
                }
                6 => std::mem::swap(&mut primary, &mut secondary),
                7..=11 => drop(secondary.step(&mut copier, &primary, bytes_max)),
                _ => primary.change(change),
            }
            let is_equal = global_objects(&secondary) == global_objects(&primary);
            prop_assert_eq!(secondary.0.acl.checksum == primary.0.acl.checksum, is_equal);
        }

        // The pass under way may have been disturbed, but the next one is not.
        for _ in 0..2 {
            secondary.step(&mut copier, &primary, bytes_max);
            while copier.is_in_pass() {
                secondary.step(&mut copier, &primary, bytes_max);
            }
        }
        prop_assert_eq!(global_objects(&secondary), global_objects(&primary));
        prop_assert_eq!(secondary.0.acl_stamp_as_secondary(), primary.stamp_as_primary());
    }
}

#[test]
fn the_checksum_is_stable_and_ignores_how_secrets_are_stored() {
    let mut site = AclTestSite::with([policy(1, "web"), global_token(2, 1)]);
    assert_eq!(site.0.acl.checksum, 0x871b_4fb8_e8c7_69b5);
    let stamp = site.stamp_as_primary();
    site.change(AclChange::HashGlobalSecrets);
    assert_eq!(site.stamp_as_primary(), stamp);
}

#[test]
fn local_tokens_cause_no_replication() {
    let (mut primary, mut secondary) = synced_pair();
    let index = primary.0.index_of(&Topic::GlobalAcl);
    primary.put([AclObject::Token(AclToken { is_local: true, ..token(30, 1) })]);
    secondary.put([AclObject::Token(AclToken { is_local: true, ..token(31, 1) })]);
    assert_eq!(primary.0.index_of(&Topic::GlobalAcl), index);
    assert!(secondary.sync(&primary).is_empty());

    primary.put([global_token(31, 1)]);
    primary.change(AclChange::Remove(vec![AclKey::Token(id(31))]));
    secondary.sync(&primary);
    assert!(secondary.0.acl.token(&id(31)).is_some(), "removing a global token spares a local one");
}

#[test]
fn a_change_sends_only_its_objects_and_takes_one_proposal() {
    let (mut primary, mut secondary) = synced_pair();
    primary.put([AclObject::Token(AclToken { expires: Some(Timestamp(1)), ..token(3, 2) })]);
    primary.change(AclChange::Remove(vec![AclKey::Token(id(4))]));
    primary.restart();
    assert_eq!(next_delta(&primary, &secondary).objects.len(), 1);
    assert_eq!(secondary.sync(&primary).len(), 1);
    assert_eq!(secondary.0.acl.journal, primary.0.acl.journal);
}

#[test]
fn equal_checksums_need_no_full_pass() {
    let (mut primary, mut secondary) = synced_pair();
    primary.restore(&primary.clone());
    assert!(next_delta(&primary, &secondary).objects.is_empty());
    assert_eq!(secondary.sync(&primary).len(), 1);
}

#[test]
fn a_cursor_that_has_left_the_journal_gets_a_full_pass() {
    let (mut primary, mut secondary) = synced_pair();
    primary.change(AclChange::Remove(vec![AclKey::Token(id(4))]));
    let entry = AclJournalEntry { before: primary.0.acl.cursor(), key: first_key(), is_creation: false };
    primary.0.acl.append_to_journal(std::iter::repeat_n(entry, JOURNAL_ENTRIES_MAX));
    assert_eq!(next_delta(&primary, &secondary).objects.len(), 19);
    assert!(secondary.sync(&primary).iter().all(|batch| batch.put.is_empty()));
}

#[test]
fn a_full_pass_ends_although_the_primary_keeps_changing() {
    let mut primary = AclTestSite::with([policy(1, "web"), global_token(2, 1), global_token(3, 1)]);
    let mut secondary = AclTestSite::with([policy(0, "db"), global_token(9, 0)]);
    let mut copier = AclCopier::default();
    for round in 0..4 {
        assert!(secondary.0.acl.policy(&id(0)).is_some() && secondary.0.federation.acl_version().is_none());
        primary.put([policy(1, &format!("web-{round}"))]);
        secondary.step(&mut copier, &primary, 0);
    }
    assert_eq!(secondary.0.acl_stamp_as_secondary(), primary.stamp_as_primary());
}

#[test]
fn policies_are_added_before_tokens_and_removed_after() {
    let primary = AclTestSite::with([global_token(1, 2), policy(2, &"x".repeat(BATCH_BYTES_MAX))]);
    let mut secondary = AclTestSite::with([global_token(3, 4), policy(4, "web")]);
    let keys = |batch: AclBatch| (batch.put.iter().map(AclObject::key).collect::<Vec<_>>(), batch.removed);
    let expected = [
        (vec![], vec![AclKey::Token(id(3))]),
        (vec![AclKey::Policy(id(2))], vec![]),
        (vec![AclKey::Token(id(1))], vec![AclKey::Policy(id(4))]),
    ];
    assert_eq!(secondary.sync(&primary).into_iter().map(keys).collect::<Vec<_>>(), expected);
}

#[test]
fn invalid_deltas_are_rejected() {
    let secondary = AclTestSite::default();
    let valid = next_delta(&AclTestSite::with([policy(1, "web")]), &secondary);
    for delta in [
        AclDelta { objects: vec![global_token(1, 1)], ..valid.clone() },
        AclDelta { objects: vec![AclObject::Token(AclToken { is_local: true, ..token(1, 1) })], ..valid.clone() },
        AclDelta { extent: AclDeltaExtent::Page { next: Some(first_key()) }, ..valid },
    ] {
        assert_eq!(AclCopier::default().accept(delta, &secondary.0), Err(InvalidAclDelta));
    }
}

#[test]
fn a_restore_in_a_secondary_keeps_replicated_acls_of_the_same_origin() {
    let set_origin = |site: &mut AclTestSite, origin: &str| {
        site.0.federation.acl_origin = Some(ClusterId(origin.into()));
    };
    let restored = |running: &AclTestSite, saved: &AclTestSite| {
        let mut records = saved.0.records().collect();
        running.0.keep_replicated_acls(&mut records);
        AclTestSite(State::from_records(records).unwrap())
    };
    let (mut primary, mut secondary) = synced_pair();
    set_origin(&mut secondary, "primary");
    let mut saved = AclTestSite(secondary.0.clone());
    saved.put([AclObject::Token(AclToken { is_local: true, ..token(40, 1) })]);
    primary.put([global_token(30, 1)]);
    primary.change(AclChange::Remove(vec![AclKey::Token(id(0))]));
    secondary.sync(&primary);

    let kept = restored(&secondary, &saved);
    assert_eq!(global_objects(&kept), global_objects(&primary));
    assert_eq!(kept.0.acl_stamp_as_secondary(), primary.stamp_as_primary());
    assert!(kept.0.acl.token(&id(40)).is_some(), "local tokens are restored");

    set_origin(&mut saved, "lost primary");
    assert_eq!(global_objects(&restored(&secondary, &saved)), global_objects(&saved));
}
