//! A server's role as a gateway of its datacenter: the links to other datacenters, the cache of their services, and the
//! port for their calls. All traffic uses mTLS.

pub(crate) mod authorities;
pub(crate) mod ca_reports;
mod cache_files;
pub(crate) mod description;
mod joiner;
pub(crate) mod kv_replication;
mod members;
mod proxying;
mod replica_log;
mod reverse_tunnels;
mod takeover_wan;
mod wan_service;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::Context as _;
use arc_swap::ArcSwapOption;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use tribune_core::federation::DatacenterTrust;
use tribune_core::{Authority, Catalog, DatacenterName, ForeignCatalogs as _, Topic};
use tribune_federation::{
    AdmissionWriter, CatalogMirror, Forwarder, Gateway, LinkTransports, Links, LinksConfig, MirrorConfig, MirrorStore,
    WanAddressFilter, WanTopology as _,
};
use tribune_gossip::{AllowedNetworks, GossipPool};
use tribune_net::{
    Acceptor, CallerPolicy, ClientAuth, ConnectionLimiter, NodeClient, SiblingProxies, TlsCredentials, TwoWayTransport,
};
use tribune_raft::Replica;
use tribune_rpc::ForwardingConfig;
use tribune_takeover::{ConsulAclReader, ConsulDatacenters, LinkReadiness, WanGate};

use crate::data_dir::FEDERATION_DIR;
use crate::identity::hosts::enrollment_service::{EnrollmentService, REHEARSAL_NEVER_FEDERATES};
use crate::identity::security::NodeSecurity;
use crate::leader::{AclReplicator, ConsulAclSource, MigratingAclSource, ReplicationToken, SharedReplicationStatus};
use crate::listeners::connection_limits::{WAN_SIXTEENTHS, share_open_files};
use crate::listeners::listener_context::NodeListenerContext;
use crate::server::ServerAgent;
use crate::start_context::StartContext;
use crate::supervisor::GracefulService;

use cache_files::CacheFiles;
use description::ServerDescriber;
use proxying::sibling_proxies;
use replica_log::ReplicaFederationLog;
use reverse_tunnels::ReverseTunnels;

pub(crate) use joiner::WanJoiner;
pub(crate) use members::local_status;

/// Maximum time for which shutdown waits for the cache to be written.
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The error of a server that cannot join other datacenters.
pub(crate) const NO_FEDERATION: &str = "federation requires a certificate on this server. Set up the first datacenter \
                 with `tribune init`, run `tribune invite -datacenter=NAME` there, and set up the other with `tribune \
                 join -wan -invite-file=FILE`. With an external PKI, issue a certificate per server (`tribune tls \
                 cert create -server -dc=NAME`), set ca_file, cert_file and key_file, and restart";

/// The two ways in which the calls of other datacenters arrive.
pub(crate) struct WanPortServices {
    pub(crate) listener: GracefulService,
    pub(crate) reverse_tunnels: BoxFuture<'static, ()>,
}

