//! The parts specific to a server: its Raft replica, and the RPC port for the datacenter's other nodes.

pub(crate) mod address_updates;
mod bootstrap;
pub(crate) mod disk_usage;
pub(crate) mod external_checks;
pub(crate) mod log_tags;
mod lone_bootstrap;
mod raft_transport;
pub(crate) mod rpc_server;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::info;
use tribune_auth::CatalogAuthorizer;
use tribune_core::state::AccessScope;
use tribune_core::{Authorizer, NoAccessControl};
use tribune_federation::SiblingServers;
use tribune_gossip::{GossipPool, MemberStatus};
use tribune_net::{Acceptor, CallerPolicy, ConnectionLimiter, DiscoveredEndpoint, ProxyPolicy};
use tribune_raft::{ClusterAdminError, Replica, ReplicaStorage, ServerInfo};

use crate::backup::restored_state::apply_restored_state;
use crate::callers::CallerLog;
use crate::config::settings::{BootstrapMode, ClusterSettings, NodeRole, Settings};
use crate::data_dir::RAFT_DIR;
use crate::identity::ca::agent_ca_store::AgentCaStore;
use crate::identity::certificates::issuer::CertificateIssuer;
use crate::identity::gossip_keys::rotation::GossipKeyRotation;
use crate::identity::hosts::enrollment_service::EnrollmentService;
use crate::identity::hosts::replicated_hosts::ReplicatedHosts;
use crate::identity::security::NodeSecurity;
use crate::leader::SharedHealthReport;
use crate::listeners::connection_limits::{NODE_SIXTEENTHS, share_open_files};
use crate::listeners::listener_context::NodeListenerContext;
use crate::local_server::LocalServer;
use crate::local_server::server_addresses::ServerAddresses;
use crate::membership;
use crate::setup::setup_file::PendingSetup;
use crate::start_context::StartContext;
use crate::supervisor::GracefulService;
use crate::token_usage::TokenUsage;

use bootstrap::{BootstrapVoter, Bootstrapper};
use external_checks::ConfiguredExternalChecks;
use log_tags::announce_cluster_id;
use lone_bootstrap::LoneBootstrap;
use raft_transport::HttpRaftTransport;
use rpc_server::RpcServer;

/// How long a server that leaves waits for others to take over. Autopilot promotes a new server after ten seconds.
pub(crate) const SUCCESSOR_WAIT: Duration = Duration::from_secs(15);

/// How long a server that leaves waits to be removed from the Raft configuration.
pub(crate) const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a removal is retried after it was rejected for lack of a quorum.
const QUORUM_CONTACT_WAIT: Duration = Duration::from_secs(1);

/// Delay between removal attempts.
const LEAVE_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The services of the RPC port that the rest of the node provides.
pub(crate) struct RpcPortServices {
    pub(crate) issuer: Option<CertificateIssuer>,
    pub(crate) enrollment: Arc<EnrollmentService>,
    pub(crate) callers: Arc<CallerLog>,
    /// `None` if this server cannot federate.
    pub(crate) proxy: Option<ProxyPolicy>,
}

/// The parts that only a server runs.
#[derive(Clone)]
pub(crate) struct ServerAgent {
    pub(crate) replica: Replica,
    /// Authorizes requests from the replica's state.
    pub(crate) authorizer: Arc<dyn Authorizer>,
    /// When tokens were used, and which hosts hold them. It stays empty without ACLs.
    pub(crate) token_usage: Arc<TokenUsage>,
    /// The latest health report of the autopilot, while this server leads.
    pub(crate) health_report: SharedHealthReport,
    pub(crate) local: LocalServer,
    /// The CA for the HTTPS certificates of client agents, with `auto_encrypt.allow_tls`.
    pub(crate) agent_ca: Option<Arc<AgentCaStore>>,
    /// `None` without the built-in CA, because members that are not enrolled could not fetch a new key.
    pub(crate) key_rotation: Option<Arc<GossipKeyRotation>>,
    /// Empty until the node runs, and in a rehearsal copy.
    pub(crate) external_checks: watch::Sender<Option<Arc<ConfiguredExternalChecks>>>,
    bootstrap_voter: Arc<BootstrapVoter>,
    /// Set if this server asks other nodes before it bootstraps alone.
    lone_bootstrap: Option<Arc<LoneBootstrap>>,
    /// The runtime that serves client requests.
    request_runtime: Handle,
}

