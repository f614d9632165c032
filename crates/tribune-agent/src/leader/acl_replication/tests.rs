//! ACL replication tests with two single-server datacenters connected through an in-memory gateway.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::UNIX_EPOCH;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;
use tribune_auth::CatalogAuthorizer;
use tribune_core::acl::{
    ANONYMOUS_TOKEN, Access, AccessLevel, AclId, AclKey, AclObject, AclPolicy, AclToken, DatacenterAdmission,
    DefaultPolicy, GLOBAL_MANAGEMENT, Grants, Resource, Rule,
};
use tribune_core::federation::{DatacenterTrust, Promotion};
use tribune_core::state::AccessScope;
use tribune_core::{AuthorizeError, Authorizer as _, NodeName, Timestamp};
use tribune_federation::{Gateway, WanRoute};
use tribune_net::{
    DiscoveredEndpoint, EndpointDiscovery, NodeEndpoint, NodeTransport, PeerIdentity, PeerRole, RemoteBody, remote_body,
};
use tribune_raft::{Config, RaftRole, ReplicaStorage, ServerInfo};
use tribune_rpc::{ForwardError, NodeCall};
use tribune_rpc_server::RpcService;

use super::*;
use crate::leader::spawn_duty;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A change counts everywhere within a second or two; the rest is for a busy machine.
const COPIED_WITHIN: Duration = Duration::from_secs(10);

fn dc(name: &str) -> DatacenterName {
    DatacenterName::new(name).unwrap()
}

fn id(number: u32) -> AclId {
    AclId::new(&format!("{number:08x}-0000-4000-8000-000000000000")).unwrap()
}

fn policy(id: AclId, name: &str, rules: Vec<Rule>) -> AclObject {
    let (description, text, datacenters) = Default::default();
    AclObject::Policy(AclPolicy { id, name: name.into(), description, text, rules, datacenters })
}

fn token(number: u32, secret: &str, policy: &AclId) -> AclToken {
    AclToken {
        accessor: id(number),
        secret: TokenSecret::new(secret).into(),
        description: String::new(),
        roles: Vec::new(),
        grants: Grants { policies: vec![policy.clone()], ..Grants::default() },
        is_local: false,
        auth_method: None,
        created: Timestamp(0),
        expires: None,
        origin: Default::default(),
    }
}

/// The way to the gateway of the primary datacenter.
struct Link {
    gateway: Mutex<Option<Router>>,
    is_cut: AtomicBool,
    /// While this is locked, replication calls wait, and pings pass.
    stall: tokio::sync::Mutex<()>,
}

impl NodeTransport for Link {
    fn send<'a>(
        &'a self,
        _: &'a NodeEndpoint,
        mut request: Request<Bytes>,
        _: Instant,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, CallError>> {
        Box::pin(async move {
            let gateway = if self.is_cut.load(Ordering::Relaxed) { None } else { self.gateway.lock().clone() };
            let gateway = gateway.ok_or_else(|| CallError::NotSent("the link is cut".to_owned()))?;
            if request.uri().path() == NodeCall::AclCopy.path() {
                drop(self.stall.lock().await);
            }
            let peer = PeerIdentity { role: PeerRole::Server, datacenter: dc("dc2"), host: None, expires: UNIX_EPOCH };
            request.extensions_mut().insert(peer);
            let Ok(response) = gateway.oneshot(request.map(Body::from)).await;
            Ok(response.map(remote_body))
        })
    }

    /// Other traffic keeps a stalled connection from looking dead.
    fn last_received(&self, _: &NodeEndpoint) -> Option<Instant> {
        self.stall.try_lock().is_err().then(Instant::now)
    }
}

struct BothKnown;

impl EndpointDiscovery for BothKnown {
    fn gateways(&self, datacenter: &DatacenterName) -> Vec<DiscoveredEndpoint> {
        let endpoint = NodeEndpoint { address: ([10, 0, 0, 1], 8302).into(), datacenter: datacenter.clone() };
        vec![DiscoveredEndpoint {
            name: format!("server.{datacenter}"),
            endpoint,
            round_trip: None,
            responded_at: None,
            has_heartbeat: false,
            is_last_resort: false,
        }]
    }

    fn datacenters(&self) -> Vec<DatacenterName> {
        vec![dc("dc1"), dc("dc2")]
    }
}

impl WanTopology for BothKnown {
    fn identity(&self) -> Option<ClusterId> {
        None
    }

    fn acl_primary(&self) -> Option<DatacenterName> {
        Some(dc("dc1"))
    }

    fn log_id(&self) -> Option<ClusterId> {
        None
    }

    fn route(&self, _: &DatacenterName) -> Result<WanRoute, ForwardError> {
        Ok(WanRoute { is_direct: true, ..WanRoute::default() })
    }

