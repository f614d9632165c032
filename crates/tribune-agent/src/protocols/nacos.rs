//! Runs the Nacos server on this node: its listeners, its access to the agent, and its calls to other servers.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::response::IntoResponse;
use futures::future::BoxFuture;
use futures::future::join_all;
use http::{Request, StatusCode};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use tribune_core::acl::TokenSecret;
use tribune_core::ephemeral::{CopiesQuery, FAILOVER_GRACE, InstanceCopy};
use tribune_core::lookup::{OpenLookup, ServiceUse};
use tribune_core::{Authority, CallError};
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_local::LocalAgent;
use tribune_nacos::{ForwardOutcome, ForwardedChange, NacosHost, NacosServer};
use tribune_net::{Acceptor, FairShare, NodeClient, RequestBody, StrangerLimiter};
use tribune_rpc::NodeCall;

use crate::acl::agent_tokens::AgentTokenStore;
use crate::callers::{CallerLog, NACOS};
use crate::config::settings::AgentTokenPurpose;
use crate::listeners::http_frontend::HttpFrontend;
use crate::role::RunningRole;

/// How long a server has to respond to a forwarded change. Clients time out after three seconds.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long a node that leaves waits for its clients to move: two heartbeat intervals.
pub(crate) const LEAVE_DELAY: Duration = Duration::from_secs(10);

/// Interval between checks whether this node has been declared failed.
const REJOIN_INTERVAL: Duration = Duration::from_secs(2);

/// This node's Nacos server. Cheap to clone.
#[derive(Clone)]
pub(crate) struct NacosFrontend {
    pub(crate) server: Arc<NacosServer>,
    host: Arc<NacosAgent>,
    agent: LocalAgent,
    stop: CancellationToken,
}

/// The parts of this node that the Nacos server uses.
pub(crate) struct NacosAgent {
    pub(crate) name: String,
    pub(crate) frontend: HttpFrontend,
    pub(crate) tokens: Arc<AgentTokenStore>,
    pub(crate) pool: GossipPool,
    pub(crate) role: RunningRole,
    pub(crate) client: NodeClient,
    pub(crate) callers: Arc<CallerLog>,
}

impl NacosFrontend {
    /// Creates a server that runs until `stop`, or until [`NacosFrontend::hand_over`] is called.
    pub(crate) fn new(host: NacosAgent, agent: LocalAgent, stop: &CancellationToken) -> Self {
        let host = Arc::new(host);
        let stop = stop.child_token();
        let api = host.frontend.clone().into_agent(|_| {});
        let server = NacosServer::new(host.clone(), api, host.role.authorizer(), agent.clone(), stop.clone());
        Self { server: Arc::new(server), host, agent, stop }
    }

    /// Serves the HTTP and gRPC listeners until the server is stopped.
    pub(crate) async fn serve(&self, http: Vec<Acceptor>, grpc: Vec<Acceptor>) {
        let server = self.server.clone();
        let frontend = self.host.frontend.clone();
        let handle_http = tower::service_fn(move |request: Request<RequestBody>| {
            let server = server.clone();
            let refusal = frontend.cross_site_refusal(&request);
            async move {
                Ok::<_, Infallible>(match refusal {
                    Some(reason) => (StatusCode::FORBIDDEN, reason).into_response(),
                    None => server.handle_http(request).await.into_response(),
                })
            }
        });

        let server = self.server.clone();
        let handle_grpc = tower::service_fn(move |request: Request<RequestBody>| {
            let server = server.clone();
            async move { Ok::<_, Infallible>(server.handle_grpc(request).await) }
        });
        tokio::join!(
            join_all(http.into_iter().map(|it| it.serve(handle_http.clone(), self.stop.cancelled()))),
            join_all(grpc.into_iter().map(|it| it.serve(handle_grpc.clone(), self.stop.cancelled()))),
            self.server.run(),
            self.stop.run_until_cancelled(self.sync_after_rejoining()),
        );
    }

