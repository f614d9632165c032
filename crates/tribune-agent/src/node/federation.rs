//! A server's role as a gateway of its datacenter: the WAN pool, and the port for calls from other datacenters. All
//! traffic uses mTLS.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tribune_core::{CallError, Catalog, DatacenterName};
use tribune_gossip::{ConsulAgentFound, GossipPool, GossipTasks, GossipTransport, MemberAddress, is_consul_agent};
use tribune_net::{
    Acceptor, ClientAuth, DiscoveredEndpoint, EndpointDiscovery, NodeClient, NodeEndpoint, NodeTransport,
    TlsCredentials, TwoWayTransport,
};
use tribune_raft::Replica;
use tribune_remote::{CatalogCacheConfig, Forwarder, ForwardingConfig, PreparedQueryExecutor, ServiceSummaries};

use super::connection_limits::{WAN_SIXTEENTHS, share_open_files};
use super::listener_context::NodeListenerContext;
use super::reverse_tunnels::{LastContacts, ReverseTunnels};
use super::security::NodeSecurity;
use super::start::StartContext;
use super::{gossip_pools, wan_service};
use crate::leader::{AclReplicator, ReplicationToken, SharedReplicationStatus, watch_datacenter_links};

/// Request paths for the pool's gossip packets and push-pull exchanges.
pub(crate) const GOSSIP_PACKET_PATH: &str = "/gossip/packet";
pub(crate) const GOSSIP_EXCHANGE_PATH: &str = "/gossip/exchange";

/// Timeout for sending a packet. The pool considers it lost by then.
const PACKET_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for an exchange. The pool applies a tighter one.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of the links to one datacenter.
pub(crate) struct DatacenterLink {
    pub(crate) datacenter: DatacenterName,
    /// Number of gateways, and how many of them respond.
    pub(crate) gateways: usize,
    pub(crate) gateways_up: usize,
    /// The shortest round trip to a responding gateway.
    pub(crate) round_trip: Option<Duration>,
    /// Time of the last response from that datacenter.
    pub(crate) last_answer: Option<Instant>,
}

/// This server as a member of the federation of datacenters.
#[derive(Clone)]
pub(crate) struct Federation {
    pub(crate) pool: GossipPool,
    pub(crate) own_datacenter: DatacenterName,
    pub(crate) forwarder: Forwarder,
    /// Executes prepared queries for DNS, and caches parts of other datacenters' catalogs.
    pub(crate) query_executor: PreparedQueryExecutor,
    /// Summaries of the services that have healthy instances in each datacenter.
    pub(crate) summaries: ServiceSummaries,
    /// Status of ACL replication from the primary datacenter.
    pub(crate) acl_replication: SharedReplicationStatus,
    /// Also uses the reverse tunnels that servers of other datacenters opened.
    transport: TwoWayTransport,
    client: NodeClient,
    /// The runtime that serves requests from clients and other datacenters.
    pub(crate) request_runtime: Handle,
}

impl Federation {
    /// Starts the WAN pool and the transport to other datacenters, without joining yet.
    pub(crate) async fn start(
        context: &StartContext<'_>,
        lan: &GossipPool,
        catalog: Arc<dyn Catalog>,
        security: &NodeSecurity,
        tls: TlsCredentials,
    ) -> anyhow::Result<(Self, GossipTasks)> {
        let settings = context.settings;
        let client = security.wan_client(tls.clone(), true);
        let transport = TwoWayTransport::new(client.clone());
        let gossip_transport = WanGossipTransport {
            transport: transport.clone(),
            any_datacenter_client: security.wan_client(tls, false),
            own_datacenter: settings.datacenter.clone(),
        };
        let (pool, running) = gossip_pools::start_wan_pool(context, lan, Arc::new(gossip_transport)).await?;
        let discovery = Arc::new(WanDiscovery { pool: pool.clone(), own_datacenter: settings.datacenter.clone() });
        let own_datacenter = settings.datacenter.clone();
        let token_ttl = settings.acl.enabled.then_some(settings.acl.token_ttl);
        let config = ForwardingConfig { token_ttl, ..ForwardingConfig::default() };
        let forwarder =
            Forwarder::new(own_datacenter.clone(), catalog.clone(), Arc::new(transport.clone()), discovery, config);
        let summaries = ServiceSummaries::new(own_datacenter.clone(), catalog.clone(), forwarder.clone());
        let query_executor = PreparedQueryExecutor::with_failover(
            own_datacenter.clone(),
            catalog,
            forwarder.clone(),
            forwarder.catalog_cache(CatalogCacheConfig::default()),
            summaries.clone(),
        );
        let federation = Self {
            pool,
            own_datacenter,
            forwarder,
            query_executor,
            summaries,
            acl_replication: SharedReplicationStatus::new(settings.primary_datacenter.clone()),
            transport,
            client,
            request_runtime: context.request_runtime.clone(),
        };
        Ok((federation, running))
    }

    /// Starts ACL replication on the leader until `stop`, unless this is the primary datacenter. Requests to the
    /// primary carry `token`, if set.
    pub(crate) fn replicate_acl(
        &self,
        replica: Replica,
        token: ReplicationToken,
        tasks: &mut JoinSet<&'static str>,
        stop: CancellationToken,
    ) {
        let (status, forwarder) = (self.acl_replication.clone(), self.forwarder.clone());
        let primary = status.load().source;
        if primary == self.own_datacenter {
            return;
        }
        let replicator = AclReplicator { replica, forwarder, primary, token, status };
        tasks.spawn(async move {
            replicator.run(stop).await;
            "the ACL replication task"
        });
    }

