//! Tests of tokens, their linked objects and the resulting rights.

use std::time::Duration;

use super::*;
use crate::acl::{Access, AccessLevel, BindType, Resource, ServiceIdentity};
use crate::authority::Authority;
use crate::command::{Command, CommandOutcome, CommandRefusal};

fn id(number: u32) -> AclId {
    AclId::new(&format!("{number:08x}-0000-4000-8000-000000000000")).unwrap()
}

fn policy(number: u32, name: &str, rules: Vec<Rule>) -> AclPolicy {
    AclPolicy {
        id: id(number),
        name: name.into(),
        description: String::new(),
        text: String::new(),
        rules,
        datacenters: Vec::new(),
    }
}

fn token(number: u32, secret: &str, policies: &[u32]) -> AclToken {
    AclToken {
        accessor: id(number),
        secret: TokenSecret::new(secret).into(),
        description: String::new(),
        roles: Vec::new(),
        grants: Grants { policies: policies.iter().copied().map(id).collect(), ..Grants::default() },
        is_local: false,
        auth_method: None,
        created: Timestamp(0),
        expires: None,
        origin: Default::default(),
    }
}

fn keys(prefix: &str, level: AccessLevel) -> Vec<Rule> {
    vec![Rule::prefix(Resource::Key, prefix, level)]
}

#[derive(Default)]
struct Log(State);

impl Log {
    fn change(&mut self, change: AclChange) -> Result<CommandOutcome, AclRefusal> {
        match self.0.apply(Index(self.0.index().0 + 1), &Command::Acl(Box::new(change))).outcome {
            CommandOutcome::Refused(CommandRefusal::Acl(refusal)) => Err(refusal),
            outcome => Ok(outcome),
        }
    }

    fn put(&mut self, object: AclObject) -> Result<CommandOutcome, AclRefusal> {
        let is_new = self.0.acl().object(&object.key()).is_none();
        self.change(AclChange::Put { object, is_new })
    }

    fn may_write(&self, secret: &str, key: &str) -> Option<bool> {
        let scope = AccessScope { datacenter: DatacenterName::new("dc1").unwrap(), default: DefaultPolicy::Deny };
        let caller = self.0.authorize(&TokenSecret::new(secret), &scope, Timestamp(1000))?;
        Some(caller.rights.allows(Resource::Key, key, Access::Write))
    }
}

#[test]
fn rights_index_tracks_only_linked_objects() {
    let scope = AccessScope { datacenter: DatacenterName::new("dc1").unwrap(), default: DefaultPolicy::Deny };
    let caller = |log: &Log| {
        Authority::Token(Arc::new(log.0.authorize(&TokenSecret::new("s"), &scope, Timestamp(1000)).unwrap()))
    };
    let mut log = Log::default();
    log.put(AclObject::Policy(policy(1, "a", keys("a/", AccessLevel::Read)))).unwrap();
    log.put(AclObject::Token(token(9, "s", &[1]))).unwrap();
    log.put(AclObject::Token(token(8, "other", &[1]))).unwrap();
    assert_eq!(caller(&log).rights_index(&log.0), Index(0), "an unchanged token leaves indexes as they are");

    let before = log.0.clone();
    log.put(AclObject::Policy(policy(1, "a", keys("b/", AccessLevel::Read)))).unwrap();
    let changed = log.0.index();
    log.put(AclObject::Policy(policy(2, "unrelated", Vec::new()))).unwrap();
    assert_eq!(caller(&log).rights_index(&log.0), changed);
    assert_eq!(caller(&log).rights_index(&before), before.index(), "no index is beyond the state that was read");
}

