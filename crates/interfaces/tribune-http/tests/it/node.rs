//! A node without sockets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use http_body_util::BodyExt;
use serde_json::Value;
use tokio::sync::mpsc;
use tribune_api::agent::{AgentMetrics, AgentSelf, AgentVersion, MemberBody};
use tribune_api::{EntrySettings, OriginAgent};
use tribune_auth::CatalogAuthorizer;
use tribune_core::acl::{DefaultPolicy, TokenSecret};
use tribune_core::lease::SessionRenewal;
use tribune_core::state::AccessScope;
use tribune_core::{Authorizer, DatacenterName, NoAccessControl, Node, NodeName, SmallMap};
use tribune_http::{
    AgentApiConfig, AgentOperations, DatacenterApiConfig, HttpService, OperationError, agent_router, datacenter_router,
    event_router,
};
use tribune_local::{FileDefinitions, LocalAgent, LocalAgentTasks, StoreLocation};
use tribune_raft::simulation::SimulatedDisk;
use tribune_raft::{LeaderService, Replica, ReplicaStorage, ServerInfo};

use crate::event::Post;
use crate::operator::Others;

/// The time limit for a request or a condition.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A node with everything behind its API.
pub(crate) struct TestNode {
    pub(crate) http: Arc<HttpService>,
    pub(crate) others: Arc<Others>,
    pub(crate) replica: Replica,
    _agent: LocalAgentTasks,
}

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct TestResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// A leader that renews every session, and has no node leases.
struct Renewals;

impl LeaderService for Renewals {
    fn handle(&self, request: Bytes) -> BoxFuture<'_, Result<Bytes, String>> {
        Box::pin(async move {
            if serde_json::from_slice::<tribune_api::node_lease::NodeLeaseRequest>(&request).is_ok() {
                return Ok(Bytes::from_static(b"[]"));
            }
            assert!(SessionRenewal::decode_request(&request).is_some());
            Ok(Bytes::from_static(SessionRenewal::Renewed.as_str().as_bytes()))
        })
    }
}

/// A process stub that reports only its name.
struct Process;

impl AgentOperations for Process {
    fn agent_self(&self) -> AgentSelf {
        let mut about = AgentSelf::default();
        about.config.node_name = "n1".to_owned();
        about
    }

    fn list_members(&self, wan: bool) -> Vec<MemberBody> {
        let member = MemberBody { name: "n1".to_owned(), ..MemberBody::default() };
        if wan { Vec::new() } else { vec![member] }
    }

    fn version(&self) -> AgentVersion {
        AgentVersion { human_version: "1.2.3".to_owned(), ..AgentVersion::default() }
    }

    fn machine_info(&self) -> BTreeMap<String, Value> {
        BTreeMap::new()
    }

    fn metrics(&self) -> AgentMetrics {
        AgentMetrics::default()
    }

    fn metrics_intervals(&self) -> futures::stream::BoxStream<'static, ()> {
        Box::pin(futures::stream::iter([(), ()]))
    }

    fn prometheus_metrics(&self) -> Option<String> {
        None
    }

    fn stream_logs(&self, level: tracing::Level, json: bool) -> futures::stream::BoxStream<'static, Bytes> {
        let (lines, mut receiver) = mpsc::channel(4);
        lines.try_send(Bytes::from(format!("{level} {json}\n"))).unwrap();
        lines.try_send(Bytes::from("second\n")).unwrap();
        if level == tracing::Level::TRACE {
            // The stream never ends.
            std::mem::forget(lines);
        }
        Box::pin(futures::stream::poll_fn(move |cx| receiver.poll_recv(cx)))
    }

    fn reload_config(&self) -> BoxFuture<'_, Result<BTreeMap<String, String>, OperationError>> {
        Box::pin(async move { Ok(BTreeMap::new()) })
    }

    fn test_alerts(&self) -> BoxFuture<'_, Result<(), OperationError>> {
        Box::pin(async move { Ok(()) })
    }

    fn default_token(&self) -> Option<TokenSecret> {
        None
    }

    fn set_token<'a>(&'a self, name: &'a str, _: Option<TokenSecret>) -> BoxFuture<'a, Result<(), OperationError>> {
        Box::pin(async move { Err(OperationError::NotFound(format!("Token {name:?} is unknown"))) })
    }

    fn join_pool<'a>(&'a self, address: &'a str, _: bool) -> BoxFuture<'a, Result<(), OperationError>> {
        Box::pin(async move { Err(OperationError::Failed(format!("nobody answers at {address}"))) })
    }

    fn leave_pool(&self) -> BoxFuture<'_, Result<(), OperationError>> {
        Box::pin(async move { Ok(()) })
    }

    fn force_leave<'a>(
        &'a self,
        node: &'a str,
        _: bool,
        _: bool,
        _: &'a tribune_core::Authority,
    ) -> BoxFuture<'a, Result<tribune_api::agent::ForceLeaveOutcome, OperationError>> {
        Box::pin(async move { Err(OperationError::Failed(format!("agent: No node found with name '{node}'"))) })
    }
}

impl TestNode {
    pub(crate) async fn start() -> Self {
        Self::with(EntrySettings::default(), |_| {}).await
    }

    pub(crate) async fn with(entry: EntrySettings, change: impl FnOnce(&mut DatacenterApiConfig)) -> Self {
        Self::build(ReplicaStorage::Memory, entry, change, |_| Arc::new(NoAccessControl)).await
    }

    /// Starts a node with ACLs that denies by default.
    pub(crate) async fn with_access_control() -> Self {
        Self::with_default_policy("dc1", DefaultPolicy::Deny).await
    }

