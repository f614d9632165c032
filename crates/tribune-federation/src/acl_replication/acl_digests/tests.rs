//! Tests that a replica converges to the primary regardless of missed changes.

use tribune_core::acl::{AclId, AclPolicy, AclToken, Grants, TokenSecret};
use tribune_core::{Command, CommandOutcome, Index, State};

use super::*;

const NOW: Timestamp = Timestamp(1000);

fn id(number: u32) -> AclId {
    AclId::new(&format!("{number:08x}-0000-4000-8000-000000000000")).unwrap()
}

fn policy(number: u32, text: &str) -> AclObject {
    AclObject::Policy(AclPolicy {
        id: id(number),
        name: format!("policy-{number}").into(),
        description: String::new(),
        text: text.to_owned(),
        rules: Vec::new(),
        datacenters: Vec::new(),
    })
}

fn token(number: u32, secret: &str) -> AclToken {
    AclToken {
        accessor: id(number),
        secret: TokenSecret::new(secret).into(),
        description: String::new(),
        roles: Vec::new(),
        grants: Grants::default(),
        is_local: false,
        auth_method: None,
        created: Timestamp(0),
        expires: None,
    }
}

#[derive(Default)]
struct Datacenter(State);

impl Datacenter {
    fn with(objects: impl IntoIterator<Item = AclObject>) -> Self {
        let mut datacenter = Self::default();
        datacenter.change(AclChange::Copy { put: objects.into_iter().collect(), removed: Vec::new() });
        datacenter
    }

    fn change(&mut self, change: AclChange) {
        let index = Index(self.0.index().0 + 1);
        let outcome = self.0.apply(index, &Command::Acl(Box::new(change))).outcome;
        assert!(!matches!(outcome, CommandOutcome::Refused(_)), "{outcome:?}");
    }

    /// Fetches from `primary` repeatedly, at most `bytes_max` at a time. Returns the numbers of responses and changes.
    fn copy_from(&mut self, primary: &Self, bytes_max: usize) -> (usize, usize) {
        let known = AclDigests::new(self.0.acl());
        let mut first = Some(0);
        let mut responses = 0;
        let mut written = 0;
        while let Some(from) = first {
            let remote = primary.0.acl();
            let (buckets, next) = AclDigests::new(remote).differing_buckets(&known, from, remote, bytes_max);
            for change in changes_to_copy(&buckets, self.0.acl(), NOW) {
                self.change(change);
                written += 1;
            }
            first = next;
            responses += 1;
        }
        (responses, written)
    }

    fn objects(&self) -> Vec<AclObject> {
        self.0.acl().objects().map(|object| object.value.with_hashed_secret().into_owned()).collect()
    }
}

#[test]
fn no_digest_makes_the_primary_send_a_secret() {
    let primary = Datacenter::with([AclObject::Token(token(1, "s3cret"))]);
    let acl = primary.0.acl();
    let (buckets, _) = AclDigests::new(acl).differing_buckets(&AclDigests::default(), 0, acl, usize::MAX);
    assert_eq!(buckets.iter().map(|bucket| bucket.objects.len()).sum::<usize>(), 1);
    assert!(!encode(&buckets).windows(6).any(|window| window == b"s3cret"));
}

#[test]
fn only_changed_global_objects_are_replicated() {
    let primary = Datacenter::with([policy(1, "a"), policy(2, "b"), AclObject::Token(token(3, "s3"))]);
    let local = AclObject::Token(AclToken { is_local: true, ..token(9, "s9") });
    let primary_only = AclObject::Token(AclToken { is_local: true, ..token(8, "s8") });
    let mut copy = Datacenter::with([policy(2, "old"), AclObject::Token(token(4, "s4")), local.clone()]);
    assert_eq!(copy.copy_from(&primary, usize::MAX), (1, 1));
    let mut expected = primary.objects();
    expected.push(local);
    assert_eq!(copy.objects(), expected);
    assert_eq!(copy.copy_from(&primary, usize::MAX), (1, 0), "unchanged objects are not rewritten");
    let mut primary = primary;
    primary.change(AclChange::Copy { put: vec![primary_only], removed: vec![AclKey::Token(id(3))] });
    assert_eq!(copy.copy_from(&primary, usize::MAX), (1, 1));
    assert!(copy.0.acl().token(&id(3)).is_none(), "a removed token is removed everywhere");
    assert!(copy.0.acl().token(&id(8)).is_none(), "a local token is not replicated");
}

#[test]
fn large_set_replicates_in_batches() {
    let text = "x".repeat(10_000);
    let primary = Datacenter::with((0..500).map(|number| policy(number, &text)));
    let mut copy = Datacenter::default();
    let (responses, written) = copy.copy_from(&primary, 1 << 20);
    assert!((4..=6).contains(&responses) && written >= responses, "{responses} responses, {written} proposals");
    assert_eq!(copy.objects(), primary.objects());
}

#[test]
fn policies_are_added_before_tokens_and_removed_after() {
    let huge = "x".repeat(CHANGE_BYTES_MAX);
    let remote = Datacenter::with([AclObject::Token(token(1, "s1")), policy(2, &huge)]);
    let local = Datacenter::with([AclObject::Token(token(3, "s3")), policy(4, "")]);
    let known = AclDigests::new(local.0.acl());
    let (buckets, _) = AclDigests::new(remote.0.acl()).differing_buckets(&known, 0, remote.0.acl(), usize::MAX);
    let changes = changes_to_copy(&buckets, local.0.acl(), NOW);
    let steps = changes.into_iter().map(|change| match change {
        AclChange::Copy { put, removed } => (put.iter().map(AclObject::key).collect::<Vec<_>>(), removed),
        other => panic!("{other:?}"),
    });
    let [policy, tokens] = [AclKey::Policy, AclKey::Token];
    let expected =
        vec![(vec![], vec![tokens(id(3))]), (vec![policy(id(2))], vec![]), (vec![tokens(id(1))], vec![policy(id(4))])];
    assert_eq!(steps.collect::<Vec<_>>(), expected);
}

#[test]
fn expired_tokens_are_not_replicated() {
    let expired = AclToken { expires: Some(NOW), ..token(1, "s1") };
    let primary = Datacenter::with([AclObject::Token(expired)]);
    let mut copy = Datacenter::default();
    assert_eq!(copy.copy_from(&primary, usize::MAX), (1, 0));
}
