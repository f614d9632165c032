//! Tests for requests whose token may not leave its datacenter.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{Method, StatusCode};
use tokio::time::{sleep, timeout};
use tribune_api::QueryParameters;
use tribune_api::routes::{ROUTES, RouteAccess};
use tribune_core::acl::{
    Access, AccessLevel, AclKey, AclObject, AclPolicy, AclToken, DefaultPolicy, Resource, Rule, TokenSecret,
};
use tribune_core::federation::{AclVersion, DatacenterTrust, FederationChange};
use tribune_core::prepared_query::{PreparedQueryDefinition, ServiceQuery};
use tribune_core::state::AccessScope;
use tribune_core::{Authority, Authorizer, Catalog, Command, FoldedName, Index, Timestamp, Topic, WatchedTopics};
use tribune_federation::Forwarder;
use tribune_rpc_server::ServerResolver;

use crate::mirror::{RunningMirror, execute};
use crate::restriction::export;
use crate::tokens::{Guard, admit, change, id, put_reader, share_acl_origin, start_mirror, with_token};
use crate::topology::cluster_of;
use crate::world::{FakeStore, World, dc, get, no_leader, read};

const SECOND: Duration = Duration::from_secs(1);
const WEB: &str = "/v1/health/service/web";

/// The primary `dc1`, which has `web` and `db`, and `shop-1`, whose token `local` may read every service.
struct ReadingSite {
    world: World,
    home: Arc<FakeStore>,
    source: Arc<FakeStore>,
    forwarder: Forwarder,
}

/// The response to a blocking query that a change has ended.
#[derive(Debug, PartialEq)]
struct WokenQuery {
    body: String,
    has_index_risen: bool,
}

fn with_higher_index(body: &str) -> WokenQuery {
    WokenQuery { body: body.to_owned(), has_index_risen: true }
}

/// Serves the number of visible instances of a service with blocking queries, and an empty key/value store.
async fn api(store: Arc<FakeStore>, request: Request) -> Response {
    let anonymous = Guard("dc1", store.clone()).cached(&TokenSecret::ANONYMOUS).unwrap();
    let caller = request.extensions().get::<Authority>().cloned().unwrap_or(anonymous);
    let uri = request.uri().clone();
    let query = QueryParameters::parse(uri.query().unwrap_or_default()).unwrap();
    if let Some(key) = uri.path().strip_prefix("/v1/kv/") {
        return match caller.require(Resource::Key, key, Access::Read) {
            Err(denied) if !query.has_flag("recurse") => (StatusCode::FORBIDDEN, denied.to_string()).into_response(),
            _ => StatusCode::NOT_FOUND.into_response(),
        };
    }
    if uri.path() == "/v1/txn" {
        // Like the real handler, this omits hidden results and denies only writes.
        let body = axum::body::to_bytes(request.into_body(), usize::MAX).await.unwrap();
        if !String::from_utf8_lossy(&body).contains("delete") {
            return r#"{"Results":[]}"#.into_response();
        }
        let mut denied = caller.denial(Resource::Key, "a", Access::Write);
        // `put_reader` gives the anonymous token an accessor, which the real one does not show.
        denied.accessor = None;
        return (StatusCode::CONFLICT, denied.to_string()).into_response();
    }
    if uri.path() == "/v1/catalog/services" {
        let visible = ["db", "web"].into_iter().filter(|name| caller.allows(Resource::Service, name, Access::Read));
        return format!("{:?}", Vec::from_iter(visible)).into_response();
    }
    let Some(name) = uri.path().strip_prefix("/v1/health/service/") else { return "[]".into_response() };
    let topic = Topic::Service(FoldedName::new(name));
    let topics = WatchedTopics::new(topic.clone());
    let index = || topics.visible_index(store.newest().view(&caller)).max(Index(1));
    if query.get("index").is_some_and(|seen| Index(seen.parse().unwrap()) >= index()) {
        let latest = store.newest().index();
        store.wait_for_change(&topic, latest, 60 * SECOND, &caller).await.unwrap();
    }
    let count = store.newest().view(&caller).instances(name).count();
    ([("x-consul-index", index().0)], count.to_string()).into_response()
}

fn set_rules(store: &FakeStore, number: u32, rules: Vec<Rule>) {
    let policy = AclPolicy { rules, ..store.newest().acl().policy(&id(number)).unwrap().clone() };
    change(store, vec![AclObject::Policy(policy)], Vec::new());
}