#[test]
fn token_rights_follow_linked_policies_and_roles() {
    let mut log = Log::default();
    log.put(AclObject::Policy(policy(1, "a", keys("a/", AccessLevel::Write)))).unwrap();
    log.put(AclObject::Policy(policy(2, "b", keys("b/", AccessLevel::Write)))).unwrap();
    let grants = Grants { policies: vec![id(2)], ..Grants::default() };
    log.put(AclObject::Role(AclRole { id: id(3), name: "r".into(), description: String::new(), grants })).unwrap();
    log.put(AclObject::Token(AclToken { roles: vec![id(3)], ..token(9, "s", &[1]) })).unwrap();
    assert_eq!((log.may_write("s", "a/x"), log.may_write("s", "b/x")), (Some(true), Some(true)));
    assert_eq!((log.may_write("s", "c"), log.may_write("S", "a/x")), (Some(false), None));

    // Updating the rules updates the rights.
    log.put(AclObject::Policy(policy(1, "a", keys("a/", AccessLevel::Read)))).unwrap();
    assert_eq!(log.may_write("s", "a/x"), Some(false));
    log.change(AclChange::Remove(vec![AclKey::Role(id(3))])).unwrap();
    assert_eq!(log.may_write("s", "b/x"), Some(false));
    log.change(AclChange::Remove(vec![AclKey::Token(id(9))])).unwrap();
    assert_eq!((log.may_write("s", "a/x"), log.may_write("anonymous", "a/x")), (None, Some(false)));
}

#[test]
fn policies_and_identities_are_scoped_to_their_datacenters() {
    let mut log = Log::default();
    let elsewhere = AclPolicy { datacenters: vec!["dc2".into()], ..policy(1, "a", keys("", AccessLevel::Write)) };
    log.put(AclObject::Policy(elsewhere)).unwrap();
    let identity = |datacenter: &str| ServiceIdentity { service: "web".into(), datacenters: vec![datacenter.into()] };
    for (number, datacenter, expected) in [(8, "dc2", false), (9, "DC1", true)] {
        let mut token = token(number, datacenter, &[1]);
        token.grants.service_identities.push(identity(datacenter));
        log.put(AclObject::Token(token)).unwrap();
        assert_eq!(log.may_write(datacenter, "x"), Some(false));
        let scope = AccessScope { datacenter: DatacenterName::new("dc1").unwrap(), default: DefaultPolicy::Deny };
        let caller = log.0.authorize(&TokenSecret::new(datacenter), &scope, Timestamp(0)).unwrap();
        assert_eq!(caller.rights.allows(Resource::Service, "web", Access::Write), expected, "{datacenter}");
    }
}

#[test]
fn names_ids_and_secrets_are_unique() {
    let mut log = Log::default();
    log.put(AclObject::Policy(policy(1, "Ops", Vec::new()))).unwrap();
    let taken = log.put(AclObject::Policy(policy(2, "ops", Vec::new())));
    assert_eq!(taken, Err(AclRefusal::PolicyNameTaken("ops".into())));
    log.put(AclObject::Policy(policy(1, "other", Vec::new()))).unwrap();
    log.put(AclObject::Policy(policy(2, "ops", Vec::new()))).unwrap();
    log.put(AclObject::Token(token(3, "s", &[]))).unwrap();
    assert_eq!(log.put(AclObject::Token(token(4, "s", &[]))), Err(AclRefusal::SecretTaken));
    let again = AclChange::Put { object: AclObject::Token(token(3, "t", &[])), is_new: true };
    assert_eq!(log.change(again), Err(AclRefusal::AccessorTaken));
    let absent = AclChange::Put { object: AclObject::Token(token(5, "t", &[])), is_new: false };
    assert_eq!(log.change(absent), Err(AclRefusal::Missing(AclKey::Token(id(5)))));
}

#[test]
fn only_one_bootstrap_wins_until_it_is_reset() {
    let mut log = Log::default();
    let boot = |number, secret, reset| AclChange::Bootstrap { token: token(number, secret, &[]), reset };
    log.change(boot(1, "a", None)).unwrap();
    let done = log.0.acl().bootstrapped();
    assert_eq!(log.change(boot(2, "b", None)), Err(AclRefusal::Bootstrapped(done)));
    assert_eq!(log.change(boot(2, "b", Some(Index(done.0 + 7)))), Err(AclRefusal::Bootstrapped(done)));
    assert_eq!(log.change(boot(2, "b", Some(done))), Ok(CommandOutcome::Applied));
    assert!(log.0.acl().bootstrapped() > done);
    assert!(log.may_write("a", "x").is_some() && log.may_write("b", "x").is_some());
}