    /// Stops the server and gives its clients time to register with other agents. A node that leaves is removed from
    /// the catalog at once, together with its instances.
    pub(crate) async fn hand_over(&self) {
        let instances = self.server.stats().ephemeral_instances;
        self.stop.cancel();
        if instances > 0 {
            info!(instances, "waiting {} seconds for Nacos clients to move to other agents", LEAVE_DELAY.as_secs());
            sleep(LEAVE_DELAY).await;
        }
    }

    /// Restores the ephemeral instances that the leader may have removed while it considered this node failed. The sync
    /// runs twice, because the leader may learn of the return only after the first.
    async fn sync_after_rejoining(&self) {
        let alive_since = || self.host.member(&self.host.name).map(|own| own.since);
        let mut known = [alive_since(); 2];
        loop {
            sleep(REJOIN_INTERVAL).await;
            let since = alive_since();
            if known != [since; 2] {
                self.agent.request_full_sync();
            }
            known = [known[1], since];
        }
    }

    pub(crate) fn record_gauges(&self) {
        let stats = self.server.stats();
        metrics::gauge!("tribune.nacos.connections").set(stats.connections as f64);
        metrics::gauge!("tribune.nacos.ephemeral_instances").set(stats.ephemeral_instances as f64);
        metrics::gauge!("tribune.nacos.watches").set(stats.watches as f64);
    }
}

impl NacosAgent {
    fn member(&self, name: &str) -> Option<GossipMember> {
        self.pool.members().get(name).filter(|member| member.name == name).cloned()
    }
}

impl NacosHost for NacosAgent {
    fn node_name(&self) -> &str {
        &self.name
    }

    fn default_token(&self) -> Option<TokenSecret> {
        self.tokens.load().get(AgentTokenPurpose::Default).cloned()
    }

    fn write_refusal(&self, path: &str, client: IpAddr) -> Option<&'static str> {
        self.frontend.write_refusal(path, client)
    }

    fn has_long_failed(&self, node: &str) -> bool {
        self.member(node).is_some_and(|it| it.status != MemberStatus::Alive && it.since.elapsed() >= FAILOVER_GRACE)
    }

    fn strangers(&self) -> &StrangerLimiter {
        &self.frontend.strangers
    }

    fn share(&self) -> &FairShare {
        &self.frontend.share
    }

    fn open_lookup(&self, used: ServiceUse<&str>, client: IpAddr) -> OpenLookup {
        self.callers.open(used, client, NACOS)
    }

    fn find_copies<'a>(
        &'a self,
        query: &'a CopiesQuery,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<Vec<InstanceCopy>, CallError>> {
        match &self.role {
            RunningRole::Server(..) => Box::pin(async move { query.run(&*self.role.catalog(), caller).await }),
            RunningRole::Client(uplink) => uplink.find_copies(query, caller),
        }
    }

    /// Calls only Raft peers, because the change carries a token and anyone can claim to be a server in gossip.
    fn forward<'a>(&'a self, change: &'a ForwardedChange) -> BoxFuture<'a, Vec<ForwardOutcome>> {
        Box::pin(async move {
            let RunningRole::Server(own, _) = &self.role else { return Vec::new() };
            let servers = own.replica.cluster().servers;
            let deadline = Instant::now() + FORWARD_TIMEOUT;
            let is_failed = |name: &str| self.member(name).is_some_and(|member| member.status != MemberStatus::Alive);
            let others = servers
                .iter()
                .map(|it| &it.server)
                .filter(|it| it.name.as_str() != self.name && !is_failed(it.name.as_str()));
            let calls = others.map(|server| async move {
                let outcome = self
                    .client
                    .call(&own.local.current_endpoint(server), NodeCall::Nacos.path(), change, deadline)
                    .await;
                let log = |error: &_| debug!(server = %server.name, %error, "failed to forward a Nacos request");
                outcome.inspect_err(log).ok()
            });
            join_all(calls).await.into_iter().flatten().collect()
        })
    }
}
