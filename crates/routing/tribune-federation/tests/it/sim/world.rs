//! A simulated federation: its clusters, their gateways, and the checks that all runs share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use http::Request;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};
use tribune_core::DatacenterName;
use tribune_core::federation::LinkState;

use crate::sim::gateway::{Alive, Plan};
use crate::sim::mirror_reader::{MirrorRead, MirrorReader};
use crate::sim::network::Network;
use crate::sim::oracle::Oracle;
use crate::sim::seeded_random::SeededRandom;
use crate::sim::site::{SERVICE_PATH, Site};

/// Time within which all datacenters discover each other.
pub(crate) const DISCOVERY_MAX: Duration = Duration::from_secs(15);
/// Time within which everything works again after a fault has ended.
pub(crate) const RECOVERY_MAX: Duration = Duration::from_secs(35);
/// Polling interval for conditions.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) oracle: Arc<Oracle>,
    pub(crate) network: Network,
    pub(crate) sites: Vec<Arc<Site>>,
    pub(crate) plans: Vec<Plan>,
    alive: Mutex<BTreeMap<usize, Arc<Alive>>>,
    incarnations: Mutex<BTreeMap<usize, u64>>,
    is_stopping: AtomicBool,
}

/// The outcome of a run.
pub(crate) struct Outcome {
    pub(crate) broken: Option<String>,
    pub(crate) summary: String,
    /// The hash of all that happened.
    pub(crate) trace: String,
}

/// Runs `script` on the paused clock, until it ends or an invariant is violated. `build` adds the clusters.
pub(crate) fn simulate(
    seed: u64,
    is_verbose: bool,
    build: impl FnOnce(&mut World),
    script: impl AsyncFnOnce(&Arc<World>),
) -> Outcome {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    builder.build().unwrap().block_on(async move {
        let mut world = World::new(seed, is_verbose);
        build(&mut world);
        let world = Arc::new(world);
        tokio::select! {
            biased;
            // Stop immediately, because a routing loop would never end.
            () = world.oracle.is_broken.over() => {}
            () = world.network.keep_alive() => {}
            () = Box::pin(script(&world)) => {}
        }
        let (summary, trace) = world.oracle.summary();
        let outcome = Outcome { broken: world.oracle.broken(), summary, trace };
        world.alive.lock().clear();
        world.network.close().await;
        outcome
    })
}

impl World {
    fn new(seed: u64, is_verbose: bool) -> Self {
        let oracle = Arc::new(Oracle::new(is_verbose));
        let network = Network::new(seed, oracle.clone());
        let (alive, incarnations, is_stopping) = Default::default();
        Self { seed, oracle, network, sites: Vec::new(), plans: Vec::new(), alive, incarnations, is_stopping }
    }

    /// Adds a cluster that joins the first gateway, and returns its gateways' plans. It is called `dc{name}`, which is
    /// a duplicate unless `name` is the number of clusters so far.
    pub(crate) fn add(&mut self, name: usize, gateways: u8) -> &mut [Plan] {
        let number = self.sites.len();
        let first = self.plans.len();
        let name = DatacenterName::new(format!("dc{name}")).unwrap();
        let site = Site::new(number, name, self.seed, self.oracle.clone());
        let others: Vec<_> = self.plans.first().map(|plan| plan.address).into_iter().collect();
        let [high, low] = u16::try_from(number).unwrap().to_be_bytes();
        self.plans.extend((0..gateways).map(|gateway| Plan {
            site: site.clone(),
            address: SocketAddr::from(([10, high, low, gateway + 1], 8302)),
            name: format!("g{gateway}-{}", site.label),
            is_leader: gateway == 0,
            others: others.clone(),
            acl_primary: None,
            via: Vec::new(),
            replicates_trusted: false,
            max_stale: Duration::from_secs(24 * 3600),
            disk: Arc::default(),
            seed: SeededRandom::new(self.seed).always((number, gateway), 0..u64::MAX),
        }));
        self.sites.push(site);
        &mut self.plans[first..]
    }