    /// Starts a node with ACLs in a datacenter that replicates them from `dc1`, unless it is `dc1`.
    pub(crate) async fn with_default_policy(datacenter: &str, default: DefaultPolicy) -> Self {
        Self::with_rules(datacenter, default, |_| {}).await
    }

    /// Like `with_default_policy`, with other settings.
    pub(crate) async fn with_rules(
        datacenter: &str,
        default: DefaultPolicy,
        change: impl FnOnce(&mut DatacenterApiConfig),
    ) -> Self {
        let datacenter = DatacenterName::new(datacenter).unwrap();
        let scope = AccessScope { datacenter: datacenter.clone(), default };
        let authorizer = |replica: &Replica| -> Arc<dyn Authorizer> {
            Arc::new(CatalogAuthorizer::new(Arc::new(replica.clone()), scope))
        };
        let change = |config: &mut DatacenterApiConfig| {
            config.name = datacenter;
            change(config);
        };
        Self::build(ReplicaStorage::Memory, EntrySettings::default(), change, authorizer).await
    }

    /// Starts a node whose log needs no thread, so that a paused clock does not jump ahead during a write. Each write
    /// takes up to 5 ms. With a default policy, it has ACLs.
    pub(crate) async fn simulated(default: Option<DefaultPolicy>) -> Self {
        let authorizer = |replica: &Replica| -> Arc<dyn Authorizer> {
            let Some(default) = default else { return Arc::new(NoAccessControl) };
            let scope = AccessScope { datacenter: DatacenterName::new("dc1").unwrap(), default };
            Arc::new(CatalogAuthorizer::new(Arc::new(replica.clone()), scope))
        };
        Self::build(ReplicaStorage::Simulated(SimulatedDisk::new(1)), EntrySettings::default(), |_| {}, authorizer)
            .await
    }

    async fn build(
        storage: ReplicaStorage,
        settings: EntrySettings,
        change: impl FnOnce(&mut DatacenterApiConfig),
        authorizer: impl FnOnce(&Replica) -> Arc<dyn Authorizer>,
    ) -> Self {
        tribune_trust_store::install_crypto_provider();
        let name = NodeName::new("n1").unwrap();
        let server = ServerInfo {
            id: "11111111-2222-3333-4444-555555555555".to_owned(),
            name: name.clone(),
            address: "127.0.0.1:8300".parse().unwrap(),
        };
        let config = tribune_raft::Config { bootstrap: true, ..tribune_raft::Config::new(storage, server) };
        let replica = Replica::start(config).await.unwrap();
        let node =
            Node { meta: SmallMap::from(vec![("rack".into(), "a".into())]), ..Node::new(name.clone(), "127.0.0.1") };
        let local = tribune_local::Config::new(node, StoreLocation::Memory);
        let catalog = Arc::new(replica.clone());
        let started = LocalAgent::start(local, catalog, || 1, FileDefinitions::default()).await;
        let (agent, running) = started.unwrap();
        replica.set_leader_service(Arc::new(Renewals));

        let mut config = DatacenterApiConfig::new(DatacenterName::new("dc1").unwrap(), 7);
        config.acl_resolved_by = name.to_string();
        change(&mut config);

        let own = Arc::new(OriginAgent { node: name.clone(), datacenter: config.name.clone(), settings, writer: None });
        let others = Arc::new(Others::default());
        let node = AgentApiConfig { name, waits: config.waits, seed: 7 };
        let authorizer = authorizer(&replica);
        let of_datacenter = datacenter_router(replica.clone(), others.clone(), authorizer.clone(), config);
        let router = agent_router(agent, Arc::new(Process), authorizer.clone(), node).merge(of_datacenter);
        let router = router.merge(event_router(Arc::new(Post::default())));
        let header = (HeaderName::from_static("x-house"), HeaderValue::from_static("green"));
        let http = HttpService::new(router, own, vec![header]).with_access_control(authorizer.clone(), authorizer);
        Self { http: Arc::new(http), others, replica, _agent: running }
    }

    pub(crate) async fn request(&self, request: http::request::Builder, body: impl Into<Bytes>) -> TestResponse {
        let mut request = request.body(Body::from(body.into())).unwrap();
        let response = tokio::time::timeout(TIMEOUT, self.http.handle(&mut request)).await.unwrap();
        let (head, body) = response.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        TestResponse { status: head.status.as_u16(), headers: head.headers, body }
    }

    pub(crate) async fn get(&self, uri: &str) -> TestResponse {
        self.request(Request::get(uri), "").await
    }

    pub(crate) async fn put(&self, uri: &str, body: &str) -> TestResponse {
        self.request(Request::put(uri), body.to_owned()).await
    }

    pub(crate) async fn delete(&self, uri: &str) -> TestResponse {
        self.request(Request::delete(uri), "").await
    }

    /// Sends a PUT request and asserts that it succeeds.
    pub(crate) async fn put_ok(&self, uri: &str, body: &str) {
        let response = self.put(uri, body).await;
        assert_eq!(response.status, 200, "{uri}: {}", response.text());
    }
}

impl TestResponse {
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    pub(crate) fn json(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.text());
        assert_eq!(self.headers["content-type"], "application/json");
        serde_json::from_slice(&self.body).unwrap()
    }

    pub(crate) fn index(&self) -> u64 {
        self.headers["x-consul-index"].to_str().unwrap().parse().unwrap()
    }

    /// Returns the status and the body.
    pub(crate) fn status_and_text(&self) -> (u16, &str) {
        (self.status, self.text())
    }
}
