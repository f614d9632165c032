//! Tests for token permissions across datacenters, and for which datacenters receive secrets.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::Request;
use http_body_util::Full;
use tribune_core::acl::{
    AccessLevel, AclChange, AclId, AclKey, AclObject, AclPolicy, AclToken, DatacenterAdmission, DefaultPolicy, Grants,
    Resource, Rule, TokenSecret,
};
use tribune_core::federation::{DatacenterTrust, FederationChange};
use tribune_core::prepared_query::{PreparedQueryDefinition, ServiceQuery};
use tribune_core::state::AccessScope;
use tribune_core::{
    Authority, AuthorizeError, Authorizer, CallError, Catalog, Command, FoldedName, ReadConsistency, Timestamp, Topic,
};
use tribune_federation::{DcLayer, Forwarder, MirrorConfig};
use tribune_rpc_server::{RpcService, ServerResolver};

use crate::mirror::RunningMirror;
use crate::topology::cluster_of;
use crate::world::{FakeStore, Link, World, dc, get, ok_response, read};

pub(crate) fn id(number: u32) -> AclId {
    AclId::new(&format!("{number:08x}-0000-4000-8000-000000000000")).unwrap()
}

/// Resolves the tokens of a datacenter, and denies by default.
pub(crate) struct Guard(pub(crate) &'static str, pub(crate) Arc<FakeStore>);

impl Authorizer for Guard {
    fn default_policy(&self) -> Option<DefaultPolicy> {
        Some(DefaultPolicy::Deny)
    }

    fn cached(&self, secret: &TokenSecret) -> Option<Authority> {
        let scope = AccessScope { datacenter: dc(self.0), default: DefaultPolicy::Deny };
        Some(Authority::Token(Arc::new(self.1.newest().authorize(secret, &scope, Timestamp(0))?)))
    }

    fn authorize<'a>(&'a self, secret: &'a TokenSecret) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
        Box::pin(async move { self.cached(secret).ok_or(AuthorizeError::UnknownToken) })
    }

    fn wait_for_change<'a>(&'a self, authority: &'a Authority) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Authority::Token(token) = authority else { return std::future::pending().await };
            if authority.is_delegated() {
                return std::future::pending().await;
            }
            while self.cached(&token.secret).as_ref() == Some(authority) {
                let seen = self.1.newest().index_of(&Topic::Acl);
                self.1.wait_for_change(&Topic::Acl, seen, Duration::from_secs(60), authority).await.unwrap();
            }
        })
    }
}

/// Stores a policy to see services, and a token for it of the same number.
pub(crate) fn put_reader(store: &FakeStore, number: u32, secret: &str, datacenters: &[&str], is_local: bool) {
    let policy = AclPolicy {
        id: id(number),
        name: format!("policy-{number}").into(),
        description: String::new(),
        text: String::new(),
        rules: [Resource::Service, Resource::Node].map(|it| Rule::prefix(it, "", AccessLevel::Read)).into(),
        datacenters: datacenters.iter().copied().map(Into::into).collect(),
    };

    let token = AclToken {
        accessor: id(number),
        secret: TokenSecret::new(secret).into(),
        description: String::new(),
        roles: Vec::new(),
        grants: Grants { policies: vec![id(number)], ..Grants::default() },
        is_local,
        auth_method: None,
        created: Timestamp(0),
        expires: None,
        origin: Default::default(),
    };
    change(store, vec![AclObject::Policy(policy), AclObject::Token(token)], Vec::new());
}

pub(crate) fn change(store: &FakeStore, put: Vec<AclObject>, removed: Vec<AclKey>) {
    assert!(store.apply(&Command::Acl(Box::new(AclChange::Copy { put, removed }))).is_change());
}

/// Admits a datacenter by name, with `dc1` as the primary.
pub(crate) fn admit(store: &FakeStore, name: &str) {
    let admission = DatacenterAdmission::new(dc(name), None);
    assert!(store.apply(&Command::Acl(Box::new(AclChange::Admit { primary: dc("dc1"), admission }))).is_change());
}

fn forwarder(world: &World, home: &Arc<FakeStore>) -> Forwarder {
    Forwarder::new(dc("dc1"), home.clone(), world.transport("dc1"), world.topology("dc1"), Default::default())
}

pub(crate) fn share_acl_origin(stores: &[&FakeStore]) {
    for store in stores {
        store.apply(&FederationChange::SetAclOrigin(cluster_of("dc1")).into());
    }
}

pub(crate) fn start_mirror(world: &World, home: &Arc<FakeStore>) -> RunningMirror {
    let config = MirrorConfig { authorizer: Arc::new(Guard("dc1", home.clone())), ..MirrorConfig::new(dc("dc1")) };
    RunningMirror::start(config, home.clone(), forwarder(world, home))
}

