//! Tests that a change of the ACLs wakes exactly the requests whose token it affects.

use std::future::poll_fn;
use std::sync::atomic::{self, AtomicUsize};

use futures::future::BoxFuture;
use tokio::task::JoinHandle;
use tribune_core::acl::{
    ANONYMOUS_TOKEN, AccessLevel, AclChange, AclObject, AclPolicy, AclRole, AclToken, DefaultPolicy, Resource, Rule,
    TokenSecret,
};
use tribune_core::state::AccessScope;
use tribune_core::{
    AgentCommand, Authorizer, CallError, Command, CommandOutcome, DatacenterName, ReadConsistency, State, Timestamp,
};

use super::*;
use crate::CatalogAuthorizer;

/// The time within which a revocation is documented to reach a blocking query.
const REVOCATION_TIME: Duration = Duration::from_secs(2);

type Pending<'a, T> = BoxFuture<'a, Result<T, CallError>>;

#[derive(Default)]
struct MemoryCatalog(watch::Sender<Arc<State>>);

impl Catalog for MemoryCatalog {
    fn cached(&self, _: &Topic, _: &Authority) -> Option<Arc<State>> {
        Some(Arc::clone(&self.0.borrow()))
    }

    fn is_current(&self, _: &Topic, _: &Authority) -> bool {
        true
    }

    fn read<'a>(&'a self, _: &'a Topic, _: ReadConsistency, _: &'a Authority) -> Pending<'a, Arc<State>> {
        unreachable!()
    }

    fn wait_for_change<'a>(
        &'a self,
        topic: &'a Topic,
        after: Index,
        _: Duration,
        _: &'a Authority,
    ) -> Pending<'a, Arc<State>> {
        let mut states = self.0.subscribe();
        Box::pin(async move { Ok(Arc::clone(&states.wait_for(|it| it.index_of(topic) > after).await.unwrap())) })
    }

    fn propose<'a>(&'a self, _: AgentCommand, _: &'a Authority) -> Pending<'a, CommandOutcome> {
        unreachable!()
    }
}

struct Fixture {
    catalog: Arc<MemoryCatalog>,
    authorizer: Arc<CatalogAuthorizer>,
    /// How often the waiting requests have been polled.
    polls: Arc<AtomicUsize>,
}

impl Fixture {
    fn new(objects: impl IntoIterator<Item = AclObject>) -> Self {
        let catalog = Arc::new(MemoryCatalog::default());
        let scope = AccessScope { datacenter: DatacenterName::new("dc1").unwrap(), default: DefaultPolicy::Deny };
        let authorizer = Arc::new(CatalogAuthorizer::new(catalog.clone(), scope));
        let fixture = Self { catalog, authorizer, polls: Arc::default() };
        fixture.apply(put(objects));
        fixture
    }

    fn apply(&self, change: AclChange) {
        self.catalog.0.send_modify(|state| {
            let index = Index(state.index().0 + 1);
            let effect = Arc::make_mut(state).apply(index, &Command::Acl(Box::new(change)));
            assert_eq!(effect.outcome, CommandOutcome::Applied);
        });
    }

    fn resolve(&self, number: u32) -> Authority {
        self.authorizer.cached(&secret(number)).unwrap()
    }

    /// Starts a request that ends when the rights of `caller` change.
    fn start_wait(&self, caller: Authority) -> JoinHandle<()> {
        let authorizer = Arc::clone(&self.authorizer);
        let polls = Arc::clone(&self.polls);
        tokio::spawn(async move {
            let mut wait = authorizer.wait_for_change(&caller);
            poll_fn(|cx| {
                polls.fetch_add(1, atomic::Ordering::Relaxed);
                wait.as_mut().poll(cx)
            })
            .await;
        })
    }

    /// Lets the revocation time pass, and returns the number of wake-ups since the last call.
    async fn settle(&self) -> usize {
        sleep(REVOCATION_TIME).await;
        self.polls.swap(0, atomic::Ordering::Relaxed)
    }

    /// Changes an unrelated token, and returns while the watcher pauses after that comparison.
    async fn enter_pause(&self) {
        self.apply(put([token(9999, &[], &[])]));
        sleep(COMPARISON_PAUSE / 10).await;
    }
}

fn id(number: u32) -> AclId {
    AclId::new(&format!("6ba7b810-9dad-11d1-80b4-{number:012}")).unwrap()
}

fn secret(number: u32) -> TokenSecret {
    TokenSecret::new(format!("secret {number}"))
}

fn put(objects: impl IntoIterator<Item = AclObject>) -> AclChange {
    AclChange::Copy { put: objects.into_iter().collect(), removed: Vec::new() }
}

fn remove(key: fn(AclId) -> AclKey, number: u32) -> AclChange {
    AclChange::Remove(vec![key(id(number))])
}

fn grants(policies: &[u32]) -> Grants {
    Grants { policies: policies.iter().copied().map(id).collect(), ..Grants::default() }
}

fn policy(number: u32, key: &str) -> AclObject {
    AclObject::Policy(AclPolicy {
        id: id(number),
        name: format!("policy-{number}").into(),
        description: String::new(),
        text: String::new(),
        rules: vec![Rule::exact(Resource::Key, key, AccessLevel::Read)],
        datacenters: Vec::new(),
    })
}

fn role(number: u32, policies: &[u32]) -> AclObject {
    let name = format!("role-{number}").into();
    AclObject::Role(AclRole { id: id(number), name, description: String::new(), grants: grants(policies) })
}

fn token(number: u32, policies: &[u32], roles: &[u32]) -> AclObject {
    token_with(id(number), secret(number), policies, roles)
}