impl ServerAgent {
    /// Opens the log and joins the consensus.
    pub(crate) async fn start(
        context: &StartContext<'_>,
        pool: &GossipPool,
        security: &NodeSecurity,
    ) -> anyhow::Result<Self> {
        let StartContext { settings, id, advertised, data_dir, request_runtime, .. } = *context;
        let new_client = |runtime: &Handle| security.lan_client().for_consensus().with_runtime(runtime.clone());
        let consensus = Handle::current();
        let addresses = Arc::new(ServerAddresses::new(pool.clone()));
        let transport = HttpRaftTransport {
            datacenter: settings.datacenter.clone(),
            server_addresses: addresses.clone(),
            log_client: new_client(&consensus),
            heartbeat_client: new_client(&consensus),
            snapshot_client: new_client(&consensus),
            request_client: new_client(request_runtime),
        };

        let storage = match data_dir {
            Some(data_dir) => ReplicaStorage::Directory(data_dir.create_subdir(RAFT_DIR)?),
            None => ReplicaStorage::Memory,
        };
        let own_info = ServerInfo {
            id: id.to_owned(),
            name: settings.identity.name.clone(),
            address: advertised.rpc.unwrap_or(settings.network.rpc),
        };
        apply_restored_state(settings, own_info.clone()).await?;
        let setup = settings.data_dir.as_deref().map(PendingSetup::read).transpose()?.unwrap_or_default();
        let lone_bootstrap = LoneBootstrap::new(settings, pool, advertised.lan).map(Arc::new);
        let bootstraps_now = settings.cluster.bootstraps_alone() && lone_bootstrap.is_none();
        let config = tribune_raft::Config {
            datacenter: settings.datacenter.clone(),
            bootstrap: bootstraps_now || setup.first_tokens.is_some(),
            is_tie_breaker: settings.cluster.is_tie_breaker,
            transport: Arc::new(transport),
            provisional_catalog: settings.provisional_catalog,
            ..tribune_raft::Config::with_settings(storage, own_info.clone(), settings.raft)
        };

        let agent_ca = settings.tls.trust.issues_certificates().then(|| match &security.builtin_ca {
            Some(builtin) => Ok(AgentCaStore::builtin(builtin.published.clone())),
            None => AgentCaStore::open(settings.data_dir.as_ref()),
        });
        let agent_ca = agent_ca.transpose()?.map(Arc::new);
        tribune_clock::require_agreement();
        let replica = Replica::start(config).await?;
        let rotates_keys = security.builtin_ca.is_some() && pool.is_encrypted();
        let local = LocalServer {
            replica: replica.clone(),
            pool: pool.clone(),
            rpc_client: new_client(&consensus),
            datacenter: settings.datacenter.clone(),
            own_info,
            addresses,
        };
        let authorizer = create_authorizer(settings, &replica);
        let usage_dir = if settings.acl.enabled { settings.data_dir.as_deref() } else { None };
        let token_usage = TokenUsage::open(local.clone(), authorizer.clone(), usage_dir, context.follows_recorded_run);
        let server = Self {
            key_rotation: rotates_keys.then(|| GossipKeyRotation::open(settings, local.clone())),
            authorizer,
            token_usage: Arc::new(token_usage),
            replica,
            health_report: SharedHealthReport::default(),
            local,
            agent_ca,
            external_checks: watch::Sender::new(None),
            bootstrap_voter: Arc::default(),
            lone_bootstrap,
            request_runtime: request_runtime.clone(),
        };
        if server.replica.cluster_id().is_some() {
            // A server that has just bootstrapped its cluster advertises the ID before joining other nodes.
            announce_cluster_id(&server.local).await;
        }
        Ok(server)
    }