pub(crate) fn with_token(uri: &str, secret: &str) -> Request<Full<Bytes>> {
    let mut request = get(uri);
    request.headers_mut().insert("x-consul-token", secret.parse().unwrap());
    request
}

#[tokio::test(start_paused = true)]
async fn local_token_is_not_forwarded() {
    let world = World::default();
    let home = Arc::new(FakeStore::default());
    world.put_echo("dc2", "a", Duration::ZERO);
    put_reader(&home, 1, "global", &[], false);
    put_reader(&home, 2, "local", &[], true);

    let forwarder = forwarder(&world, &home);
    let bearer = |secret: &str| {
        let mut request = get("/v1/kv/a");
        request.headers_mut().insert("authorization", format!("Bearer {secret}").parse().unwrap());
        request
    };

    for (request, shown) in [
        (with_token("/v1/kv/a", "global"), Some("global")),
        (with_token("/v1/kv/a", "local"), None),
        (with_token("/v1/kv/a", "of dc2"), Some("of dc2")),
        (get("/v1/kv/a?token=global&raw"), Some("global")),
        (get("/v1/kv/a?token=local&raw"), None),
        (bearer("global"), Some("global")),
        (bearer("local"), None),
        // An invalid token is not the same as no token.
        (get("/v1/kv/a?token=a%0A"), Some("invalid")),
    ] {
        forwarder.handle(&dc("dc2"), request).await;
        let sent = world.sent().pop().unwrap();
        let header = sent.headers.get("x-consul-token").map(|value| value.to_str().unwrap());
        assert_eq!(header, shown, "{}", sent.uri);
        assert!(!sent.uri.contains("token") && !sent.headers.contains_key("authorization"), "{sent:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_token_of_an_unknown_host_is_not_forwarded() {
    let world = World::default();
    let home = Arc::new(FakeStore::default());
    world.put_echo("dc2", "a", Duration::ZERO);
    put_reader(&home, 1, "global", &[], false);
    let forwarder = forwarder(&world, &home);
    let host = TokenSecret::for_host([7; 16]);
    assert!(host.is_uuid());
    for (secret, leaves) in [(host.to_operator(), false), (host, false), (TokenSecret::new("of dc2"), true)] {
        forwarder.handle(&dc("dc2"), with_token("/v1/kv/a", secret.expose_secret())).await;
        assert_eq!(world.sent().iter().any(|sent| sent.headers.contains_key("x-consul-token")), leaves);
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_local_token_is_rejected_without_being_forwarded() {
    let world = World::default();
    let home = Arc::new(FakeStore::default());
    world.put_echo("dc2", "a", Duration::ZERO);
    put_reader(&home, 1, "local", &[], true);
    let expired = AclToken { expires: Some(Timestamp(1)), ..home.newest().acl().token(&id(1)).unwrap().clone() };
    change(&home, vec![AclObject::Token(expired)], Vec::new());

    let response = forwarder(&world, &home).handle(&dc("dc2"), with_token("/v1/kv/a", "local")).await;
    let (status, _, body) = read(response).await;
    assert_eq!((status, body.as_str(), world.sent().len()), (403, "ACL not found", 0));
}

#[tokio::test(start_paused = true)]
async fn token_change_invalidates_cached_responses() {
    let world = World::default();
    let home = Arc::new(FakeStore::default());
    // With an index, so that it is kept fresh.
    world.put("dc2", "a", |_| async {
        let mut response = ok_response("");
        response.headers_mut().insert("x-consul-index", 1.into());
        response
    });

    put_reader(&home, 1, "global", &[], false);
    let forwarder = forwarder(&world, &home);
    let fetch_with = async |secret| {
        let request = with_token("/v1/catalog/nodes?cached", secret);
        read(forwarder.handle(&dc("dc2"), request).await).await.1["x-cache"].to_str().unwrap().to_owned()
    };

    let fetch = async || fetch_with("global").await;
    assert_eq!([fetch().await, fetch().await, fetch().await], ["MISS", "HIT", "HIT"]);
    assert_eq!(fetch_with("another").await, "MISS");
    change(&home, Vec::new(), vec![AclKey::Policy(id(1))]);
    assert_eq!([fetch().await, fetch().await, fetch().await], ["MISS", "HIT", "HIT"]);
    change(&home, Vec::new(), vec![AclKey::Token(id(1))]);
    assert_eq!(fetch().await, "MISS");
}

#[tokio::test(start_paused = true)]
async fn each_read_of_the_cache_has_the_permissions_of_its_token() {
    let world = World::default();
    let home = Arc::new(FakeStore::default());
    let far = Arc::new(FakeStore::default());
    world.put_echo("dc1", "home", Duration::ZERO);

    let inner = Router::new().fallback(|| async { ok_response("") });
    world.put_guarded_server("dc2", "far", far.clone(), inner, Arc::new(Guard("dc2", far.clone())));
    home.register("web", "h1");
    far.register("Web", "f1");
    admit(&far, "dc2");
    share_acl_origin(&[&home, &far]);
    put_reader(&home, 1, "everywhere", &[], false);
    put_reader(&home, 2, "here", &["dc1"], false);
    put_reader(&home, 3, "local", &[], true);

    let running = start_mirror(&world, &home);
    let guard = Arc::new(Guard("dc1", home.clone()));
    for (secret, expected) in [("everywhere", 1), ("here", 0), ("local", 1), ("anonymous", 0)] {
        let caller = guard.cached(&TokenSecret::new(secret)).unwrap();
        assert_eq!(running.count_as("dc2", "web", &caller).await, Ok((expected, None)), "{secret}");
    }
    assert!(world.sent().iter().all(|sent| !sent.uri.starts_with("/rpc/slice")), "one copy serves all tokens");

    let layer = DcLayer::new(dc("dc1"), Some(forwarder(&world, &home)), guard.clone());
    let is_remote =
        |secret| layer.is_remote(&with_token("/v1/health/service/web?cached&dc=dc2", secret).map(Body::new));
    assert_eq!((is_remote("everywhere"), is_remote("of dc2")), (false, true));

    world.topology("dc1").set_relays("dc2", &[]);
    change(&home, Vec::new(), vec![AclKey::Policy(id(1))]);
    let caller = guard.cached(&TokenSecret::new("everywhere")).unwrap();
    assert!(matches!(running.count_as("dc2", "web", &caller).await, Ok((0, _))));
}

#[tokio::test(start_paused = true)]
async fn a_datacenter_that_is_not_added_gets_no_feed() {
    let world = World::default();
    let home = Arc::new(FakeStore::default());
    let far = Arc::new(FakeStore::default());
    world.put_echo("dc1", "home", Duration::ZERO);
    world.put_guarded_server("dc2", "far", far.clone(), Router::new(), Arc::new(Guard("dc2", far.clone())));
    far.register("web", "f1");
    share_acl_origin(&[&home, &far]);
    put_reader(&far, 1, "everywhere", &[], false);
    let running = start_mirror(&world, &home);
    assert!(running.count_as("dc2", "web", &Authority::Unrestricted).await.unwrap_err().is_denied());
}

#[tokio::test(start_paused = true)]
async fn a_restricted_datacenter_that_denies_its_feed_gets_no_token() {
    for is_restricted in [false, true] {
        let world = World::default();
        let far = Arc::new(FakeStore::default());
        world.put_echo("dc1", "home", Duration::ZERO);
        world.put_guarded_server("dc2", "far", far.clone(), Router::new(), Arc::new(Guard("dc2", far.clone())));
        far.register("web", "f1");
        put_reader(&far, 1, "global", &[], false);
        if is_restricted {
            world.topology("dc1").restrict("dc2");
        }
        let running = start_mirror(&world, &Arc::default());
        let caller = Authority::Bearer(TokenSecret::new("global"));
        assert!(running.count_as("dc2", "web", &caller).await.unwrap_err().is_denied());
        assert!(world.sent().iter().all(|sent| !sent.headers.contains_key("x-consul-token")));
    }
}

#[tokio::test(start_paused = true)]
async fn a_datacenter_that_is_not_added_sees_no_token_as_target_or_as_relay() {
    let world = World::default();
    let home = Arc::new(FakeStore::default());
    world.put_echo("edge", "e", Duration::ZERO);
    world.put_echo("dc2", "a", Duration::ZERO);
    put_reader(&home, 1, "global", &[], false);
    world.topology("dc1").set_trust("edge", DatacenterTrust::NotAdded);

    let forwarder = forwarder(&world, &home);
    let shown_in = async |name| {
        forwarder.handle(&dc(name), with_token("/v1/kv/a", "global")).await;
        world.sent().pop().unwrap().headers.contains_key("x-consul-token")
    };
    assert_eq!((shown_in("dc2").await, shown_in("edge").await), (true, false));

    forwarder.handle(&dc("dc2"), with_token("/v1/status/leader", "global")).await;
    assert!(!world.sent().pop().unwrap().headers.contains_key("x-consul-token"), "a route that needs no token got one");
    home.is_blank.store(true, std::sync::atomic::Ordering::Relaxed);
    assert_eq!(forwarder.handle(&dc("edge"), with_token("/v1/kv/a", "global")).await.status(), 500);

    home.is_blank.store(false, std::sync::atomic::Ordering::Relaxed);
    world.link("a", Link::Closed);
    let status = async || forwarder.handle(&dc("dc2"), with_token("/v1/kv/a", "global")).await.status();
    assert_eq!(status().await, 500);
    world.topology("dc1").set_trust("edge", DatacenterTrust::Trusted);
    assert_eq!(status().await, 200);
}

fn query(name: &str, token: &str) -> Command {
    let service = ServiceQuery { service: "web".into(), datacenters: vec!["dc2".into()], ..ServiceQuery::default() };
    let id = format!("id-{name}").into();
    let name = name.into();
    let token = token.into();
    let query = PreparedQueryDefinition { id, name, token, service, ..PreparedQueryDefinition::default() };
    Command::PutQuery { query: Box::new(query), is_new: true }
}

/// An unknown instance count must not be treated as zero.
#[tokio::test(start_paused = true)]
async fn prepared_queries_fail_over_to_datacenters_that_deny_by_default() {
    let world = World::default();
    let home = Arc::new(FakeStore::default());
    let far = Arc::new(FakeStore::default());
    world.put_echo("dc1", "home", Duration::ZERO);

    let inner = Router::new().fallback(|| async { ok_response("") });
    world.put_guarded_server("dc2", "far", far.clone(), inner, Arc::new(Guard("dc2", far.clone())));
    far.register("web", "f1");
    put_reader(&home, 1, "everywhere", &[], false);
    put_reader(&far, 1, "everywhere", &[], false);
    put_reader(&home, 2, "not yet copied", &[], false);
    admit(&far, "dc2");
    home.apply(&query("plain", ""));
    home.apply(&query("with-token", "everywhere"));

    let running = start_mirror(&world, &home);
    let guard = Arc::new(Guard("dc1", home.clone()));
    let resolver = ServerResolver::new(dc("dc1"), home.clone(), guard.clone()).with_mirror(running.mirror.clone());
    let find = async |name: &str, secret: &str| {
        let caller = guard.cached(&TokenSecret::new(secret)).unwrap();
        let found = crate::mirror::execute(&resolver, "dc1", name, &caller).await?;
        let instances = found.state.view(&found.authority).instances("web").count();
        Ok::<_, CallError>((found.datacenter.to_string(), instances))
    };
    assert!(matches!(find("plain", "everywhere").await, Err(CallError::Unknown(_))), "the feed is denied");
    share_acl_origin(&[&home, &far]);
    assert_eq!(find("plain", "everywhere").await, Ok(("dc2".to_owned(), 1)));
    assert_eq!(find("plain", "anonymous").await, Ok(("dc1".to_owned(), 0)));
    assert_eq!(find("with-token", "anonymous").await, Ok(("dc2".to_owned(), 1)));
    assert_eq!(find("plain", "not yet copied").await, Ok(("dc2".to_owned(), 1)));
}

#[tokio::test(start_paused = true)]
async fn token_deletion_fails_pending_wait() {
    let world = World::default();
    let far = Arc::new(FakeStore::default());
    world.put_rpc_server("dc2", "far", far.clone(), Arc::new(Guard("dc2", far.clone())));
    far.register("web", "f1");
    put_reader(&far, 1, "ends", &[], false);

    let catalog = forwarder(&world, &Arc::default()).catalog_cache(Default::default()).catalog(dc("dc2"));
    let topic = Topic::Service(FoldedName::new("web"));
    let caller = Authority::Bearer(TokenSecret::new("ends"));
    let seen = catalog.read(&topic, ReadConsistency::Default, &caller).await.unwrap();
    assert_eq!(seen.view(&caller).instances("web").count(), 1);

    let waiting = catalog.wait_for_change(&topic, seen.index_of(&topic), Duration::from_secs(20), &caller);
    let ending = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        change(&far, Vec::new(), vec![AclKey::Token(id(1))]);
        far.register("web", "f2");
    };
    let (result, ()) = tokio::join!(waiting, ending);
    assert!(result.unwrap_err().reason().ends_with("ACL not found"));
}

#[tokio::test(start_paused = true)]
async fn local_nodes_cannot_call_acl_replication_or_feed() {
    let world = World::default();
    let home = Arc::new(FakeStore::default());
    world.put_echo("dc2", "a", Duration::ZERO);
    let rpc = RpcService::new(
        Arc::new(Guard("dc1", home.clone())),
        dc("dc1"),
        home.clone(),
        Some(forwarder(&world, &home).datacenter_transport()),
    );
    for uri in ["/rpc/acl-copy", "/rpc/acl-copy?dc=dc1", "/rpc/acl-copy?dc=dc2", "/rpc/feed?dc=dc2"] {
        let request = Request::post(uri).body(Full::new(Bytes::new())).unwrap();
        let (status, _, body) = read(rpc.handle_call(request).await).await;
        assert_eq!(status, 403, "{uri}: {body}");
    }
    assert!(world.sent().is_empty());
}