impl ReadingSite {
    /// Returns a site whose ACLs count as the newer ones, so that a test has to change them only there.
    fn new() -> Self {
        let site = Self::lagging();
        let version = AclVersion { generation: 0, primary: dc("dc1"), index: Index(1000) };
        site.home.apply(&FederationChange::SetAclVersion(version).into());
        site
    }

    fn lagging() -> Self {
        let world = World::default();
        let home = Arc::new(FakeStore::default());
        let source = Arc::new(FakeStore::default());
        share_acl_origin(&[&home, &source]);
        put_reader(&home, 1, "local", &[], true);
        admit(&source, "shop-1");
        admit(&source, "relay");
        source.register("db", "n1");
        source.register("web", "n2");

        let store = source.clone();
        let routes = Router::new().fallback(move |request| api(store.clone(), request));
        world.put_guarded_server("dc1", "dc1", source.clone(), routes, Arc::new(Guard("dc1", source.clone())));
        world.put_server("relay", "relay", Arc::default(), Router::new());
        world.put_echo("shop-1", "home", Duration::ZERO);
        let topology = world.topology("shop-1");
        *topology.acl_primary.lock().unwrap() = Some(dc("dc1"));
        let transport = world.transport("shop-1");
        let forwarder = Forwarder::new(dc("shop-1"), home.clone(), transport, topology, Default::default());
        Self { world, home, source, forwarder }
    }

    /// Returns the status, the body and the index of a read of `dc1`.
    async fn fetch(&self, uri: &str, secret: &str) -> (u16, String, Index) {
        let (status, headers, body) = read(self.forwarder.handle(&dc("dc1"), with_token(uri, secret)).await).await;
        (status, body, tribune_api::headers::read_index(&headers).unwrap_or_default())
    }

    async fn assert_denied(&self, uri: &str, secret: &str, reason: &str) {
        let (status, body, _) = self.fetch(uri, secret).await;
        assert!(status == 403 && body.contains(reason), "{uri}: {status} {body}");
    }

    /// Makes a change while a blocking query waits. Returns its response.
    async fn watch_during(&self, make_change: impl FnOnce()) -> WokenQuery {
        let before = self.fetch(WEB, "local").await.2;
        let uri = format!("{WEB}?index={}", before.0);
        let mut watch = Box::pin(self.fetch(&uri, "local"));
        assert!(timeout(5 * SECOND, &mut watch).await.is_err(), "the query did not block");
        make_change();
        let (_, body, after) = timeout(2 * SECOND, watch).await.unwrap();
        WokenQuery { body, has_index_risen: after > before }
    }

    /// Sends a request, and returns whether its secret has left.
    async fn reveals(&self, to: &str, method: &Method, uri: &str, secret: &str) -> bool {
        let before = self.world.sent().len();
        let mut request = with_token(uri, secret);
        *request.method_mut() = method.clone();
        self.forwarder.handle(&dc(to), request).await;
        self.world.sent()[before..].iter().any(|sent| sent.headers.contains_key("x-consul-token"))
    }

    fn set_restricted(&self, is_restricted: bool) {
        self.source.apply(&FederationChange::Restrict { pattern: "shop-*".into(), is_restricted }.into());
        let trust = if is_restricted { DatacenterTrust::Restricted } else { DatacenterTrust::Trusted };
        self.world.topology("dc1").set_trust("shop-1", trust);
    }
}

#[tokio::test(start_paused = true)]
async fn a_local_token_reads_with_its_rules_for_the_destination() {
    let site = ReadingSite::new();
    put_reader(&site.home, 2, "only there", &["DC1"], true);
    put_reader(&site.home, 3, "only here", &["shop-1"], true);
    for is_relayed in [false, true] {
        if is_relayed {
            site.world.topology("shop-1").set_relays("dc1", &["relay"]);
        }
        for (secret, expected) in [("local", "1"), ("only there", "1"), ("only here", "0")] {
            assert_eq!(site.fetch(WEB, secret).await.1, expected, "{secret} {is_relayed}");
        }
    }
    assert!(site.world.sent().iter().all(|sent| !sent.headers.contains_key("x-consul-token")));
}