    /// Returns the service that serves RPCs from other nodes.
    pub(crate) fn rpc_port(
        &self,
        listener: TcpListener,
        security: &NodeSecurity,
        context: NodeListenerContext<'_>,
        services: RpcPortServices,
    ) -> anyhow::Result<GracefulService> {
        let NodeListenerContext { settings, frontend, rpc_service, nacos, takeover } = context;
        let limits = share_open_files(&settings.node_limits, NODE_SIXTEENTHS);
        let requires_certificate = settings.tls.trust.requires_certificate();
        let callers = if security.uses_tls() {
            CallerPolicy::Nodes { datacenter: settings.datacenter.clone(), requires_certificate }
        } else {
            CallerPolicy::Clients
        };
        let limiter = ConnectionLimiter::for_callers(&limits, callers);
        let acceptor =
            Acceptor::new(listener, limits).with_limiter(&limiter).with_counter(metrics::counter!("rpc.accept_conn"));
        let networks = settings.network.node_networks.clone();
        let acceptor = acceptor.with_client_filter(move |client| networks.admits(client));
        let acceptor = security.rpc_acceptor(acceptor.with_request_runtime(self.request_runtime.clone()))?;
        let acceptor = acceptor.with_host_records(Arc::new(ReplicatedHosts::new(self.replica.clone())));
        let acceptor = acceptor.with_proxy(services.proxy);
        let service = RpcServer {
            drain: frontend.drain.clone(),
            api: frontend.for_nodes(),
            rpc_service,
            trust: security.trust,
            issuer: services.issuer,
            enrollment: services.enrollment,
            callers: services.callers,
            nacos,
            takeover,
            agent: self.clone(),
            requests: metrics::counter!("rpc.request"),
        };
        Ok(Box::new(move |stop| {
            Box::pin(async move {
                acceptor.serve(service.into_service(), stop.cancelled_owned()).await;
            })
        }))
    }

