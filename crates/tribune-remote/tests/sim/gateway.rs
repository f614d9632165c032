//! A simulated gateway: the WAN gossip pool, the forwarder and their dependencies, wired as in `tribune`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::response::IntoResponse;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tower::ServiceExt;
use tribune_core::{CallError, DatacenterName};
use tribune_gossip::{Config, GossipPool, GossipTasks, GossipTiming, GossipTransport, MemberAddress, MemberStatus};
use tribune_net::{
    DiscoveredEndpoint, EndpointDiscovery, NodeEndpoint, NodeTransport, RemoteBody, mark_leaderless, remote_body,
};
use tribune_remote::{
    CatalogCache, CatalogCacheConfig, DcLayer, Forwarder, ForwardingConfig, Gateway, RpcService, ServiceSummaries,
};

use crate::fate::Fate;
use crate::network::{Network, Serve};
use crate::site::{Leaderless, Site};

const PACKET_PATH: &str = "/gossip/packet";
const EXCHANGE_PATH: &str = "/gossip/exchange";
/// The same value as in the binary.
const PACKET_TIME: Duration = Duration::from_secs(3);
const EXCHANGE_TIME: Duration = Duration::from_secs(10);
/// Interval between join attempts of a gateway without peers.
const REJOIN: Duration = Duration::from_secs(2);
/// Maximum age of a slice. Lower than the default, so that a run is long enough to reach it.
pub(crate) const SLICE_STALE_MAX: Duration = Duration::from_secs(50);

/// A gateway that runs. It ends with this.
pub(crate) struct Alive {
    pub(crate) pool: GossipPool,
    pub(crate) forwarder: Forwarder,
    pub(crate) layer: Router,
    pub(crate) slices: CatalogCache,
    pub(crate) summaries: ServiceSummaries,
    pub(crate) fate: Arc<Fate>,
    _running: GossipTasks,
    _tasks: JoinSet<()>,
}

/// The address and configuration of a gateway.
#[derive(Clone)]
pub(crate) struct Plan {
    pub(crate) site: Arc<Site>,
    pub(crate) address: SocketAddr,
    pub(crate) name: String,
    /// The addresses that the gateway joins.
    pub(crate) others: Vec<SocketAddr>,
    pub(crate) seed: u64,
}

impl Plan {
    /// Starts the gateway for the `life`th time.
    pub(crate) async fn start(&self, network: &Network, life: u64) -> Alive {
        let own = self.site.name.clone();
        let fate = Arc::new(Fate::default());
        let plug = Arc::new(Plug { network: network.clone(), here: self.address, fate: fate.clone() });
        let mut config =
            Config::new(format!("{}.{own}", self.name), format!("id-{}", self.name), own.clone(), self.address);
        config.timing = GossipTiming::wan();
        (config.seed, config.generation) = (self.seed.wrapping_add(life), life);
        let (pool, running) = tribune_gossip::start_wan_pool(config, plug.clone()).await.expect("a pool starts");
        let roster = Arc::new(WanRoster { pool: pool.clone(), own: own.clone() });
        let exchange = ForwardingConfig { seed: self.seed ^ life, ..ForwardingConfig::default() };
        let forwarder = Forwarder::new(own.clone(), self.site.clone(), plug, roster, exchange);
        let summaries = ServiceSummaries::new(own.clone(), self.site.clone(), forwarder.clone());
        let rpc = RpcService::new(
            Arc::new(tribune_core::NoAccessControl),
            own.clone(),
            self.site.clone(),
            Some(forwarder.clone()),
        );
        let layer = DcLayer::new(
            own.clone(),
            Some(forwarder.clone()),
            Some(summaries.clone()),
            Arc::new(tribune_core::NoAccessControl),
        );
        let (layer, api) = (Arc::new(layer), self.site.api());
        let layer = Router::new().fallback(move |request| {
            let (layer, api) = (Arc::clone(&layer), api.clone());
            async move {
                match layer.is_remote(&request) {
                    false => api.oneshot(request).await.into_response(),
                    true => layer.answer(request).await,
                }
            }
        });
        let slices =
            forwarder.catalog_cache(CatalogCacheConfig { stale_max: SLICE_STALE_MAX, ..CatalogCacheConfig::default() });
        let gateway = Gateway::router(own.clone(), self.site.api(), rpc, forwarder.clone());
        network.connect(self.address, &own, serve(pool.clone(), gateway));
        let mut tasks = JoinSet::new();
        let follower = summaries.clone();
        tasks.spawn(async move { follower.follow(false).await });
        tasks.spawn(stay_joined(pool.clone(), self.others.clone()));
        Alive { pool, forwarder, layer, slices, summaries, fate, _running: running, _tasks: tasks }
    }
}

