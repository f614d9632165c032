//! Tests for token resolution on a client agent, including the down policy.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::Request;
use http_body_util::Full;
use tokio::time::Instant;
use tribune_core::acl::{Access, AccessLevel, AclId, DefaultPolicy, Resource, Rights, Rule, TokenSecret};
use tribune_core::{Authority, AuthorizeError, Authorizer, CallError, NodeName, TokenAuthority};
use tribune_rpc::{DownPolicy, ForwardingConfig, Uplink, UplinkAuthorizerConfig};
use tribune_rpc_server::RpcService;

use crate::world::{FakeStore, Link, World, dc};

const ACCESSOR: &str = "6ba7b810-9dad-11d1-80b4-00c04fd430c8";
const TTL: Duration = Duration::from_secs(30);
const REVOCATION_MAX: Duration = Duration::from_secs(2);

/// A server that resolves the token `known`, with this access to `web`.
#[derive(Clone)]
struct Server(Arc<Mutex<Option<AccessLevel>>>);

impl Authorizer for Server {
    fn default_policy(&self) -> Option<DefaultPolicy> {
        Some(DefaultPolicy::Deny)
    }

    fn cached(&self, secret: &TokenSecret) -> Option<Authority> {
        if secret.expose_secret() != "known" {
            return None;
        }
        let level = (*self.0.lock().unwrap())?;
        let rules = [Rule::exact(Resource::Service, "web", level), Rule::prefix(Resource::Node, "", AccessLevel::Read)];
        let accessor = AclId::new(ACCESSOR).ok();
        let rights = Arc::new(Rights::new(DefaultPolicy::Deny, &rules));
        let secret = secret.clone();
        Some(Authority::Token(Arc::new(TokenAuthority { accessor, ..TokenAuthority::configured(secret, rights) })))
    }

    fn authorize<'a>(&'a self, secret: &'a TokenSecret) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
        Box::pin(async move { self.cached(secret).ok_or(AuthorizeError::UnknownToken) })
    }

    fn wait_for_change<'a>(&'a self, _: &'a Authority) -> BoxFuture<'a, ()> {
        Box::pin(async move { std::future::pending().await })
    }
}

/// A server that has no leader until this time, and therefore cannot tell whether any token exists.
struct Electing(Instant);

impl Authorizer for Electing {
    fn default_policy(&self) -> Option<DefaultPolicy> {
        Some(DefaultPolicy::Deny)
    }

    fn cached(&self, _: &TokenSecret) -> Option<Authority> {
        None
    }

    fn authorize<'a>(&'a self, _: &'a TokenSecret) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
        Box::pin(async move {
            if Instant::now() < self.0 {
                return Err(CallError::NotSent("No cluster leader".to_owned()).into());
            }
            Err(AuthorizeError::UnknownToken)
        })
    }

    fn wait_for_change<'a>(&'a self, _: &'a Authority) -> BoxFuture<'a, ()> {
        Box::pin(async move { std::future::pending().await })
    }
}

fn agent(down_policy: DownPolicy, default_policy: DefaultPolicy) -> (World, Server, Arc<dyn Authorizer>) {
    let server = Server(Arc::new(Mutex::new(Some(AccessLevel::Write))));
    let (world, authorizer) = agent_of(Arc::new(server.clone()), down_policy, default_policy);
    (world, server, authorizer)
}

fn agent_of(
    server: Arc<dyn Authorizer>,
    down_policy: DownPolicy,
    default_policy: DefaultPolicy,
) -> (World, Arc<dyn Authorizer>) {
    let world = World::default();
    let rpc = RpcService::new(server, dc("dc1"), Arc::new(FakeStore::default()), None);
    world.put("dc1", "a", move |request: Request<Bytes>| {
        let rpc = rpc.clone();
        async move { rpc.handle_call(request.map(Full::new)).await }
    });

    let transport = world.transport("dc1");
    let discovery = world.discovery("dc1");
    let node = NodeName::new("n").unwrap();
    let config = UplinkAuthorizerConfig { default_policy, down_policy, token_ttl: TTL };
    (
        world,
        Uplink::with_access_control(dc("dc1"), node, transport, discovery, ForwardingConfig::default(), config)
            .authorizer(),
    )
}