#[test]
fn expired_token_is_rejected_and_listed_for_removal() {
    let mut log = Log::default();
    for (number, secret, expires) in [(1, "early", 1000), (2, "late", 1001)] {
        log.put(AclObject::Token(AclToken { expires: Some(Timestamp(expires)), ..token(number, secret, &[]) }))
            .unwrap();
    }
    assert_eq!((log.may_write("early", "x"), log.may_write("late", "x")), (None, Some(false)));
    assert_eq!(log.0.acl().expired_tokens(Timestamp(1000)).collect::<Vec<_>>(), [&id(1)]);
    log.change(AclChange::Remove(vec![AclKey::Token(id(1))])).unwrap();
    assert_eq!(log.0.acl().next_expiry(), Some(Timestamp(1001)));
}

#[test]
fn auth_method_delete_cascades_to_rules_and_tokens() {
    let mut log = Log::default();
    let method = AuthMethod {
        name: "m".into(),
        kind: "jwt".into(),
        display_name: String::new(),
        description: String::new(),
        token_ttl: Duration::ZERO,
        token_locality: None,
        config: "{}".into(),
        origin: Default::default(),
    };

    let rule = BindingRule {
        id: id(1),
        description: String::new(),
        auth_method: "m".into(),
        selector: String::new(),
        bind_type: BindType::Service,
        bind_name: "web".into(),
        template_variable: String::new(),
    };

    let missing = Err(AclRefusal::Missing(AclKey::AuthMethod(FoldedName::new("m"))));
    assert_eq!(log.put(AclObject::BindingRule(rule.clone())), missing);

    let of_login = |number, secret| AclToken { auth_method: Some("m".into()), ..token(number, secret, &[]) };
    assert_eq!(log.put(AclObject::Token(of_login(2, "s"))), missing);
    for display_name in ["old", "new"] {
        let object = AclObject::AuthMethod(AuthMethod { display_name: display_name.to_owned(), ..method.clone() });
        log.change(AclChange::Put { object, is_new: true }).unwrap();
    }
    assert_eq!(log.0.acl().auth_method("M").unwrap().display_name, "new");

    log.put(AclObject::BindingRule(rule)).unwrap();
    log.put(AclObject::Token(of_login(2, "s"))).unwrap();
    log.put(AclObject::Token(token(3, "t", &[]))).unwrap();
    let restored = State::from_records(log.0.records()).unwrap();
    assert_eq!(restored, log.0);
    log.change(AclChange::Remove(vec![AclKey::AuthMethod(FoldedName::new("M"))])).unwrap();
    assert_eq!(log.0.acl().objects().map(|object| object.value.key()).collect::<Vec<_>>(), [AclKey::Token(id(3))]);
}

#[test]
fn replication_replaces_conflicting_objects() {
    let mut log = Log::default();
    log.put(AclObject::Policy(policy(1, "ops", Vec::new()))).unwrap();
    log.put(AclObject::Policy(policy(2, "gone", Vec::new()))).unwrap();
    let put = vec![AclObject::Policy(policy(3, "Ops", keys("", AccessLevel::Write)))];
    let copy = AclChange::Copy { put, removed: vec![AclKey::Policy(id(2))] };
    assert_eq!(log.change(copy.clone()), Ok(CommandOutcome::Applied));
    assert_eq!(log.0.acl().objects().map(|object| object.value.key()).collect::<Vec<_>>(), [AclKey::Policy(id(3))]);
    assert_eq!(log.change(copy), Ok(CommandOutcome::Unchanged));
}