impl Alive {
    /// Returns the extra time that a heartbeat may take from the nearest gateway in these datacenters: three round
    /// trips, if known, and at most two seconds.
    pub(crate) fn distance<'a>(&self, datacenters: impl Iterator<Item = &'a DatacenterName>) -> Duration {
        let members = self.pool.members();
        let told = |address| members.iter().find(|member| member.address == address)?.round_trip;
        let links = datacenters.flat_map(|datacenter| self.forwarder.gateway_statuses(datacenter));
        let known = links.filter_map(|link| told(link.endpoint.address).or(link.round_trip));
        (known.min().unwrap_or_default() * 3).min(Duration::from_secs(2))
    }
}

impl Drop for Alive {
    fn drop(&mut self) {
        self.fate.end();
    }
}

/// Rejoins whenever the pool has no other members.
async fn stay_joined(pool: GossipPool, others: Vec<SocketAddr>) {
    loop {
        if pool.members().iter().filter(|member| member.status == MemberStatus::Alive).count() <= 1 {
            pool.join(&others).await;
        }
        sleep(REJOIN).await;
    }
}

/// Routes incoming requests: gossip to the pool, everything else through the gateway.
fn serve(pool: GossipPool, gateway: Router) -> Serve {
    Arc::new(move |request: Request<Bytes>| {
        let (pool, gateway) = (pool.clone(), gateway.clone());
        Box::pin(async move {
            match request.uri().path() {
                PACKET_PATH => {
                    pool.receive_packet(request.body());
                    whole(Bytes::new())
                }
                EXCHANGE_PATH => whole(pool.receive_request(request.into_body()).await),
                _ => match gateway.oneshot(request.map(Full::new)).await {
                    Ok(response) => {
                        let is_leaderless = response.extensions().get::<Leaderless>().is_some();
                        let response = response.map(remote_body);
                        if is_leaderless { mark_leaderless(response) } else { response }
                    }
                    Err(never) => match never {},
                },
            }
        })
    })
}

fn whole(bytes: Bytes) -> Response<RemoteBody> {
    Response::new(remote_body(Full::new(bytes)))
}

/// A gateway's access to the network, until it ends.
struct Plug {
    network: Network,
    here: SocketAddr,
    fate: Arc<Fate>,
}

impl Plug {
    async fn send(
        &self,
        to: SocketAddr,
        expected: Option<&DatacenterName>,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> Result<Response<RemoteBody>, CallError> {
        tokio::select! {
            biased;
            () = self.fate.over() => futures::future::pending().await,
            answered = self.network.ask((self.here, to), expected, request, deadline) => answered,
        }
    }

    async fn gossip(&self, to: &MemberAddress, path: &str, bytes: Bytes, time: Duration) -> Result<Bytes, CallError> {
        let request = Request::post(path).body(bytes).expect("a request");
        let deadline = Instant::now() + time;
        let response = self.send(to.socket, to.datacenter.as_ref(), request, deadline).await?;
        let body = response.into_body().collect().await;
        Ok(body.map_err(|error| CallError::Unknown(error.to_string()))?.to_bytes())
    }
}

#[async_trait]
impl NodeTransport for Plug {
    async fn send(
        &self,
        to: &NodeEndpoint,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> Result<Response<RemoteBody>, CallError> {
        Plug::send(self, to.address, Some(&to.datacenter), request, deadline).await
    }
}

#[async_trait]
impl GossipTransport for Plug {
    async fn send_packet(&self, to: &MemberAddress, bytes: Bytes) {
        if !self.network.is_lost() {
            drop(self.gossip(to, PACKET_PATH, bytes, PACKET_TIME).await);
        }
    }

    async fn send_request(&self, to: &MemberAddress, bytes: Bytes) -> Result<Bytes, CallError> {
        self.gossip(to, EXCHANGE_PATH, bytes, EXCHANGE_TIME).await
    }
}

/// The gateways known to the pool, reported as the agent reports them.
struct WanRoster {
    pool: GossipPool,
    own: DatacenterName,
}

impl EndpointDiscovery for WanRoster {
    fn gateways(&self, datacenter: &DatacenterName) -> Vec<DiscoveredEndpoint> {
        let candidate = |member: tribune_gossip::GossipMember| DiscoveredEndpoint {
            name: member.name,
            endpoint: NodeEndpoint { address: member.address, datacenter: member.datacenter },
            round_trip: member.round_trip,
        };
        self.pool.members_in(datacenter).into_iter().map(candidate).collect()
    }

    fn datacenters(&self) -> Vec<DatacenterName> {
        let mut all = self.pool.datacenters();
        all.insert(self.own.clone());
        all.into_iter().collect()
    }
}