    fn nearest(&self) -> Vec<DatacenterName> {
        Vec::new()
    }

    fn accepts(&self, _: &DatacenterName, _: Option<&str>) -> bool {
        true
    }

    fn trust(&self, _: &DatacenterName) -> DatacenterTrust {
        DatacenterTrust::Trusted
    }

    fn is_name_contested(&self, _: &DatacenterName) -> bool {
        false
    }

    fn next_trust_change(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn suspect(&self, _: &DatacenterName) {}

    fn heartbeat_interval(&self) -> Duration {
        QUERY_WAIT_MIN
    }

    fn stream_endpoint<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        _: bool,
    ) -> BoxFuture<'a, Result<NodeEndpoint, ForwardError>> {
        Box::pin(async move { Ok(self.gateways(datacenter).remove(0).endpoint) })
    }

    fn wait_for_move<'a>(&'a self, _: &'a DatacenterName, _: &'a NodeEndpoint) -> BoxFuture<'a, ()> {
        Box::pin(async move { std::future::pending().await })
    }

    fn handle_link<'a>(&'a self, _: &'a DatacenterName, _: &'a [u8]) -> BoxFuture<'a, Result<Bytes, ForwardError>> {
        Box::pin(async move { Err(ForwardError::Unreachable) })
    }
}

/// A datacenter of one server, which leads it.
struct Datacenter {
    replica: Replica,
    authorizer: Arc<CatalogAuthorizer>,
    forwarder: Forwarder,
    link: Arc<Link>,
}

impl Datacenter {
    async fn start(name: &str) -> Self {
        let info = ServerInfo {
            id: name.to_owned(),
            name: NodeName::new("server").unwrap(),
            address: ([127, 0, 0, 1], 1).into(),
        };
        let config = Config { bootstrap: true, ..Config::new(ReplicaStorage::Memory, info) };
        let replica = Replica::start(config).await.unwrap();
        let mut leadership = replica.watch_leadership();
        while leadership.next_role().await.unwrap() == RaftRole::Other {}

        let scope = AccessScope { datacenter: dc(name), default: DefaultPolicy::Deny };
        let authorizer = Arc::new(CatalogAuthorizer::new(Arc::new(replica.clone()), scope));
        let link =
            Arc::new(Link { gateway: Mutex::new(None), is_cut: AtomicBool::new(false), stall: Default::default() });
        let catalog = Arc::new(replica.clone());
        let forwarder = Forwarder::new(dc(name), catalog, link.clone(), Arc::new(BothKnown), Default::default());
        Self { replica, authorizer, forwarder, link }
    }

    async fn change(&self, put: Vec<AclObject>, removed: Vec<AclKey>) {
        let change = Command::Acl(Box::new(AclChange::Copy { put, removed }));
        let outcome = self.replica.propose(&Authority::unrestricted(), change).await.unwrap();
        assert!(outcome.is_change(), "{outcome:?}");
    }

    async fn change_federation(&self, change: FederationChange) {
        self.replica.propose(&Authority::unrestricted(), Command::Federation(Box::new(change))).await.unwrap();
    }

    async fn set_origin(&self, cluster: &str) {
        self.change_federation(FederationChange::SetAclOrigin(ClusterId(cluster.into()))).await;
    }

    async fn may_read_keys(&self, secret: &str) -> Result<bool, AuthorizeError> {
        let caller = self.authorizer.authorize(&TokenSecret::new(secret)).await?;
        Ok(caller.allows(Resource::Key, "a", Access::Read))
    }

    fn accessors(&self) -> BTreeSet<AclId> {
        let state = self.replica.state();
        let accessor = |object: &AclObject| match object {
            AclObject::Token(token) => Some(token.accessor.clone()),
            _ => None,
        };
        state.acl().objects().filter_map(|object| accessor(&object.value)).collect()
    }
}

/// The primary datacenter with its built-in policy, and another one that copies from it.
struct Federation {
    primary: Datacenter,
    copy: Datacenter,
    status: SharedReplicationStatus,
    token: Arc<Mutex<Option<TokenSecret>>>,
    stop: CancellationToken,
}

impl Federation {
    async fn start() -> Self {
        let primary = Datacenter::start("dc1").await;
        let copy = Datacenter::start("dc2").await;
        primary.change(vec![policy(GLOBAL_MANAGEMENT, "global-management", Vec::new())], Vec::new()).await;
        primary.set_origin("first").await;
        let catalog = Arc::new(primary.replica.clone());
        let rpc = RpcService::new(primary.authorizer.clone(), dc("dc1"), catalog, None);
        let gateway = Gateway::new(dc("dc1"), Router::new(), rpc, primary.forwarder.clone())
            .with_admission_writer(Arc::new(ReplicaAdmissionWriter(primary.replica.clone())))
            .into_router();
        *copy.link.gateway.lock() = Some(gateway);
        let token = Arc::<Mutex<Option<TokenSecret>>>::default();
        let stop = CancellationToken::new();
        Self { primary, copy, status: SharedReplicationStatus::new(dc("dc1")), token, stop }
    }