#[test]
fn hashed_secrets_verify_the_same_tokens() {
    let mut log = Log::default();
    log.put(AclObject::Policy(policy(1, "a", keys("", AccessLevel::Write)))).unwrap();
    log.put(AclObject::Token(token(8, "global", &[1]))).unwrap();
    log.put(AclObject::Token(AclToken { is_local: true, ..token(9, "local", &[1]) })).unwrap();
    log.change(AclChange::HashGlobalSecrets).unwrap();
    let is_plain = |number| log.0.acl().token(&id(number)).unwrap().secret.plaintext().is_some();
    assert_eq!((is_plain(8), is_plain(9)), (false, true));
    assert_eq!((log.may_write("global", "k"), log.may_write("local", "k")), (Some(true), Some(true)));
    assert_eq!(log.put(AclObject::Token(token(7, "global", &[]))), Err(AclRefusal::SecretTaken));
    assert_eq!(log.0.acl().secrets_hashed(), Some(Index(4)));
    assert_eq!(State::from_records(log.0.records()).as_ref(), Ok(&log.0));

    let restored = State::from_records(log.0.records().map(|record| record.rebased_to(Index(20)))).unwrap();
    assert_eq!(restored.acl().secrets_hashed(), None);
    log.put(AclObject::Token(token(7, "new", &[]))).unwrap();
    assert_eq!(log.0.acl().secrets_hashed(), None);
}

#[test]
fn an_admission_by_token_ends_with_the_token() {
    let dc = |name| DatacenterName::new(name).unwrap();
    let admit = |name, token| AclChange::Admit {
        primary: dc("dc1"),
        admission: crate::acl::DatacenterAdmission::new(dc(name), token),
    };

    let mut log = Log::default();
    let trusted = |log: &Log| ["dc1", "dc2", "dc3"].map(|name| log.0.is_admitted(&dc(name), Some(&dc("dc1"))));
    assert_eq!(trusted(&log), [true, false, false], "without admissions, only the primary is trusted");
    assert!(log.0.is_admitted(&dc("dc2"), None), "without ACLs, no admission is needed");
    assert!(log.change(admit("dc2", Some(id(9)))).is_err());

    log.put(AclObject::Token(token(9, "replication", &[]))).unwrap();
    log.change(admit("dc2", Some(id(9)))).unwrap();
    assert_eq!(trusted(&log), [true, true, false]);
    log.change(admit("dc3", None)).unwrap();
    assert_eq!(log.change(admit("dc3", Some(id(9)))), Ok(CommandOutcome::Unchanged));
    log.change(AclChange::Remove(vec![AclKey::Token(id(9))])).unwrap();
    assert_eq!(trusted(&log), [true, false, true]);
}

#[test]
fn an_origin_outlives_updates_and_changes_no_checksum() {
    let origin = crate::acl::CredentialOrigin::root("the bootstrap");
    let plain = token(9, "s", &[]);
    let renamed = AclToken { description: "renamed".to_owned(), ..plain.clone() };
    let recorded = |token: &AclToken| AclToken { origin: origin.clone(), ..token.clone() };
    let put = |state: &mut State, token: AclToken| {
        let change = AclChange::Copy { put: vec![AclObject::Token(token)], removed: Vec::new() };
        state.apply(Index(state.index().0 + 1), &crate::Command::Acl(Box::new(change)));
    };

    // The second state is that of version 0.1, which drops every origin. The third copies it late.
    let mut states = [State::default(), State::default(), State::default()];
    for tokens in [
        [recorded(&plain), plain.clone(), plain.clone()],
        [plain.clone(), plain.clone(), recorded(&plain)],
        [renamed.clone(), renamed.clone(), renamed.clone()],
    ] {
        for (state, token) in states.iter_mut().zip(tokens) {
            put(state, token);
        }
        for state in &states {
            assert!(state.records_without_tombstones().eq(states[1].records_without_tombstones()));
            assert_eq!(state.acl().checksum, states[1].acl().checksum);
        }
    }
    for state in [&states[0], &states[2]] {
        assert_eq!(state.acl().token(&id(9)), Some(&recorded(&renamed)));
    }
}