    /// Starts monitoring the reachability of other datacenters on the leader, until `stop`.
    pub(crate) fn watch_links(&self, replica: Replica, tasks: &mut JoinSet<&'static str>, stop: CancellationToken) {
        let watching = watch_datacenter_links(self.own_datacenter.clone(), replica, self.forwarder.clone(), stop);
        tasks.spawn(async move {
            watching.await;
            "the datacenter link monitor"
        });
    }

    /// The state of the links to each other datacenter.
    pub(crate) fn datacenter_links(&self) -> Vec<DatacenterLink> {
        let known = self.forwarder.datacenters();
        let others = known.into_iter().filter(|datacenter| *datacenter != self.own_datacenter);
        let link = |datacenter: DatacenterName| {
            let links = self.forwarder.gateway_statuses(&datacenter);
            let answering = links.iter().filter(|link| link.is_available);
            DatacenterLink {
                gateways: links.len(),
                gateways_up: answering.clone().count(),
                round_trip: answering.filter_map(|link| link.round_trip).min(),
                last_answer: self.forwarder.last_contact(&datacenter),
                datacenter,
            }
        };
        others.map(link).collect()
    }

    /// Serves calls from other datacenters until `stop`.
    pub(crate) fn serve_datacenters(
        &self,
        listener: TcpListener,
        tls: TlsCredentials,
        context: NodeListenerContext<'_>,
        tasks: &mut JoinSet<&'static str>,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let NodeListenerContext { settings, frontend, rpc_service } = context;
        let has_access_control = rpc_service.has_access_control();
        let acceptor = Acceptor::new(listener, share_open_files(&settings.node_limits, WAN_SIXTEENTHS));
        let networks = settings.network.wan_networks.clone();
        let acceptor = acceptor.with_client_filter(move |client| networks.admits(client));
        // Peers must present a server certificate of their datacenter.
        let acceptor = acceptor.with_reverse(self.transport.clone()).with_tls(tls, ClientAuth::Server(None))?;
        let (summaries, stopped) = (self.summaries.clone(), stop.clone());
        let following = async move {
            stopped.run_until_cancelled(summaries.follow(has_access_control)).await;
            "the service summary task"
        };
        tasks.spawn_on(following, &self.request_runtime);
        let last_contacts = LastContacts::default();
        let own = settings.datacenter.clone();
        let wan_service = wan_service::wan_router(own, frontend, rpc_service, self, last_contacts.clone());
        let tunnels = ReverseTunnels {
            own_datacenter: settings.datacenter.clone(),
            pool: self.pool.clone(),
            client: self.client.clone(),
            last_contacts,
            wan_service: wan_service.clone(),
        };
        let stopped = stop.clone();
        tasks.spawn(async move {
            stopped.run_until_cancelled(tunnels.run()).await;
            "the reverse tunnel task"
        });
        tasks.spawn(async move {
            acceptor.serve(wan_service, stop.cancelled_owned()).await;
            "the WAN listener"
        });
        Ok(())
    }
}

/// Carries the gossip between servers of all datacenters over HTTP/2.
struct WanGossipTransport {
    /// For servers whose datacenter is known.
    transport: TwoWayTransport,
    /// For addresses whose datacenter is unknown. Accepts a server of any datacenter.
    any_datacenter_client: NodeClient,
    own_datacenter: DatacenterName,
}

impl WanGossipTransport {
    async fn post(
        &self,
        to: &MemberAddress,
        path: &'static str,
        bytes: Bytes,
        time: Duration,
    ) -> Result<Bytes, CallError> {
        let transport: &dyn NodeTransport = match to.datacenter {
            Some(_) => &self.transport,
            None => &self.any_datacenter_client,
        };
        transport.post(&self.endpoint(to), path, bytes, Instant::now() + time).await
    }

    fn endpoint(&self, to: &MemberAddress) -> NodeEndpoint {
        let datacenter = to.datacenter.as_ref().unwrap_or(&self.own_datacenter).clone();
        NodeEndpoint { address: to.socket, datacenter }
    }
}

#[async_trait]
impl GossipTransport for WanGossipTransport {
    async fn send_packet(&self, to: &MemberAddress, bytes: Bytes) {
        if let Err(error) = self.post(to, GOSSIP_PACKET_PATH, bytes, PACKET_TIMEOUT).await {
            tracing::trace!(to = %to.socket, %error, "failed to send WAN gossip packet");
        }
    }

    async fn send_request(&self, to: &MemberAddress, bytes: Bytes) -> Result<Bytes, CallError> {
        match self.post(to, GOSSIP_EXCHANGE_PATH, bytes, EXCHANGE_TIMEOUT).await {
            Err(_) if to.datacenter.is_none() && is_consul_agent(to.socket).await => {
                Err(CallError::Refused(ConsulAgentFound.to_string()))
            }
            // The endpoint names our own datacenter only as a placeholder, so omit it from the error.
            Err(error) if to.datacenter.is_none() => Err(error.without_peer(self.endpoint(to))),
            answer => answer,
        }
    }
}

/// Finds the servers of other datacenters among the members of the pool.
struct WanDiscovery {
    pool: GossipPool,
    own_datacenter: DatacenterName,
}

impl EndpointDiscovery for WanDiscovery {
    fn gateways(&self, datacenter: &DatacenterName) -> Vec<DiscoveredEndpoint> {
        let to_gateway = |member: tribune_gossip::GossipMember| DiscoveredEndpoint {
            name: member.name,
            endpoint: NodeEndpoint { address: member.address, datacenter: member.datacenter },
            round_trip: member.round_trip,
        };
        self.pool.members_in(datacenter).into_iter().map(to_gateway).collect()
    }

    fn datacenters(&self) -> Vec<DatacenterName> {
        let mut all = self.pool.datacenters();
        all.insert(self.own_datacenter.clone());
        all.into_iter().collect()
    }
}