    /// Returns the service that ends once the datacenter exists, or `None` if this server takes no part in creating it.
    pub(crate) fn bootstrap(&self, cluster: &ClusterSettings) -> Option<BoxFuture<'static, ()>> {
        let voter = self.bootstrap_voter.clone();
        let bootstrapper =
            Bootstrapper { local: self.local.clone(), bootstrap_expect: cluster.bootstrap_expect(), voter };
        if let Some(lone) = self.lone_bootstrap.clone() {
            return Some(Box::pin(async move { lone.wait_for_datacenter(&bootstrapper).await }));
        }
        let NodeRole::Server { bootstrap: BootstrapMode::Expect(_), .. } = cluster.role else { return None };
        Some(Box::pin(async move { bootstrapper.wait_for_datacenter().await }))
    }

    /// Returns the members of the Raft cluster by their IDs, which unlike gossip's names cannot be forged.
    pub(crate) fn siblings(&self) -> SiblingServers {
        let agent = self.clone();
        let list = move || {
            let to_endpoint = |server: &ServerInfo| {
                let endpoint = agent.local.current_endpoint(server);
                DiscoveredEndpoint {
                    name: server.id.clone(),
                    endpoint,
                    round_trip: None,
                    responded_at: None,
                    has_heartbeat: false,
                    is_last_resort: false,
                }
            };
            agent.replica.cluster().servers.iter().map(|it| to_endpoint(&it.server)).collect()
        };
        let transport = Arc::new(self.local.rpc_client.clone());
        SiblingServers { own_name: self.local.own_info.id.clone(), list: Arc::new(list), transport }
    }

    /// Waits until another server leads and the other voters have a quorum without this one.
    pub(crate) async fn prepare_leave(&self) -> Result<(), String> {
        let admin = self.replica.admin();
        let deadline = Instant::now() + SUCCESSOR_WAIT;
        let mut reason = "no leader has responded".to_owned();
        while self.is_needed_by_others() {
            if Instant::now() >= deadline {
                return Err(format!("the other servers cannot take over from this one: {reason}"));
            }
            match tokio::time::timeout_at(
                deadline,
                self.unless_leader_changes(admin.prepare_removal(&self.local.own_info.id)),
            )
            .await
            {
                Ok(Ok(())) => break,
                Ok(Err(error)) => reason = error.to_string(),
                Err(_) => {}
            }
            tokio::time::sleep(LEAVE_RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Returns whether this server is in a Raft configuration that has other servers, or is about to get one.
    fn is_needed_by_others(&self) -> bool {
        let servers = self.replica.cluster().servers;
        let members = self.local.pool.members();
        let mut others =
            members.iter().filter(|it| it.status == MemberStatus::Alive && it.id != self.local.own_info.id);
        servers.iter().any(|it| it.server.id == self.local.own_info.id)
            && (servers.len() > 1 || others.any(membership::is_server))
    }

    /// Removes this server from the Raft configuration, unless it is the only server.
    pub(crate) async fn leave_consensus(&self) -> Result<(), String> {
        let others = self.replica.cluster().servers.iter().any(|it| it.server.id != self.local.own_info.id);
        if !others {
            info!("this is the only server of its datacenter; keeping its Raft membership and data");
            return Ok(());
        }
        let removed = tokio::time::timeout(LEAVE_TIMEOUT, Box::pin(self.remove_own_vote())).await;
        let removed = removed.map_err(|_| "timed out removing this server from the Raft configuration")?;
        removed.map_err(|error| format!("failed to remove this server from the Raft configuration: {error}"))?;
        info!("removed this server from the Raft configuration");
        Ok(())
    }

    /// Abandons a call to a leader that has been replaced. A timeout would also abort a slow membership change halfway.
    async fn unless_leader_changes(
        &self,
        call: impl Future<Output = Result<(), ClusterAdminError>>,
    ) -> Result<(), ClusterAdminError> {
        let term = self.replica.cluster().term;
        let replaced = async {
            while self.replica.cluster().term == term {
                tokio::time::sleep(LEAVE_RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            result = call => result,
            () = replaced => Err(ClusterAdminError::Unknown("the leader has changed".to_owned())),
        }
    }

    /// Requests removal until it succeeds or is rejected, because an election aborts a removal in progress.
    async fn remove_own_vote(&self) -> Result<(), ClusterAdminError> {
        let admin = self.replica.admin();
        let started = Instant::now();
        loop {
            match self.unless_leader_changes(admin.remove_server(&self.local.own_info.id)).await {
                // A new leader may not have heard from all the others yet.
                Err(ClusterAdminError::BreaksQuorum(_)) if started.elapsed() < QUORUM_CONTACT_WAIT => {}
                Err(ClusterAdminError::Unknown(_) | ClusterAdminError::InProgress | ClusterAdminError::NoLeader(_)) => {
                }
                // An earlier attempt succeeded, but its response was lost.
                Err(ClusterAdminError::NoSuchServer(_)) => return Ok(()),
                done => return done,
            }
            tokio::time::sleep(LEAVE_RETRY_PAUSE).await;
        }
    }
}

/// Creates the authorizer that uses this server's state.
fn create_authorizer(settings: &Settings, replica: &Replica) -> Arc<dyn Authorizer> {
    if !settings.acl.enabled {
        return Arc::new(NoAccessControl);
    }
    let scope = AccessScope { datacenter: settings.datacenter.clone(), default: settings.acl.default_policy };
    let makes_first_token = settings.primary_datacenter == settings.datacenter;
    let first_token = if makes_first_token { settings.acl.initial_management.clone() } else { None };
    Arc::new(CatalogAuthorizer::new(Arc::new(replica.clone()), scope).expect_first_token(first_token))
}
