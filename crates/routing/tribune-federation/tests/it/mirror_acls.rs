//! Tests for the cache of remote services at a secondary datacenter that cannot replicate ACLs.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use tokio::time::sleep;
use tribune_core::acl::{AccessLevel, AclKey, AclObject, AclPolicy, Resource, Rule, TokenSecret};
use tribune_core::federation::{CacheProblem, ClusterId, FederationChange, RemoteCatalogs};
use tribune_core::{Authority, CallError, FoldedName, Index, Topic};

use crate::mirror::RunningMirror;
use crate::pushed_changes::without_push_terms;
use crate::tokens::{Guard, admit, change, id, put_reader, share_acl_origin, start_mirror};
use crate::world::{FakeStore, Link, World, dc};

/// Outlasts the wait for ACL replication, in simulated time.
const SETTLE: Duration = Duration::from_secs(10);

/// The secondary `dc1`, which has cached `web` of the primary `dc2` but not `db`.
struct SecondarySite {
    world: World,
    home: Arc<FakeStore>,
    primary: Arc<FakeStore>,
    running: RunningMirror,
}

impl SecondarySite {
    async fn start() -> Self {
        let site = Self::without_reads();
        assert_eq!(site.count("web", "revoked").await, Ok((1, None)));
        site
    }

    fn without_reads() -> Self {
        let world = World::default();
        let home = Arc::new(FakeStore::default());
        let primary = Arc::new(FakeStore::default());
        world.put_echo("dc1", "home", Duration::ZERO);
        world.put_guarded_server("dc2", "far", primary.clone(), Router::new(), Arc::new(Guard("dc2", primary.clone())));
        *world.topology("dc1").acl_primary.lock().unwrap() = Some(dc("dc2"));
        share_acl_origin(&[&home, &primary]);
        for store in [&home, &primary] {
            admit(store, "dc2");
            put_reader(store, 1, "kept", &[], false);
            put_reader(store, 2, "revoked", &[], false);
            put_reader(store, 3, "local", &[], true);
        }
        primary.register("web", "n1");
        primary.register("db", "n1");

        let running = start_mirror(&world, &home);
        let site = Self { world, home, primary, running };
        site.record_replication();
        site
    }

    fn record_replication(&self) {
        self.home
            .apply(&FederationChange::SetAclVersion(self.primary.newest().acl_version_as_primary(&dc("dc2"))).into());
    }

    /// Deletes a token only in the primary, and then adds an instance of `web`.
    async fn delete_token_and_register(&self, number: u32) {
        change(&self.primary, Vec::new(), vec![AclKey::Token(id(number))]);
        self.primary.register("web", "n2");
        sleep(SETTLE).await;
    }

    /// Lets the token `kept` read all services, but only on `n2`.
    fn limit_to_second_node(&self) {
        let rules = [
            Rule::prefix(Resource::Service, "", AccessLevel::Read),
            Rule::exact(Resource::Node, "n2", AccessLevel::Read),
        ];
        let policy = AclPolicy {
            id: id(1),
            name: "policy-1".into(),
            description: String::new(),
            text: String::new(),
            rules: rules.into(),
            datacenters: Vec::new(),
        };
        for store in [&self.home, &self.primary] {
            change(store, vec![AclObject::Policy(policy.clone())], Vec::new());
        }
        self.record_replication();
    }

    /// Makes a change whose summaries arrive with the waiting call, while the calls for its instances fail.
    async fn deliver_only_summaries(&self, write: impl FnOnce(&FakeStore)) {
        self.world.map_requests("far", without_push_terms);
        // The waiting call has to end, because it has asked for pushes.
        sleep(30 * SETTLE).await;
        self.world.link("dc2", Link::Closed);
        write(&self.primary);
        sleep(6 * SETTLE).await;
    }

    async fn deliver_instances(&self) {
        self.world.link("dc2", Link::Up(Duration::from_millis(1)));
        sleep(6 * SETTLE).await;
    }

    /// Returns the number of services in a `?stale` list, and its index.
    async fn stale_list(&self, secret: &str) -> (usize, Index) {
        let caller = Authority::Bearer(TokenSecret::new(secret));
        let list = self.running.mirror.list_stale_services(&dc("dc2"), &caller).await.unwrap();
        (list.value.services.len(), list.position.index)
    }