    async fn admit_by_name(&self) {
        let admission = DatacenterAdmission::new(dc("dc2"), None);
        let writer = ReplicaAdmissionWriter(self.primary.replica.clone());
        writer.write_admission(AclChange::Admit { primary: dc("dc1"), admission }).await.unwrap();
    }

    async fn wait_for_error(&self, text: &str) {
        eventually(text, async || self.status.load().current_error().is_some_and(|error| error.contains(text))).await;
    }

    fn replicate(&self) -> tokio::task::JoinHandle<()> {
        let token = self.token.clone();
        let replicator = AclReplicator {
            topology: Arc::new(BothKnown),
            replica: self.copy.replica.clone(),
            forwarder: self.copy.forwarder.clone(),
            own: dc("dc2"),
            configured_primary: dc("dc1"),
            token: Arc::new(move || token.lock().clone()),
            status: self.status.clone(),
            consul: None,
        };
        spawn_duty(&self.copy.replica, Arc::new(replicator), &self.stop)
    }

    async fn stop(self, replicating: tokio::task::JoinHandle<()>) {
        self.stop.cancel();
        replicating.await.unwrap();
        self.primary.replica.shutdown().await;
        self.copy.replica.shutdown().await;
    }
}

async fn eventually(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    while !condition().await {
        assert!(started.elapsed() < TEST_TIMEOUT, "never: {description}");
        sleep(Duration::from_millis(10)).await;
    }
}

fn reads_keys() -> Vec<Rule> {
    vec![Rule::prefix(Resource::Key, "", AccessLevel::Read)]
}