/// This server as a member of the federation of datacenters.
#[derive(Clone)]
pub(crate) struct Federation {
    pub(crate) own_datacenter: DatacenterName,
    pub(crate) links: Links,
    pub(crate) forwarder: Forwarder,
    /// The cached services of other datacenters.
    pub(crate) mirror: CatalogMirror,
    /// Status of ACL replication from the primary datacenter.
    pub(crate) acl_replication: SharedReplicationStatus,
    /// The runtime that serves requests from clients and other datacenters.
    pub(crate) request_runtime: Handle,
    /// Whether this is a rehearsal copy, whose gate stays closed.
    pub(crate) is_rehearsal: bool,
    describer: Arc<ServerDescriber>,
    gate: WanGate,
    /// The datacenters that need no link while they run Consul. They observe the links, and so own this value.
    on_consul: Arc<OnceLock<Weak<ConsulDatacenters>>>,
    /// The other datacenters in the settings of the federation, each with its key.
    configured_names: Vec<(&'static str, DatacenterName)>,
    /// The last error of `retry_join_wan` or of an invitation.
    join_failure: Arc<ArcSwapOption<String>>,
    /// The generation of this datacenter's CA that each of the others has confirmed.
    confirmed_roots: Arc<Mutex<BTreeMap<DatacenterName, u32>>>,
    /// Also uses the reverse tunnels that servers of other datacenters opened.
    transport: TwoWayTransport,
    client: NodeClient,
    proxies: Arc<SiblingProxies>,
    tls: TlsCredentials,
}

impl Federation {
    /// Assembles the components and loads the cache. Nothing connects until its services run.
    pub(crate) async fn new(
        context: &StartContext<'_>,
        lan: &GossipPool,
        server: &ServerAgent,
        security: &NodeSecurity,
        tls: TlsCredentials,
    ) -> anyhow::Result<Self> {
        let settings = context.settings;
        let replica = &server.replica;
        let own = settings.datacenter.clone();
        let catalog: Arc<dyn Catalog> = Arc::new(replica.clone());
        let proxies = Arc::new(sibling_proxies(server));
        let client = security.wan_client(tls.clone(), true).with_proxies(proxies.clone());
        let unverified = security.wan_client(tls.clone(), false);
        let transport = TwoWayTransport::new(client.clone());
        let mut gate = WanGate::new(own.clone(), replica.clone(), settings.takeover.agent.is_some());
        if context.is_rehearsal {
            gate = gate.isolated(REHEARSAL_NEVER_FEDERATES);
        }
        let transports = LinkTransports {
            requests: gate.guard(transport.clone()),
            direct: gate.guard(client.clone()),
            unverified: gate.guard(unverified),
            tunnels: Arc::new(transport.clone()),
        };

        let config = LinksConfig {
            datacenter: own.clone(),
            acl_primary: settings.acl.enabled.then(|| settings.primary_datacenter.clone()),
            via: settings.federation.via.clone(),
            seed: rand::random(),
            address_filter: Some(Arc::new(WanNetworks(settings.network.wan_networks.clone()))),
        };

        let log = Arc::new(ReplicaFederationLog { replica: replica.clone() });
        let links = Links::new(config, catalog.clone(), log, transports);
        let describer = Arc::new(ServerDescriber::new(context, links.clone(), lan.clone(), replica.clone()));
        describer.resolve_hostname().await;
        describer.describe_self();

        let token_ttl = settings.acl.enabled.then_some(settings.acl.token_ttl);
        let config = ForwardingConfig { token_ttl, ..ForwardingConfig::default() };
        let requests = gate.guard(transport.clone());
        let topology = Arc::new(links.clone());
        let forwarder = Forwarder::new(own.clone(), catalog, requests, topology, config);
        let mirror = load_mirror(context, server, forwarder.clone()).await?;
        Ok(Self {
            own_datacenter: own,
            links,
            forwarder,
            mirror,
            acl_replication: SharedReplicationStatus::new(settings.primary_datacenter.clone()),
            request_runtime: context.request_runtime.clone(),
            is_rehearsal: context.is_rehearsal,
            describer,
            gate,
            on_consul: Arc::default(),
            configured_names: settings.federation.written_names(),
            join_failure: Arc::default(),
            confirmed_roots: Arc::default(),
            transport,
            client,
            proxies,
            tls,
        })
    }

    /// Keeps the entries of this datacenter's servers in the directory current. Never returns.
    pub(crate) async fn describe_servers(self) {
        tokio::join!(self.describer.run(), self.describer.follow_hostname());
    }

    /// Follows the services of other datacenters until `stop`, and then saves them.
    pub(crate) async fn run_mirror(self, stop: CancellationToken) {
        stop.run_until_cancelled(self.mirror.run()).await;
        if timeout(SAVE_TIMEOUT, self.mirror.save()).await.is_err() {
            warn!("timed out saving the cached services of other datacenters");
        }
    }

    /// Returns the leader's duty to replicate ACLs whenever another datacenter is the primary. Requests to the primary
    /// carry `token`, if set.
    pub(crate) fn acl_replicator(
        &self,
        replica: Replica,
        configured_primary: DatacenterName,
        token: ReplicationToken,
        on_consul: Option<Arc<ConsulDatacenters>>,
    ) -> AclReplicator {
        let status = self.acl_replication.clone();
        let forwarder = self.forwarder.clone();
        let own = self.own_datacenter.clone();
        let topology = Arc::new(self.links.clone());
        let consul = on_consul.map(|on_consul| self.consul_acl_source(on_consul));
        AclReplicator { replica, forwarder, topology, own, configured_primary, token, status, consul }
    }

    /// Replication takes a link as soon as there is one, because other requests wait for the admission that it brings.
    fn consul_acl_source(&self, on_consul: Arc<ConsulDatacenters>) -> ConsulAclSource {
        let links = self.links.clone();
        let gate = self.gate.clone();
        Arc::new(move |primary: &DatacenterName| {
            let is_linked = links.route(primary).is_ok_and(|route| route.is_direct && !route.is_withdrawn);
            if gate.require_open().is_err() {
                MigratingAclSource::Idle
            } else if is_linked || !on_consul.contains(primary) {
                MigratingAclSource::Link
            } else {
                MigratingAclSource::Consul(ConsulAclReader::new(on_consul.clone(), primary.clone()))
            }
        })
    }

    pub(crate) fn set_consul_datacenters(&self, datacenters: &Arc<ConsulDatacenters>) {
        self.on_consul.get_or_init(|| Arc::downgrade(datacenters));
    }

    fn consul_datacenters(&self) -> Vec<DatacenterName> {
        self.on_consul.get().and_then(Weak::upgrade).map(|datacenters| datacenters.names()).unwrap_or_default()
    }