/// Whether the bearer may write `web`.
async fn may_write(authorizer: &Arc<dyn Authorizer>, secret: &str) -> Result<bool, AuthorizeError> {
    let authority = authorizer.authorize(&TokenSecret::new(secret)).await;
    authority.map(|authority| authority.allows(Resource::Service, "web", Access::Write))
}

#[tokio::test(start_paused = true)]
async fn resolved_token_is_cached_with_accessor() {
    let (world, server, authorizer) = agent(DownPolicy::ExtendCache, DefaultPolicy::Deny);
    assert_eq!(may_write(&authorizer, "known").await, Ok(true));
    let sent_before = world.sent().len();
    *server.0.lock().unwrap() = Some(AccessLevel::Read);
    assert_eq!((may_write(&authorizer, "known").await, world.sent().len()), (Ok(true), sent_before));
    tokio::time::sleep(TTL).await;
    assert_eq!(may_write(&authorizer, "known").await, Ok(false));
    let known = authorizer.cached(&TokenSecret::new("known")).unwrap();
    let refused = known.require(Resource::Service, "web", Access::Write).unwrap_err().to_string();
    assert!(refused.contains(ACCESSOR), "{refused}");
    *server.0.lock().unwrap() = None;
    tokio::time::sleep(TTL).await;
    assert_eq!(may_write(&authorizer, "known").await, Err(AuthorizeError::UnknownToken));
    assert!(authorizer.cached(&TokenSecret::new("known")).is_none());
}