fn token_with(accessor: AclId, secret: TokenSecret, policies: &[u32], roles: &[u32]) -> AclObject {
    AclObject::Token(AclToken {
        accessor,
        secret: secret.into(),
        description: String::new(),
        roles: roles.iter().copied().map(id).collect(),
        grants: grants(policies),
        is_local: false,
        auth_method: None,
        created: Timestamp(0),
        expires: None,
        origin: Default::default(),
    })
}

#[tokio::test(start_paused = true)]
async fn unrelated_changes_wake_none_of_a_thousand_requests() {
    let numbers = (0..1000).map(|number| 2 * number + 2);
    let fixture = Fixture::new(numbers.clone().map(|number| token(number, &[1], &[])).chain([policy(1, "a")]));
    let waits: Vec<_> = numbers.map(|number| fixture.start_wait(fixture.resolve(number))).collect();
    assert_eq!(fixture.settle().await, 1000);

    for change in [
        put([token(1, &[1], &[]), token(501, &[], &[]), token(5000, &[], &[])]),
        put([token(501, &[1], &[])]),
        remove(AclKey::Token, 501),
        put([policy(2, "b"), role(1, &[1])]),
        remove(AclKey::Policy, 2),
    ] {
        fixture.apply(change);
        assert_eq!(fixture.settle().await, 0);
    }

    fixture.apply(remove(AclKey::Token, 2));
    assert!((1..=2).contains(&fixture.settle().await));
    assert!(waits[0].is_finished() && !waits[1..].iter().any(JoinHandle::is_finished));
}

#[tokio::test(start_paused = true)]
async fn a_request_that_starts_between_logins_is_not_woken_by_them() {
    let fixture = Fixture::new([policy(1, "a"), token(1, &[1], &[]), token(2, &[1], &[])]);
    let _earlier = fixture.start_wait(fixture.resolve(1));
    fixture.settle().await;
    fixture.enter_pause().await;
    fixture.apply(put([token(3, &[], &[])]));
    let _later = fixture.start_wait(fixture.resolve(2));
    for number in 100..200 {
        sleep(COMPARISON_PAUSE / 10).await;
        fixture.apply(put([token(number, &[], &[])]));
    }
    assert_eq!(fixture.settle().await, 1, "only the start of the later request");
}

#[tokio::test(start_paused = true)]
async fn every_change_of_rights_ends_the_wait() {
    let changes = [
        put([token(1, &[], &[1])]),
        put([policy(1, "other")]),
        put([policy(2, "other")]),
        put([policy(3, "late")]),
        put([role(1, &[])]),
        remove(AclKey::Token, 1),
        remove(AclKey::Policy, 1),
        remove(AclKey::Policy, 2),
        remove(AclKey::Role, 1),
    ];
    for change in changes {
        for starts_after_change in [false, true] {
            let objects = [policy(1, "a"), policy(2, "b"), role(1, &[2]), token(1, &[1, 3], &[1]), token(2, &[], &[])];
            let fixture = Fixture::new(objects);
            let other = fixture.start_wait(fixture.resolve(2));
            let caller = fixture.resolve(1);
            let early = (!starts_after_change).then(|| fixture.start_wait(caller.clone()));
            fixture.settle().await;
            fixture.apply(change.clone());
            if starts_after_change {
                fixture.settle().await;
            }
            let wait = early.unwrap_or_else(|| fixture.start_wait(caller));
            fixture.settle().await;
            assert!(wait.is_finished() && !other.is_finished(), "{change:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_object_that_exists_only_between_two_comparisons_is_revoked() {
    for (number, object) in [(2, token(2, &[], &[])), (1, policy(1, "a")), (1, role(1, &[2]))] {
        let fixture = Fixture::new([policy(2, "b"), token(1, &[1], &[1]), token(3, &[], &[])]);
        let _other = fixture.start_wait(fixture.resolve(3));
        fixture.settle().await;
        fixture.enter_pause().await;

        let key = object.key();
        fixture.apply(put([object]));
        let wait = fixture.start_wait(fixture.resolve(number));
        sleep(COMPARISON_PAUSE / 10).await;
        fixture.apply(AclChange::Remove(vec![key.clone()]));
        fixture.settle().await;
        assert!(wait.is_finished(), "{key:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_follows_its_secret_to_another_token() {
    let fixture = Fixture::new([policy(1, "a"), token(1, &[1], &[])]);
    let wait = fixture.start_wait(fixture.resolve(1));
    fixture.settle().await;
    fixture.apply(put([token_with(id(2), secret(1), &[1], &[])]));
    fixture.settle().await;
    assert!(!wait.is_finished(), "the rights are the same");
    fixture.apply(remove(AclKey::Token, 2));
    fixture.settle().await;
    assert!(wait.is_finished());
}

#[tokio::test(start_paused = true)]
async fn creating_the_anonymous_token_ends_a_wait_without_a_token() {
    let fixture = Fixture::new([policy(1, "a")]);
    let wait = fixture.start_wait(fixture.authorizer.cached(&TokenSecret::ANONYMOUS).unwrap());
    fixture.settle().await;
    fixture.apply(put([token_with(ANONYMOUS_TOKEN, TokenSecret::ANONYMOUS, &[1], &[])]));
    fixture.settle().await;
    assert!(wait.is_finished());
}

#[tokio::test]
async fn the_last_request_of_a_token_removes_its_channel() {
    let watcher = TokenWatcher::start(Arc::new(MemoryCatalog::default()));
    let first = watcher.subscribe(id(1), Index(1));
    let second = watcher.subscribe(id(1), Index(1));
    drop(first);
    assert_eq!(watcher.tokens.lock().channels.len(), 1);
    drop(second);
    let tokens = watcher.tokens.lock();
    assert!(tokens.channels.is_empty() && tokens.ahead.is_empty());
}
