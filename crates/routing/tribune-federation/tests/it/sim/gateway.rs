//! A simulated server: the links, the forwarder, the gateway and the mirror, wired as in the agent.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::future::join_all;
use http::{Request, Response};
use http_body_util::Full;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tower::ServiceExt;
use tribune_core::federation::{ClusterId, FederationChange, LinkState, WanServer, WanServerStatus};
use tribune_core::{CallError, DatacenterName, NoAccessControl};
use tribune_federation::{
    CatalogMirror, DcLayer, FederationLog, Forwarder, Gateway, InboundTunnels, LinkTransports, Links, LinksConfig,
    MirrorConfig, MirrorStore,
};
use tribune_net::{NodeEndpoint, NodeTransport, RemoteBody, mark_leaderless, remote_body};
use tribune_rpc::ForwardingConfig;
use tribune_rpc_server::RpcService;

use crate::sim::kill_switch::KillSwitch;
use crate::sim::network::{Network, Serve};
use crate::sim::site::{Leaderless, NO_LEADER, Site};

/// Interval between attempts to join through an address.
const REJOIN: Duration = Duration::from_secs(5);
/// Time that the log takes to commit a change.
const COMMIT_TIME: Duration = Duration::from_millis(5);
/// The number of tags of a server. With them, its description has a realistic size.
const TAGS: usize = 12;

/// A running gateway.
pub(crate) struct Alive {
    pub(crate) site: Arc<Site>,
    pub(crate) links: Links,
    pub(crate) mirror: CatalogMirror,
    pub(crate) kill_switch: Arc<KillSwitch>,
    pub(crate) has_restarted: bool,
    pub(crate) started: Instant,
    layer: DcLayer,
    tasks: Mutex<JoinSet<()>>,
}

/// The address, configuration and disk of a gateway.
pub(crate) struct Plan {
    pub(crate) site: Arc<Site>,
    pub(crate) address: SocketAddr,
    pub(crate) name: String,
    pub(crate) is_leader: bool,
    /// The addresses that the gateway joins, unless its log already lists other datacenters.
    pub(crate) others: Vec<SocketAddr>,
    pub(crate) acl_primary: Option<DatacenterName>,
    pub(crate) via: Vec<DatacenterName>,
    pub(crate) replicates_trusted: bool,
    pub(crate) max_stale: Duration,
    pub(crate) disk: Arc<MemoryStore>,
    pub(crate) seed: u64,
}

/// The saved caches of a gateway, which survive its restarts.
#[derive(Default)]
pub(crate) struct MemoryStore(Mutex<BTreeMap<DatacenterName, Vec<u8>>>);

impl Plan {
    /// Starts an incarnation of the gateway.
    pub(crate) fn start(&self, network: &Network, incarnation: u64) -> Alive {
        let site = self.site.clone();
        let own = self.site.name.clone();
        let seed = self.seed.wrapping_add(incarnation);
        let kill_switch = Arc::new(KillSwitch::default());
        let plug = |verifies| {
            Arc::new(Plug { network: network.clone(), local: self.address, kill_switch: kill_switch.clone(), verifies })
        };
        let links = Links::new(
            LinksConfig {
                datacenter: own.clone(),
                acl_primary: self.acl_primary.clone(),
                via: self.via.clone(),
                seed,
                address_filter: None,
            },
            site.clone(),
            Arc::new(SiteLog { site: site.clone(), is_leader: self.is_leader }),
            LinkTransports { requests: plug(true), direct: plug(true), unverified: plug(false), tunnels: plug(true) },
        );

        links.describe_self(self.name.as_str().into(), self.description());
        let config = ForwardingConfig { seed, ..ForwardingConfig::default() };
        let forwarder = Forwarder::new(own.clone(), site.clone(), plug(true), Arc::new(links.clone()), config);
        let config = MirrorConfig {
            replicates_trusted: self.replicates_trusted,
            max_stale: self.max_stale,
            store: Some(self.disk.clone()),
            ..MirrorConfig::new(own.clone())
        };

        let mirror = CatalogMirror::new(config, site.clone(), forwarder.clone());
        let rpc = RpcService::new(
            Arc::new(NoAccessControl),
            own.clone(),
            site.clone(),
            Some(forwarder.datacenter_transport()),
        );
        let layer = DcLayer::new(own.clone(), Some(forwarder.clone()), Arc::new(NoAccessControl));
        network.connect(self.address, &own, serve(Gateway::new(own.clone(), site.api(), rpc, forwarder).into_router()));

        let mut tasks = JoinSet::new();
        let running = (links.clone(), mirror.clone());
        tasks.spawn(async move { running.0.run().await });
        tasks.spawn(async move { running.1.run().await });
        if site.newest().federation().datacenters().next().is_none() {
            tasks.spawn(join(links.clone(), self.others.clone()));
        }

        let has_restarted = incarnation > 1;
        let started = Instant::now();
        Alive { site, links, mirror, kill_switch, has_restarted, started, layer, tasks: Mutex::new(tasks) }
    }