/// Section 17 of the specification as a table.
#[tokio::test(start_paused = true)]
async fn down_policy_applies_when_servers_are_unreachable() {
    use DefaultPolicy::{Allow, Deny};
    for (policy, default, known, unknown) in [
        (DownPolicy::ExtendCache, Deny, true, false),
        (DownPolicy::ExtendCache, Allow, true, true),
        (DownPolicy::AsyncCache, Deny, true, false),
        (DownPolicy::Deny, Allow, false, false),
        (DownPolicy::Allow, Deny, true, true),
    ] {
        for link in [Link::Cut, Link::Closed, Link::OneWay] {
            let (world, _, authorizer) = agent(policy, default);
            assert_eq!(may_write(&authorizer, "known").await, Ok(true));
            world.link("dc1", link);
            tokio::time::sleep(TTL).await;
            let started = Instant::now();
            let of_known = may_write(&authorizer, "known").await;
            let is_held = link != Link::Closed && matches!(policy, DownPolicy::Deny | DownPolicy::Allow);
            assert_eq!(started.elapsed() >= Duration::from_secs(2), is_held, "{policy:?} {link:?}");
            let decided = (of_known, may_write(&authorizer, "unknown").await);
            assert_eq!(decided, (Ok(known), Ok(unknown)), "{policy:?} {default:?} {link:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_revocation_applies_within_two_seconds_under_every_down_policy() {
    for policy in DownPolicy::ALL {
        let (_, server, authorizer) = agent(policy, DefaultPolicy::Deny);
        assert_eq!(may_write(&authorizer, "known").await, Ok(true));
        *server.0.lock().unwrap() = Some(AccessLevel::Read);
        tokio::time::sleep(REVOCATION_MAX).await;
        assert_eq!(may_write(&authorizer, "known").await, Ok(false), "{policy:?}");

        let waiting = authorizer.cached(&TokenSecret::new("known")).unwrap();
        *server.0.lock().unwrap() = None;
        tokio::time::timeout(REVOCATION_MAX, authorizer.wait_for_change(&waiting)).await.unwrap();
        assert_eq!(may_write(&authorizer, "known").await, Err(AuthorizeError::UnknownToken), "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_with_a_token_in_steady_use_wait_for_no_server() {
    let (world, _, authorizer) = agent(DownPolicy::ExtendCache, DefaultPolicy::Deny);
    assert_eq!(may_write(&authorizer, "known").await, Ok(true));
    for _ in 0..1000 {
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert!(authorizer.cached(&TokenSecret::new("known")).is_some());
    }
    let sent = world.sent().len();
    assert!(sent < 20, "{sent} calls in ten seconds");
    tokio::time::sleep(TTL).await;
    assert!(world.sent().len() <= sent + 1, "an idle token was checked");
}

#[tokio::test(start_paused = true)]
async fn a_token_outlasts_an_outage_for_its_ttl_and_is_checked_when_that_ends() {
    let (world, server, authorizer) = agent(DownPolicy::Deny, DefaultPolicy::Deny);
    assert_eq!(may_write(&authorizer, "known").await, Ok(true));
    world.link("dc1", Link::Cut);
    *server.0.lock().unwrap() = None;
    tokio::time::sleep(TTL / 3).await;
    assert_eq!(may_write(&authorizer, "known").await, Ok(true));
    assert!(authorizer.cached(&TokenSecret::new("known")).is_some(), "the next request would wait again");

    world.link("dc1", Link::Up(Duration::ZERO));
    tokio::time::sleep(REVOCATION_MAX).await;
    assert_eq!(may_write(&authorizer, "known").await, Err(AuthorizeError::UnknownToken));
}

#[tokio::test(start_paused = true)]
async fn a_new_token_is_resolved_after_a_pause() {
    let (world, _, authorizer) = agent(DownPolicy::ExtendCache, DefaultPolicy::Deny);
    world.link("dc1", Link::Cut);
    let heal = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        world.link("dc1", Link::Up(Duration::ZERO));
    };
    assert_eq!(tokio::join!(may_write(&authorizer, "known"), heal).0, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn down_policy_does_not_apply_during_an_election() {
    let server = Electing(Instant::now() + Duration::from_secs(5));
    let (_world, authorizer) = agent_of(Arc::new(server), DownPolicy::Allow, DefaultPolicy::Deny);
    assert_eq!(may_write(&authorizer, "made-up").await, Err(AuthorizeError::UnknownToken));
}

#[tokio::test(start_paused = true)]
async fn tokens_are_held_only_at_the_start_of_a_long_time_without_a_leader() {
    let server = Electing(Instant::now() + Duration::from_secs(60));
    let (world, authorizer) = agent_of(Arc::new(server), DownPolicy::Deny, DefaultPolicy::Deny);
    assert_eq!(may_write(&authorizer, "first").await, Ok(false));
    let sent = world.sent().len();
    assert!(sent > 1, "the first token was not retried");
    assert_eq!((may_write(&authorizer, "second").await, world.sent().len()), (Ok(false), sent + 1));
}

#[tokio::test(start_paused = true)]
async fn a_report_of_lookups_requires_write_access_to_the_node() {
    let server = Arc::new(Server(Arc::new(Mutex::new(Some(AccessLevel::Write)))));
    let unrestricted: Arc<dyn Authorizer> = Arc::new(tribune_core::NoAccessControl);
    for (authorizer, expected) in [(unrestricted, "web 10.0.0.1 DNS 2"), (server, "")] {
        let world = World::default();
        let (observed, reports) = std::sync::mpsc::channel();
        let rpc = RpcService::new(authorizer, dc("dc1"), Arc::new(FakeStore::default()), None).with_client_observer(
            Arc::new(move |service, address, program, count| {
                observed.send(format!("{service} {address} {program} {count}")).unwrap();
            }),
        );

        world.put("dc1", "a", move |request: Request<Bytes>| {
            let rpc = rpc.clone();
            async move { rpc.handle_call(request.map(Full::new)).await }
        });

        let node = NodeName::new("agent-1").unwrap();
        let config = ForwardingConfig::default();
        let uplink = Uplink::new(dc("dc1"), node.clone(), world.transport("dc1"), world.discovery("dc1"), config);
        let token = Authority::Bearer(TokenSecret::new("known"));
        let client = |program: &str| tribune_rpc::calls::ReportedClient {
            service: tribune_core::FoldedName::new("web"),
            address: [10, 0, 0, 1].into(),
            program: program.into(),
        };
        let counts = vec![(client("DNS"), 2), (client("datacenter dc2"), 2)];
        let report = tribune_rpc::calls::ClientReport { node, counts, page: None, tokens: None };
        assert_eq!(uplink.report_lookups(&report, &token).await.is_ok(), !expected.is_empty());
        assert_eq!(reports.try_iter().collect::<String>(), expected);
    }
}