#[tokio::test(flavor = "multi_thread")]
async fn replicated_acl_changes_apply_and_survive_a_partition() {
    let federation = Federation::start().await;
    federation.admit_by_name().await;
    let Federation { primary, copy, status, .. } = &federation;
    let own = AclToken { is_local: true, ..token(8, "own", &id(1)) };
    copy.change(vec![AclObject::Token(own), AclObject::Token(token(9, "stale", &id(1)))], Vec::new()).await;
    let tokens = [token(2, "two", &id(1)), token(3, "three", &id(1))].map(AclObject::Token);
    primary.change([policy(id(1), "reader", reads_keys())].into_iter().chain(tokens).collect(), Vec::new()).await;
    let replicating = federation.replicate();
    eventually("all are copied", async || copy.accessors() == BTreeSet::from([id(2), id(3), id(8)])).await;
    assert_eq!(copy.may_read_keys("two").await, Ok(true));

    let started = Instant::now();
    primary.change(vec![policy(id(1), "reader", Vec::new())], vec![AclKey::Token(id(3))]).await;
    eventually("a removed token is unknown", async || copy.may_read_keys("three").await.is_err()).await;
    eventually("new rules count", async || copy.may_read_keys("two").await == Ok(false)).await;
    assert!(started.elapsed() < COPIED_WITHIN, "{:?}", started.elapsed());
    eventually("replication reports success", async || status.load().last_success.is_some()).await;
    assert_eq!(status.load().current_error(), None);

    copy.link.is_cut.store(true, Ordering::Relaxed);
    primary.change(vec![AclObject::Token(token(4, "four", &id(1)))], Vec::new()).await;
    eventually("the failure is reported", async || status.load().current_error().is_some()).await;
    assert_eq!(copy.may_read_keys("two").await, Ok(false), "a replicated token keeps working");
    let started = Instant::now();
    assert_eq!(copy.may_read_keys("four").await, Err(AuthorizeError::UnknownToken));
    assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
    copy.link.is_cut.store(false, Ordering::Relaxed);
    eventually("missed changes are replicated", async || copy.may_read_keys("four").await.is_ok()).await;
    eventually("replication recovers", async || status.load().current_error().is_none()).await;
    federation.stop(replicating).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replication_requires_a_valid_token_with_acl_read() {
    let federation = Federation::start().await;
    let Federation { primary, copy, token: replication_token, .. } = &federation;
    let may_read = policy(id(1), "acl-reader", vec![Rule::exact(Resource::Acl, "", AccessLevel::Read)]);
    let anonymous = AclToken { accessor: ANONYMOUS_TOKEN, ..token(0, "anonymous", &id(1)) };
    let tokens = [anonymous, token(3, "reader", &id(1)), token(4, "weak", &id(2))].map(AclObject::Token);
    primary.change([may_read].into_iter().chain(tokens).collect(), Vec::new()).await;
    let replicating = federation.replicate();
    federation.wait_for_error("has no replication token").await;
    *replication_token.lock() = Some(TokenSecret::new("weak"));
    federation.wait_for_error("lacks permission 'acl:read'").await;
    assert_eq!(copy.replica.state().acl().objects().count(), 0);

    *replication_token.lock() = Some(TokenSecret::new("reader"));
    eventually("the admission is replicated", async || copy.replica.state().acl().admission(&dc("dc2")).is_some())
        .await;
    assert_eq!(copy.accessors().len(), 3);
    assert!(!copy.replica.state().acl().objects().any(|object| object.value.has_global_secret()));

    primary.change(vec![AclObject::Token(token(5, "late", &id(1)))], vec![AclKey::Token(id(3))]).await;
    federation.wait_for_error("its replication token is unknown").await;
    assert!(!copy.accessors().contains(&id(5)), "a call that waits is authorized again");
    federation.stop(replicating).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_accepts_nothing_from_another_origin_until_it_is_discarded() {
    let federation = Federation::start().await;
    federation.admit_by_name().await;
    let Federation { primary, copy, status, .. } = &federation;
    primary.change(vec![AclObject::Token(token(2, "two", &id(1)))], Vec::new()).await;
    let replicating = federation.replicate();
    eventually("the token is copied", async || copy.accessors().contains(&id(2))).await;

    primary.set_origin("rebuilt").await;
    primary.change(Vec::new(), vec![AclKey::Token(id(2))]).await;
    federation.wait_for_error("`tribune federation add -replace-acls dc1`").await;
    assert!(status.sync().await, "a write does not wait for a replication that is refused");
    assert_eq!(status.load().source_origin, Some(ClusterId("rebuilt".into())));
    assert!(copy.accessors().contains(&id(2)));

    copy.set_origin("rebuilt").await;
    assert!(status.sync().await);
    assert!(copy.accessors().is_empty());
    federation.stop(replicating).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datacenter_that_joins_keeps_its_own_tokens() {
    let federation = Federation::start().await;
    federation.admit_by_name().await;
    let bootstrap = AclChange::Bootstrap { token: token(7, "own", &id(1)), reset: None };
    federation.copy.replica.propose(&Authority::unrestricted(), Command::Acl(Box::new(bootstrap))).await.unwrap();
    let replicating = federation.replicate();
    federation.wait_for_error("run `tribune federation add -replace-acls dc1`").await;
    assert_eq!(federation.copy.accessors(), BTreeSet::from([id(7)]));
    assert_eq!(federation.copy.replica.state().acl().secrets_hashed(), None);
    federation.stop(replicating).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_can_be_read_after_a_sync_and_a_promotion_ends_replication() {
    let federation = Federation::start().await;
    federation.admit_by_name().await;
    let Federation { primary, copy, status, .. } = &federation;
    let replicating = federation.replicate();
    eventually("replication runs", async || status.load().last_success.is_some()).await;
    for number in 2..12 {
        primary.change(vec![AclObject::Token(token(number, &number.to_string(), &id(1)))], Vec::new()).await;
        assert!(status.sync().await && copy.accessors().contains(&id(number)));
    }

    let promotion = Promotion { generation: 1, datacenter: dc("dc2") };
    copy.change_federation(FederationChange::Promote(promotion)).await;
    eventually("replication ends", async || !status.load().is_running).await;
    assert!(!status.sync().await);

    let back = Promotion { generation: 2, datacenter: dc("dc1") };
    primary.change(Vec::new(), vec![AclKey::Token(id(2))]).await;
    copy.change_federation(FederationChange::Promote(back)).await;
    eventually("replication resumes", async || !copy.accessors().contains(&id(2))).await;
    federation.stop(replicating).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; run .ci/run"]
async fn the_status_reports_stalled_replication_until_it_resumes() {
    let federation = Federation::start().await;
    federation.admit_by_name().await;
    let Federation { copy, status, .. } = &federation;
    let stall = copy.link.stall.lock().await;
    let replicating = federation.replicate();
    federation.wait_for_error("stalled").await;
    drop(stall);
    eventually("replication resumes", async || status.load().current_error().is_none()).await;
    federation.stop(replicating).await;
}

#[tokio::test(start_paused = true)]
async fn only_an_overdue_call_is_reported_as_stalled() {
    for (duration, expected) in [(STALL_AFTER / 2, false), (STALL_AFTER * 2, true)] {
        let mut is_reported = false;
        report_if_late(sleep(duration), STALL_AFTER, || is_reported = true).await;
        assert_eq!(is_reported, expected);
    }
}