    /// Returns how far the link to `other` can replace Consul's API.
    pub(crate) fn link_readiness(&self, catalog: &dyn Catalog, other: &DatacenterName) -> LinkReadiness {
        let Some(state) = catalog.cached(&Topic::Federation, &Authority::Unrestricted) else {
            return LinkReadiness::Unknown;
        };
        let Ok(route) = self.links.route(other) else { return LinkReadiness::Absent };
        // The HTTP API would get the tokens that a restriction withholds, and any datacenter can claim an undo.
        if self.links.trust(other) == DatacenterTrust::Restricted {
            return LinkReadiness::Restricted;
        }
        if route.is_withdrawn || self.gate.require_open().is_err() {
            return LinkReadiness::Absent;
        }
        let Some(primary) = self.links.acl_primary() else { return LinkReadiness::Ready };
        let shares_acls = state.federation().acl_origin().is_some()
            && state.is_admitted(other, Some(&primary))
            && state.is_admitted(&self.own_datacenter, Some(&primary));
        if shares_acls { LinkReadiness::Ready } else { LinkReadiness::AwaitsAcls }
    }

    /// Tells the federation that this server leaves. Takes a few seconds at most.
    pub(crate) async fn leave(&self) {
        self.describer.leave().await;
    }

    /// Returns the services that serve calls from other datacenters.
    pub(crate) fn wan_port(
        &self,
        listener: TcpListener,
        enrollment: Arc<EnrollmentService>,
        admissions: Arc<dyn AdmissionWriter>,
        context: NodeListenerContext<'_>,
    ) -> anyhow::Result<WanPortServices> {
        let NodeListenerContext { settings, frontend, rpc_service, takeover, .. } = context;
        let limits = share_open_files(&settings.node_limits, WAN_SIXTEENTHS).for_datacenters();
        let networks = settings.network.wan_networks.clone();
        let links = self.links.clone();
        let is_restricted = Arc::new(move |name: &DatacenterName| links.trust(name) == DatacenterTrust::Restricted);
        let limiter = ConnectionLimiter::for_callers(&limits, CallerPolicy::Datacenters { is_restricted });
        let acceptor = Acceptor::new(listener, limits)
            .with_limiter(&limiter)
            .with_request_runtime(self.request_runtime.clone())
            .with_client_filter(move |client| networks.admits(client));
        // Peers must present a server certificate of their datacenter, except to redeem an invitation.
        let acceptor =
            acceptor.with_reverse(self.transport.clone()).with_tls(self.tls.clone(), ClientAuth::Server(None))?;
        let drain = frontend.drain.clone();
        let api = frontend.for_datacenters().into_router();
        let gateway = Gateway::new(self.own_datacenter.clone(), api, rpc_service, self.forwarder.clone())
            .with_primary(settings.primary_datacenter.clone())
            .with_admission_writer(admissions);
        let wan_service = wan_service::wan_router(
            gateway,
            self.gate.clone(),
            drain,
            enrollment,
            takeover,
            self.request_runtime.clone(),
        );
        let links = self.links.clone();
        let client = self.client.clone();
        let tunnels = ReverseTunnels { links, client, limiter, wan_service: wan_service.clone() };
        let listener: GracefulService = Box::new(move |stop| {
            Box::pin(async move {
                acceptor.serve(wan_service, stop.cancelled_owned()).await;
            })
        });
        Ok(WanPortServices { listener, reverse_tunnels: Box::pin(async move { tunnels.run().await }) })
    }
}

/// The networks of `serf_wan_allowed_cidrs`.
#[derive(Debug)]
struct WanNetworks(AllowedNetworks);

impl WanAddressFilter for WanNetworks {
    fn rejection(&self, address: IpAddr) -> Option<String> {
        self.0.refusal(address)
    }
}

/// Creates the cache of remote services from its files, so that it can respond before there is a leader or a link.
async fn load_mirror(
    context: &StartContext<'_>,
    server: &ServerAgent,
    forwarder: Forwarder,
) -> anyhow::Result<CatalogMirror> {
    let settings = context.settings;
    let defaults = MirrorConfig::new(settings.datacenter.clone());
    let dir = context.data_dir.map(|data_dir| data_dir.create_subdir(FEDERATION_DIR)).transpose()?;
    // The limit applies to an estimate of the size in memory, so leave room for the encoding.
    let bytes_max = (defaults.bytes_max as u64).saturating_mul(2);
    let config = MirrorConfig {
        siblings: Some(server.siblings()),
        authorizer: server.authorizer.clone(),
        replicate_from: settings.federation.replicate_from.clone(),
        replicates_trusted: settings.federation.replicates_trusted,
        caches_only_used: settings.federation.caches_only_used,
        max_stale: settings.federation.max_stale,
        store: dir.map(|dir| Arc::new(CacheFiles { dir, bytes_max }) as Arc<dyn MirrorStore>),
        ..defaults
    };

    let catalog = Arc::new(server.replica.clone());
    let loading = tokio::task::spawn_blocking(move || CatalogMirror::new(config, catalog, forwarder));
    loading.await.context("failed to load the cached services of other datacenters")
}