    fn description(&self) -> WanServer {
        WanServer {
            version: 0,
            status: WanServerStatus::Alive,
            address: self.address,
            tags: (0..TAGS).map(|tag| (format!("tag-{tag}"), format!("{:020}", self.seed))).collect(),
            via: self.via.clone(),
            primary: None,
            is_primary_by_default: false,
            log_id: None,
        }
    }
}

impl Alive {
    /// Serves a request of a local client.
    pub(crate) async fn handle(&self, request: Request<Full<Bytes>>) -> Response<Body> {
        let request = request.map(Body::new);
        if self.layer.is_remote(&request) {
            return self.layer.handle(request).await;
        }
        let Ok(response) = self.site.api().oneshot(request).await;
        response
    }

    /// Returns the states of the other datacenters, as an operator sees them.
    pub(crate) fn states(&self) -> BTreeMap<DatacenterName, LinkState> {
        let others = self.links.status().datacenters.into_iter().filter(|it| it.state != LinkState::Local);
        others.map(|it| (it.entry.name, it.state)).collect()
    }

    /// Stops the gateway, even if clients still refer to it.
    pub(crate) fn stop(&self) {
        self.kill_switch.end();
        self.tasks.lock().abort_all();
    }
}

/// Joins through each address until that has succeeded.
async fn join(links: Links, others: Vec<SocketAddr>) {
    let join_one = async |address: SocketAddr| {
        while links.join(address).await.is_err() {
            sleep(REJOIN).await;
        }
    };
    join_all(others.into_iter().map(&join_one)).await;
}

fn serve(gateway: Router) -> Serve {
    Arc::new(move |request: Request<Bytes>| {
        let gateway = gateway.clone();
        Box::pin(async move {
            let Ok(response) = gateway.oneshot(request.map(Full::new)).await;
            let is_leaderless = response.extensions().get::<Leaderless>().is_some();
            let response = response.map(remote_body);
            if is_leaderless { mark_leaderless(response) } else { response }
        })
    })
}

/// A gateway's access to the network, until it ends.
struct Plug {
    network: Network,
    local: SocketAddr,
    kill_switch: Arc<KillSwitch>,
    /// Whether the peer's certificate must name the expected datacenter.
    verifies: bool,
}

impl NodeTransport for Plug {
    fn send<'a>(
        &'a self,
        to: &'a NodeEndpoint,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, CallError>> {
        Box::pin(async move {
            let expected = self.verifies.then_some(&to.datacenter);
            tokio::select! {
                biased;
                () = self.kill_switch.over() => futures::future::pending().await,
                result = self.network.fetch((self.local, to.address), expected, request, deadline) => result,
            }
        })
    }

    fn last_received(&self, to: &NodeEndpoint) -> Option<Instant> {
        self.network.last_received((self.local, to.address))
    }

    fn disconnect(&self, to: &NodeEndpoint) {
        if !self.kill_switch.is_over() {
            self.network.abort((self.local, to.address));
        }
    }
}

impl InboundTunnels for Plug {
    fn is_open(&self, _: &DatacenterName) -> bool {
        false
    }

    fn close(&self, _: &DatacenterName) {}
}

/// One gateway's access to the log of its datacenter.
struct SiteLog {
    site: Arc<Site>,
    is_leader: bool,
}

impl FederationLog for SiteLog {
    fn cluster_id(&self) -> Option<ClusterId> {
        Some(self.site.cluster())
    }

    fn is_leader(&self) -> bool {
        self.is_leader && !self.site.is_leaderless()
    }

    fn record(&self, change: FederationChange) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(async move {
            sleep(COMMIT_TIME).await;
            if self.site.is_leaderless() {
                return Err(CallError::NotSent(NO_LEADER.to_owned()));
            }
            self.site.record(change);
            Ok(())
        })
    }
}

impl MirrorStore for MemoryStore {
    fn load(&self) -> Vec<(DatacenterName, Vec<u8>)> {
        self.0.lock().clone().into_iter().collect()
    }

    fn save(&self, datacenter: &DatacenterName, bytes: &[u8]) -> io::Result<()> {
        self.0.lock().insert(datacenter.clone(), bytes.to_vec());
        Ok(())
    }

    fn append(&self, datacenter: &DatacenterName, bytes: &[u8]) -> io::Result<()> {
        self.0.lock().get_mut(datacenter).ok_or(io::ErrorKind::NotFound)?.extend(bytes);
        Ok(())
    }

    fn remove(&self, datacenter: &DatacenterName) {
        self.0.lock().remove(datacenter);
    }
}