    /// Tells the clients to stop.
    pub(crate) fn stop_clients(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed) || self.oracle.broken().is_some()
    }

    /// The addresses of the gateways of all clusters with this one's name.
    pub(crate) fn addresses(&self, site: usize) -> Vec<SocketAddr> {
        self.plans.iter().filter(|plan| plan.site.name == self.sites[site].name).map(|plan| plan.address).collect()
    }

    pub(crate) fn is_alive(&self, gateway: usize) -> bool {
        self.alive.lock().contains_key(&gateway)
    }

    pub(crate) fn start(&self, gateway: usize) {
        let incarnation =
            *self.incarnations.lock().entry(gateway).and_modify(|incarnation| *incarnation += 1).or_insert(1);
        self.oracle.note(&format!("gateway {gateway} runs for the {incarnation}. time"));
        let alive = self.plans[gateway].start(&self.network, incarnation);
        self.alive.lock().insert(gateway, Arc::new(alive));
    }

    /// Kills a gateway. After a silent kill, its host drops all packets.
    pub(crate) fn kill(&self, gateway: usize, is_silent: bool) {
        let Some(alive) = self.alive.lock().remove(&gateway) else { return };
        self.oracle.note(&format!("gateway {gateway} is killed, in silence: {is_silent}"));
        alive.stop();
        self.network.disconnect(self.plans[gateway].address, is_silent);
    }

    /// Starts all gateways of these clusters.
    pub(crate) fn start_sites(&self, sites: &[usize]) {
        self.plans_of(sites).for_each(|gateway| self.start(gateway));
    }

    /// Kills all gateways of a cluster.
    pub(crate) fn kill_site(&self, site: usize) {
        self.plans_of(&[site]).for_each(|gateway| self.kill(gateway, false));
    }

    fn plans_of(&self, sites: &[usize]) -> impl Iterator<Item = usize> {
        (0..self.plans.len()).filter(|gateway| sites.contains(&self.plans[*gateway].site.number))
    }

    /// Returns the running gateways of these clusters.
    pub(crate) fn gateways(&self, sites: &[usize]) -> Vec<Arc<Alive>> {
        self.alive.lock().values().filter(|it| sites.contains(&it.site.number)).cloned().collect()
    }

    /// A gateway of a datacenter that runs.
    pub(crate) fn any_alive(&self, site: usize, rng: &mut StdRng) -> Option<Arc<Alive>> {
        let local = self.gateways(&[site]);
        local.get(rng.random_range(0..local.len().max(1))).cloned()
    }

    /// Waits for a condition, which must hold within `limit`.
    pub(crate) async fn within(&self, limit: Duration, description: &'static str, holds: impl AsyncFn() -> bool) {
        let started = Instant::now();
        while !holds().await {
            self.oracle.expect(started.elapsed() < limit, || format!("not within {limit:?}: {description}"));
            sleep(POLL_INTERVAL).await;
        }
        self.oracle.expect(started.elapsed() <= limit, || format!("not within {limit:?}: {description}"));
        self.oracle.record_duration(description, started.elapsed().as_millis());
    }

    /// Starts these clusters, and waits until they reach each other and have recorded that.
    pub(crate) async fn federate(&self, sites: &[usize]) {
        self.start_sites(sites);
        let has_recorded = |site: &usize| self.sites[*site].newest().federation().datacenters().count() == sites.len();
        self.within(DISCOVERY_MAX, "discovery", async || sites.iter().all(has_recorded) && self.all_reach_all(sites))
            .await;
    }

    /// Returns whether each gateway of these clusters reports that it reaches all the others.
    pub(crate) fn all_reach_all(&self, sites: &[usize]) -> bool {
        self.gateways(sites).iter().all(|gateway| {
            let states = gateway.states();
            let mut others = sites.iter().filter(|site| **site != gateway.site.number);
            others.all(|site| states.get(&self.sites[*site].name).is_some_and(LinkState::is_reachable))
        })
    }

    /// Waits until each gateway of these clusters reads current data of the others, forwarded and from its mirror.
    pub(crate) async fn recover(&self, sites: &[usize]) {
        let gateways = self.gateways(sites);
        let pairs = gateways.iter().flat_map(|gateway| sites.iter().map(move |target| (gateway, *target)));
        let recover_pair = async |(gateway, target): (&Arc<Alive>, usize)| {
            let reader = MirrorReader { world: self, gateway };
            let works =
                async || self.can_read(gateway, target).await && reader.read(target).await == MirrorRead::Current;
            self.within(RECOVERY_MAX, "recovery", works).await;
        };
        join_all(pairs.filter(|(gateway, target)| gateway.site.number != *target).map(&recover_pair)).await;
    }

    /// Sends a plain request for the datacenter with this cluster's name, and returns the status and the body.
    pub(crate) async fn fetch(&self, gateway: &Alive, target: usize) -> (u16, String) {
        let request = Request::get(format!("{SERVICE_PATH}?dc={}", self.sites[target].name));
        let (head, body) = gateway.handle(request.body(Full::default()).unwrap()).await.into_parts();
        let (status, body) = match body.collect().await {
            Ok(body) => (head.status.as_u16(), String::from_utf8(body.to_bytes().to_vec()).unwrap()),
            Err(error) => (500, error.to_string()),
        };
        self.oracle.note(&format!("{} reads dc{target}: {status} {body}", gateway.site.label));
        (status, body)
    }

    /// Returns whether a plain request succeeds. It must then return the latest version of that cluster.
    pub(crate) async fn can_read(&self, gateway: &Alive, target: usize) -> bool {
        let site = &self.sites[target];
        let version = site.version();
        let (status, body) = self.fetch(gateway, target).await;
        let reported = body.strip_prefix(&format!("{} ", site.label)).and_then(|reported| reported.parse::<u64>().ok());
        let is_true = status != 200 || reported.is_some_and(|reported| reported >= version);
        self.oracle.expect(is_true, || format!("expected {} {version}, got {body}", site.label));
        status == 200
    }
}