    async fn partition(&self) {
        self.world.link("dc2", Link::Cut);
        self.world.topology("dc1").set_relays("dc2", &[]);
        sleep(6 * SETTLE).await;
    }

    async fn count(&self, service: &str, secret: &str) -> Result<(usize, Option<Duration>), CallError> {
        self.running.count_as("dc2", service, &Authority::Bearer(TokenSecret::new(secret))).await
    }

    fn has_sent_token(&self) -> bool {
        self.world.sent().iter().any(|sent| sent.headers.contains_key("x-consul-token"))
    }
}

#[tokio::test(start_paused = true)]
async fn data_travels_no_farther_than_revocation() {
    let site = SecondarySite::start().await;
    site.delete_token_and_register(2).await;
    assert!(matches!(site.count("web", "revoked").await, Err(CallError::Denied(_))));
    assert!(site.count("db", "revoked").await.is_err());

    change(&site.home, Vec::new(), vec![AclKey::Token(id(2))]);
    site.record_replication();
    sleep(SETTLE).await;
    assert!(site.count("web", "revoked").await.is_err());
    site.partition().await;
    assert!(matches!(site.count("web", "kept").await, Ok((2, Some(_)))));
}

#[tokio::test(start_paused = true)]
async fn an_open_response_carries_a_revocation_and_ends_with_the_access() {
    for is_denied in [false, true] {
        let site = SecondarySite::start().await;
        sleep(SETTLE).await;
        site.primary.register("web", "pushed");
        sleep(SETTLE).await;
        // From here on, only the open response delivers anything.
        site.world.link("dc2", Link::Closed);
        if is_denied {
            site.primary.apply(&FederationChange::SetAclOrigin(ClusterId("rebuilt".into())).into());
        }
        site.delete_token_and_register(2).await;
        assert_eq!(site.count("web", "kept").await.unwrap().0, if is_denied { 2 } else { 3 });
        assert_eq!(site.count("web", "revoked").await.is_ok(), is_denied);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hidden_service_has_the_state_of_an_unused_name() {
    let site = SecondarySite::start().await;
    let anonymous = Authority::Bearer(TokenSecret::ANONYMOUS);
    let mirror = &site.running.mirror;
    let hidden = mirror.read_service(&dc("dc2"), &FoldedName::new("web"), &anonymous).await.unwrap();
    let unused = mirror.read_service(&dc("dc2"), &FoldedName::new("unused"), &anonymous).await.unwrap();
    assert!(Arc::ptr_eq(&hidden.state, &unused.state));
}

#[tokio::test(start_paused = true)]
async fn a_valid_token_reads_new_data_while_acls_lag() {
    let site = SecondarySite::start().await;
    site.delete_token_and_register(2).await;
    assert_eq!([site.count("web", "kept").await, site.count("db", "kept").await], [Ok((2, None)), Ok((1, None))]);
    assert_eq!(site.count("web", "local").await, Ok((2, None)));
    assert_eq!(site.running.mirror.cache_problem(&dc("dc2")), Some(CacheProblem::AclsBehind));
    assert!(!site.has_sent_token());
    site.partition().await;
    assert!(matches!(site.count("web", "kept").await, Ok((2, Some(_)))));
}

#[tokio::test(start_paused = true)]
async fn a_denied_feed_keeps_the_copy_until_a_restriction_and_proves_nothing_absent() {
    let site = SecondarySite::start().await;
    site.primary.apply(&FederationChange::SetAclOrigin(ClusterId("rebuilt".into())).into());
    sleep(SETTLE).await;
    assert!(matches!(site.count("web", "kept").await, Ok((1, Some(_)))));
    assert!(site.count("new", "kept").await.is_err());
    assert!(site.count("web", "anonymous").await.is_err());
    assert_eq!(site.running.mirror.cache_problem(&dc("dc2")), Some(CacheProblem::Denied));

    site.world.topology("dc2").restrict("dc1");
    sleep(SETTLE).await;
    assert!(site.count("web", "kept").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn local_tokens_of_the_primary_hold_nothing_back() {
    let site = SecondarySite::start().await;
    site.delete_token_and_register(3).await;
    assert_eq!(site.count("web", "kept").await, Ok((2, None)));
    assert!(!site.has_sent_token());
}

#[tokio::test(start_paused = true)]
async fn a_denied_read_fetches_nothing() {
    let site = SecondarySite::without_reads();
    assert_eq!(site.count("db", "anonymous").await, Ok((0, None)));
    assert!(site.count("db", "made up").await.is_err());
    sleep(SETTLE).await;
    site.partition().await;
    assert!(site.count("db", "kept").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_overview_has_the_permissions_of_its_token_without_sending_it() {
    let site = SecondarySite::start().await;
    for (secret, expected) in [("kept", vec![1, 1]), ("anonymous", Vec::new())] {
        let caller = Authority::Bearer(TokenSecret::new(secret));
        let list = site.running.mirror.count_services(&dc("dc2"), &caller).await.unwrap();
        assert_eq!(list.services.iter().map(|(_, counts)| counts.in_service.passing).collect::<Vec<u32>>(), expected);
    }
    assert!(!site.has_sent_token());
}

#[tokio::test(start_paused = true)]
async fn the_list_omits_services_that_run_only_on_hidden_nodes() {
    let site = SecondarySite::without_reads();
    site.limit_to_second_node();
    site.primary.register("web", "n2");

    let caller = Authority::Bearer(TokenSecret::new("kept"));
    for is_partitioned in [false, true] {
        if is_partitioned {
            site.partition().await;
        }
        let list = site.running.mirror.list_services(&dc("dc2"), &caller).await.unwrap();
        let names: Vec<_> = list.services.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!((names, list.is_filtered), (vec!["web"], true));
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_filtered_by_node_gets_its_index_only_with_its_instances() {
    let site = SecondarySite::without_reads();
    site.limit_to_second_node();
    assert_eq!(site.count("web", "kept").await, Ok((0, None)));
    let old_index = site.primary.newest().index_of(&Topic::Services);

    site.deliver_only_summaries(|primary| primary.register("web", "n2")).await;
    let new_index = site.primary.newest().index_of(&Topic::Services);
    assert_eq!(site.stale_list("local").await, (2, new_index), "the summaries have not arrived");
    let (count, index) = site.stale_list("kept").await;
    assert_eq!(count, 0);
    assert!((old_index..new_index).contains(&index), "the list at {index} lacks the change at {new_index}");

    site.deliver_instances().await;
    assert_eq!(site.stale_list("kept").await, (1, new_index));
}

#[tokio::test(start_paused = true)]
async fn the_rights_index_stays_below_instances_that_have_not_arrived() {
    let site = SecondarySite::start().await;
    site.deliver_only_summaries(|primary| {
        primary.register("web", "n2");
        change(primary, Vec::new(), vec![AclKey::Token(id(2))]);
    })
    .await;
    let web = FoldedName::new("web");
    let caller = Authority::Bearer(TokenSecret::new("kept"));
    let before = site.running.mirror.read_stale_service(&dc("dc2"), &web, &caller).await.unwrap().position;

    site.deliver_instances().await;
    let after = site.running.mirror.read_stale_service(&dc("dc2"), &web, &caller).await.unwrap().position;
    assert!(before.index.max(before.rights_index_max) < after.index, "{before:?}, then {after:?}");
    assert_eq!(after.rights_index_max, site.primary.newest().index_of(&Topic::GlobalAcl));
}

#[tokio::test(start_paused = true)]
async fn only_the_token_that_the_source_has_changed_counts_as_revised() {
    let site = SecondarySite::start().await;
    let policy = AclPolicy {
        id: id(1),
        name: "policy-1".into(),
        description: String::new(),
        text: String::new(),
        rules: [Rule::prefix(Resource::Service, "w", AccessLevel::Read)].into(),
        datacenters: Vec::new(),
    };
    change(&site.primary, vec![AclObject::Policy(policy)], Vec::new());
    sleep(SETTLE).await;
    for (secret, is_revised) in [("kept", true), ("revoked", false)] {
        let caller = Authority::Bearer(TokenSecret::new(secret));
        let list = site.running.mirror.list_stale_services(&dc("dc2"), &caller).await.unwrap();
        assert_eq!(list.position.has_revised_rights, is_revised, "{secret}");
    }
}