#[tokio::test(start_paused = true)]
async fn a_global_secret_travels_only_with_the_requests_that_need_it() {
    const DISCOVERY: [&str; 11] = [
        "/v1/catalog/",
        "/v1/health/",
        "/v1/coordinate/node",
        "/v1/tribune/nodes",
        "/v1/tribune/instances",
        "/v1/tribune/search",
        "/v1/tribune/since",
        "/v1/tribune/leases",
        "/v1/tribune/traffic",
        "/v1/tribune/stranded",
        "/v1/query/",
    ];
    for route in ROUTES.iter().filter(|route| route.follows_dc()) {
        let path = route.pattern.replace("query/{*id}", "query/web/execute").replace(['{', '*', '}'], "");
        let is_discovery = DISCOVERY.iter().any(|it| path.starts_with(it)) || path == "/v1/tribune/services";
        let site = ReadingSite::new();
        put_reader(&site.home, 2, "global", &[], false);
        for method in [Method::GET, Method::HEAD, Method::PUT] {
            let is_needless = route.access(&method) == RouteAccess::Open || (is_discovery && method.is_safe());
            assert_eq!(site.reveals("dc1", &method, &path, "global").await, !is_needless, "{method} {path}");
            let uri = format!("{path}?withhold-token");
            for secret in ["global", "unknown"] {
                assert!(!site.reveals("dc1", &method, &uri, secret).await, "{method} {uri} {secret}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_global_token_discovers_with_its_rules_in_every_mode_and_through_a_relay() {
    for is_relayed in [false, true] {
        let site = ReadingSite::new();
        put_reader(&site.home, 2, "global", &[], false);
        if is_relayed {
            site.world.topology("shop-1").set_relays("dc1", &["relay"]);
        }
        for mode in ["", "stale", "consistent", "cached", "index=1&wait=1s"] {
            assert_eq!(site.fetch(&format!("{WEB}?{mode}"), "global").await.1, "1", "{mode} {is_relayed}");
        }
        site.assert_denied("/v1/kv/a?withhold-token", "global", "has kept it in shop-1").await;
        assert!(site.world.sent().iter().all(|sent| !sent.headers.contains_key("x-consul-token")));
        assert!(site.reveals("dc1", &Method::GET, "/v1/kv/a", "global").await);
    }
}

#[tokio::test(start_paused = true)]
async fn discovery_sends_an_unknown_token_only_if_it_can_reveal_no_global_secret() {
    let site = ReadingSite::new();
    assert!(site.reveals("dc1", &Method::GET, WEB, "new").await, "the primary has all global secrets");
    assert!(!site.reveals("relay", &Method::GET, WEB, "new").await, "it may not have been replicated yet");
    assert!(site.reveals("relay", &Method::GET, "/v1/kv/a", "new").await);

    *site.world.topology("shop-1").acl_primary.lock().unwrap() = Some(dc("shop-1"));
    assert!(site.reveals("relay", &Method::GET, WEB, "new").await, "the primary knows that it is not global");
    *site.home.refuses.lock().unwrap() = Some(no_leader());
    assert!(!site.reveals("relay", &Method::GET, WEB, "new").await, "unless its server cannot catch up");
}

#[tokio::test(start_paused = true)]
async fn a_site_that_has_disabled_acls_vouches_for_no_global_token() {
    let site = ReadingSite::new();
    put_reader(&site.home, 2, "global", &[], false);
    *site.world.topology("shop-1").acl_primary.lock().unwrap() = None;
    assert!(site.reveals("dc1", &Method::GET, WEB, "global").await);
    assert_eq!(site.fetch(&format!("{WEB}?withhold-token"), "global").await.1, "0");
}

#[tokio::test(start_paused = true)]
async fn a_stream_of_the_history_gets_no_rules_that_would_outlast_a_revocation() {
    const HISTORY: &str = "/v1/tribune/history?withhold-token";
    let site = ReadingSite::new();
    assert_eq!(site.fetch(HISTORY, "local").await.0, 200);
    let mut request = with_token(HISTORY, "local");
    request.headers_mut().insert("accept", "text/event-stream".parse().unwrap());
    assert_eq!(site.forwarder.handle(&dc("dc1"), request).await.status(), 403);
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_follows_a_global_token_that_the_destination_lacks() {
    let site = ReadingSite::new();
    // The watches of this site use this secret.
    change(&site.home, Vec::new(), vec![AclKey::Token(id(1))]);
    put_reader(&site.home, 2, "local", &[], false);
    assert_eq!(site.watch_during(|| site.source.register("web", "n3")).await, with_higher_index("2"));
    assert_eq!(site.watch_during(|| set_rules(&site.home, 2, Vec::new())).await.body, "0");
    let delete = || change(&site.home, Vec::new(), vec![AclKey::Token(id(2))]);
    assert_eq!(site.watch_during(delete).await.body, "ACL not found");
    assert!(site.world.sent().iter().all(|sent| !sent.headers.contains_key("x-consul-token")));
}

#[tokio::test(start_paused = true)]
async fn a_revocation_holds_for_the_forwarded_reads_of_a_lagging_site() {
    let site = ReadingSite::lagging();
    put_reader(&site.source, 1, "of dc1", &[], true);
    for store in [&site.home, &site.source] {
        put_reader(store, 2, "other", &[], true);
    }
    assert_eq!(site.fetch(WEB, "local").await.1, "1");
    let narrow_and_register = || {
        set_rules(&site.source, 1, Vec::new());
        site.source.register("web", "n3");
    };
    assert_eq!(site.watch_during(narrow_and_register).await.body, "0");
    assert_eq!([site.fetch(WEB, "local").await.1, site.fetch(WEB, "other").await.1], ["0", "2"]);
    change(&site.source, Vec::new(), vec![AclKey::Policy(id(2))]);
    assert_eq!(site.fetch(WEB, "other").await.1, "0");
}

#[tokio::test(start_paused = true)]
async fn a_client_cannot_send_rules_of_its_own() {
    let site = ReadingSite::new();
    assert_eq!(site.fetch(WEB, "local").await.1, "1");
    let rules = site.world.sent().pop().unwrap().headers["x-tribune-withheld"].clone();
    let mut request = get(WEB);
    request.headers_mut().insert("x-tribune-withheld", rules);
    assert_eq!(read(site.forwarder.handle(&dc("dc1"), request).await).await.2, "0");
}

/// Returns rules for all nodes and for 3,000 services, which do not fit in a request, followed by one for `service`.
fn thousands_of_rules(service: &str) -> Vec<Rule> {
    let mut rules = vec![Rule::for_all(Resource::Node, AccessLevel::Read)];
    for number in 0..3000 {
        rules.push(Rule::exact(Resource::Service, format!("service-{number}"), AccessLevel::Read));
    }
    rules.push(Rule::exact(Resource::Service, service, AccessLevel::Read));
    rules
}

#[tokio::test(start_paused = true)]
async fn a_token_with_thousands_of_rules_reads_services_by_name() {
    let site = ReadingSite::new();
    set_rules(&site.home, 1, thousands_of_rules("web"));
    assert_eq!(site.fetch(WEB, "local").await.1, "1");
}

#[tokio::test(start_paused = true)]
async fn the_destination_derives_rules_that_are_too_many_to_send() {
    let list = async |site: &ReadingSite| {
        let (status, body, _) = site.fetch("/v1/catalog/services", "local").await;
        (status, body)
    };
    let with_replicated_policy = |site: ReadingSite| {
        put_reader(&site.source, 1, "local", &[], true);
        set_rules(&site.home, 1, thousands_of_rules("web"));
        set_rules(&site.source, 1, thousands_of_rules("web"));
        site
    };

    let behind = with_replicated_policy(ReadingSite::lagging());
    assert_eq!(list(&behind).await, (200, r#"["web"]"#.to_owned()));
    set_rules(&behind.source, 1, thousands_of_rules("db"));
    assert_eq!(list(&behind).await, (200, r#"["db"]"#.to_owned()), "the destination's ACLs are the newer ones");

    let ahead = with_replicated_policy(ReadingSite::new());
    assert_eq!(list(&ahead).await, (200, r#"["web"]"#.to_owned()), "it lacks only unrelated changes");
    set_rules(&ahead.home, 1, thousands_of_rules("db"));
    assert_eq!(list(&ahead).await.0, 503, "it has missed a revocation");
}

#[tokio::test(start_paused = true)]
async fn rules_count_only_from_a_site_that_may_receive_the_catalog() {
    let site = ReadingSite::new();
    site.home.apply(&FederationChange::SetAclOrigin(cluster_of("other")).into());
    site.assert_denied(WEB, "local", "unrelated ACL data").await;
    share_acl_origin(&[&site.home]);
    let withdraw = || change(&site.source, Vec::new(), vec![AclKey::Admission(dc("shop-1"))]);
    assert!(site.watch_during(withdraw).await.body.contains("federation add"));

    put_reader(&site.source, 9, "anonymous", &[], false);
    assert_eq!(site.fetch(WEB, "local").await.1, "1", "a public catalog needs no admission");
}

#[tokio::test(start_paused = true)]
async fn an_untrusted_destination_gets_rules_only_if_it_is_added() {
    let site = ReadingSite::new();
    put_reader(&site.home, 2, "global", &[], false);
    site.world.topology("shop-1").restrict("dc1");
    assert_eq!(site.fetch(WEB, "global").await.1, "1");
    site.assert_denied("/v1/kv/a", "global", "does not trust").await;
    site.assert_denied(WEB, "made up", "ACL not found").await;

    site.world.topology("shop-1").set_trust("dc1", DatacenterTrust::NotAdded);
    site.assert_denied(WEB, "global", "federation add dc1").await;
    assert_eq!(site.world.sent().pop().unwrap().headers["x-tribune-withheld"], r#"{"is_distrusted":true}"#);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_cannot_catch_up_does_not_call_a_token_unknown() {
    let site = ReadingSite::new();
    site.world.topology("shop-1").restrict("dc1");
    *site.home.refuses.lock().unwrap() = Some(no_leader());
    let (status, body, _) = site.fetch(WEB, "new").await;
    assert!(status == 503 && body.contains("retry"), "{status} {body}");
    assert!(site.world.sent().is_empty());

    put_reader(&site.home, 2, "new", &[], true);
    assert_eq!(site.fetch(WEB, "new").await.1, "1", "a known token needs no leader");
}

#[tokio::test(start_paused = true)]
async fn other_requests_name_the_local_token_unless_the_anonymous_one_suffices() {
    let site = ReadingSite::new();
    put_reader(&site.source, 9, "anonymous", &[], false);
    set_rules(&site.source, 9, vec![Rule::prefix(Resource::Key, "public/", AccessLevel::Read)]);
    for uri in ["/v1/kv/a?recurse", "/v1/kv/?recurse", "/v1/session/list", "/v1/query"] {
        site.assert_denied(uri, "local", "local to shop-1").await;
    }
    assert_eq!(site.fetch("/v1/kv/public/?recurse", "local").await.0, 404);
    assert_eq!(site.fetch("/v1/acl/replication", "local").await.0, 200);
    ReadingSite::new().assert_denied("/v1/kv/a", "local", "global token").await;
}

#[tokio::test(start_paused = true)]
async fn a_denied_transaction_names_the_local_token() {
    let site = ReadingSite::new();
    put_reader(&site.source, 9, "anonymous", &[], false);
    set_rules(&site.source, 9, vec![Rule::prefix(Resource::Key, "public/", AccessLevel::Read)]);
    for (operations, expected) in [
        (r#"[{"KV":{"Verb":"get-tree","Key":"public/"}}]"#, 200),
        (r#"[{"KV":{"Verb":"get-tree","Key":"a"}}]"#, 403),
        (r#"[{"KV":{"Verb":"get","Key":"public/a"}},{"KV":{"Verb":"get","Key":"a"}}]"#, 403),
        (r#"[{"KV":{"Verb":"delete","Key":"a"}}]"#, 403),
        (r#"[{"Node":{"Verb":"get","Node":{"Node":"n1"}}}]"#, 403),
        (r#"[{"Service":{"Verb":"get","Node":"n1","Service":{"ID":"web"}}}]"#, 403),
        (r#"[{"Check":{"Verb":"get","Check":{"Node":"n1","CheckID":"web"}}}]"#, 403),
    ] {
        let mut request = with_token("/v1/txn", "local");
        *request.method_mut() = Method::PUT;
        *request.body_mut() = operations.into();
        let (status, _, body) = read(site.forwarder.handle(&dc("dc1"), request).await).await;
        assert_eq!(status, expected, "{operations}: {body}");
        assert_eq!(body.contains("local to shop-1"), expected == 403, "{operations}: {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_ends_when_its_withheld_token_has_expired() {
    let site = ReadingSite::new();
    // Expiration follows the wall clock, which a test cannot advance.
    let expired = AclToken { expires: Some(Timestamp(1)), ..site.home.newest().acl().token(&id(1)).unwrap().clone() };
    let expire = || change(&site.home, vec![AclObject::Token(expired)], Vec::new());
    assert_eq!(site.watch_during(expire).await.body, "ACL not found");
    site.assert_denied(WEB, "local", "ACL not found").await;
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_follows_a_token_that_is_withheld() {
    let site = ReadingSite::new();
    // Without this write, the offset would rise by exactly as much as the index of the hidden service falls.
    put_reader(&site.home, 2, "other", &[], true);
    let before = site.fetch(WEB, "local").await.2;
    assert_eq!(site.watch_during(|| put_reader(&site.home, 1, "local", &["shop-1"], true)).await.body, "0");
    let outdated = format!("{WEB}?index={}", before.0);
    assert_eq!(timeout(SECOND, site.fetch(&outdated, "local")).await.unwrap().1, "0");

    assert_eq!(site.watch_during(|| put_reader(&site.home, 1, "local", &[], true)).await, with_higher_index("1"));
    assert_eq!(site.watch_during(|| site.source.register("web", "n3")).await, with_higher_index("2"));
    let delete = || change(&site.home, Vec::new(), vec![AclKey::Token(id(1))]);
    assert_eq!(site.watch_during(delete).await.body, "ACL not found");
}

#[tokio::test(start_paused = true)]
async fn a_change_of_rights_never_repeats_the_index_of_a_blocking_query() {
    // One of these makes the offset rise by exactly as much as the index of the hidden service falls.
    for other_writes in 0..6 {
        let site = ReadingSite::new();
        put_reader(&site.home, 1, "local", &["dc1"], true);
        for number in 0..other_writes {
            put_reader(&site.home, 10 + number, &format!("other-{number}"), &[], true);
        }
        let before = site.fetch(WEB, "local").await.2;
        let uri = format!("{WEB}?index={}", before.0);
        let mut watch = Box::pin(site.fetch(&uri, "local"));
        assert!(timeout(5 * SECOND, &mut watch).await.is_err(), "the query did not block");
        set_rules(&site.home, 1, Vec::new());
        let (_, body, after) = watch.await;
        assert!(body == "0" && after != before, "{other_writes}: {body} at {after:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_follows_a_restriction_with_a_rising_index() {
    let site = ReadingSite::new();
    assert_eq!(site.watch_during(|| site.set_restricted(true)).await, with_higher_index("0"));
    assert_eq!(site.watch_during(|| site.set_restricted(false)).await, with_higher_index("1"));
    assert_eq!(site.watch_during(|| site.source.register("web", "n3")).await, with_higher_index("2"));
}

#[tokio::test(start_paused = true)]
async fn a_local_token_executes_remote_queries_within_the_exports() {
    let site = ReadingSite::new();
    for name in ["web", "db"] {
        let service = ServiceQuery { service: name.into(), ..ServiceQuery::default() };
        let id = format!("id-{name}").into();
        let query = PreparedQueryDefinition { id, name: name.into(), service, ..PreparedQueryDefinition::default() };
        site.source.apply(&Command::PutQuery { query: Box::new(query), is_new: true });
    }
    let config = tribune_federation::MirrorConfig::new(dc("shop-1"));
    let running = RunningMirror::start(config, site.home.clone(), site.forwarder.clone());
    let guard = Arc::new(Guard("shop-1", site.home.clone()));
    let caller = guard.cached(&TokenSecret::new("local")).unwrap();
    let resolver = ServerResolver::new(dc("shop-1"), site.home.clone(), guard).with_mirror(running.mirror.clone());
    let count = async |name: &str| {
        let found = execute(&resolver, "dc1", name, &caller).await.ok()?;
        Some(found.state.view(&found.authority).instances(name).count())
    };
    assert_eq!([count("web").await, count("db").await], [Some(1), Some(1)]);

    export(&site.source, &["web"]);
    site.set_restricted(true);
    sleep(2 * SECOND).await;
    assert_eq!([count("web").await, count("db").await], [Some(1), None]);
    assert_eq!(site.fetch(WEB, "local").await.1, "1");
}

#[tokio::test(start_paused = true)]
async fn a_failover_applies_the_delegated_rules_for_the_third_datacenter() {
    let site = ReadingSite::new();
    let third = Arc::new(FakeStore::default());
    share_acl_origin(&[&third]);
    admit(&third, "dc3");
    third.register("web", "t1");
    site.world.put_guarded_server("dc3", "dc3", third.clone(), Router::new(), Arc::new(Guard("dc3", third)));
    put_reader(&site.home, 2, "only in dc1", &["dc1"], true);

    let running = start_mirror(&site.world, &site.source);
    let state = site.home.newest();
    let rules_of = |number| state.acl().delegate(state.acl().token(&id(number)).unwrap(), None, None);
    let scope = AccessScope { datacenter: dc("dc1"), default: DefaultPolicy::Deny };
    for (rules, expected) in [(rules_of(1), Some(1)), (rules_of(2), Some(0)), (rules_of(1).only_for(&dc("dc1")), None)]
    {
        let caller = Arc::new(rules).authority_in(&scope).unwrap();
        assert_eq!(running.count_as("dc3", "web", &caller).await.ok().map(|(count, _)| count), expected);
    }
}
