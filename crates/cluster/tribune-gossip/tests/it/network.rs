//! An in-memory network on tokio's paused clock that simulates delay, loss and partitions in either direction.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;
use tribune_core::CallError;
use tribune_gossip::{
    Config, GossipPool, GossipTasks, GossipTiming, GossipTransport, Keyring, start_pool_with_transport,
};

use crate::support::dc;

/// The network. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SimulatedNetwork(Arc<Mutex<State>>);

struct State {
    rng: StdRng,
    pools: BTreeMap<SocketAddr, GossipPool>,
    /// Share of packets that get lost.
    loss: f64,
    delay: Duration,
    /// The additional delay of responses, which lets packets overtake them.
    response_delay: Duration,
    /// Drops all traffic from the first to the second.
    cuts: BTreeSet<(SocketAddr, SocketAddr)>,
    traffic: Traffic,
    /// The keyring of hosts started from now on.
    keyring: Option<Keyring>,
    /// Copies of the packets, when they are wanted.
    recorded: Option<Vec<Bytes>>,
}

/// The recorded network traffic.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    pub(crate) packets: u64,
    pub(crate) packet_bytes: u64,
    pub(crate) exchanges: u64,
    pub(crate) exchange_bytes: u64,
}

/// One pool's access to the network.
struct SimulatedTransport {
    network: SimulatedNetwork,
    local: SocketAddr,
}

/// A pool on the network.
pub(crate) struct Host {
    pub(crate) pool: GossipPool,
    pub(crate) running: Option<GossipTasks>,
    pub(crate) address: SocketAddr,
    pub(crate) name: String,
}

impl SimulatedNetwork {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            rng: StdRng::seed_from_u64(seed),
            pools: BTreeMap::new(),
            loss: 0.0,
            delay: Duration::from_micros(500),
            response_delay: Duration::ZERO,
            cuts: BTreeSet::new(),
            traffic: Traffic::default(),
            keyring: None,
            recorded: None,
        })))
    }

    pub(crate) fn set_loss(&self, loss: f64) {
        self.0.lock().loss = loss;
    }

    /// Sets the mean delay in one direction.
    pub(crate) fn set_delay(&self, delay: Duration) {
        self.0.lock().delay = delay;
    }

    pub(crate) fn delay_responses(&self, delay: Duration) {
        self.0.lock().response_delay = delay;
    }

    /// Hosts that are started from now on encrypt with these keys.
    pub(crate) fn encrypt(&self, keyring: Keyring) {
        self.0.lock().keyring = Some(keyring);
    }

    /// Cuts one direction.
    pub(crate) fn cut(&self, from: SocketAddr, to: SocketAddr) {
        self.0.lock().cuts.insert((from, to));
    }

    pub(crate) fn heal(&self) {
        self.0.lock().cuts.clear();
    }

    pub(crate) fn traffic(&self) -> Traffic {
        self.0.lock().traffic
    }

    /// Starts a host with a number of its own.
    pub(crate) async fn host(&self, number: u16, timing: GossipTiming) -> Host {
        self.host_with(number, timing, |_| {}).await
    }

    /// Starts a host that is configured in some other way.
    pub(crate) async fn host_with(&self, number: u16, timing: GossipTiming, change: impl FnOnce(&mut Config)) -> Host {
        let address = SocketAddr::from(([10, 0, (number >> 8) as u8, number as u8], 8302));
        let name = format!("n{number}.dc1");
        let mut config = Config::new(&name, format!("id-{number}"), dc("dc1"), address);
        config.timing = timing;
        config.seed = u64::from(number);

        // The first three stand for the servers.
        config.sweeps = number < 3;
        config.generation = 1_000 + u64::from(number);
        config.keyring = self.0.lock().keyring.clone();

        let tags = [("role", "consul"), ("dc", "dc1"), ("port", "8300"), ("vsn", "2"), ("build", "1.8.7:abcdef12")];
        config.tags = tags.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        change(&mut config);
        let (pool, running) =
            start_pool_with_transport(config, Arc::new(SimulatedTransport { network: self.clone(), local: address }))
                .await
                .expect("it starts");
        self.0.lock().pools.insert(address, pool.clone());
        Host { pool, running: Some(running), address, name }
    }

    /// Hosts that joined through the first.
    pub(crate) async fn hosts(&self, count: u16, timing: &GossipTiming) -> Vec<Host> {
        let mut hosts = Vec::new();
        for number in 0..count {
            hosts.push(self.host(number, timing.clone()).await);
        }
        for host in &hosts[1..] {
            let outcome = host.pool.join(&[hosts[0].address]).await;
            assert_eq!(outcome.joined, 1, "{outcome:?}");
        }
        hosts
    }

    /// Kills a host, which then neither sends nor responds.
    pub(crate) fn kill(&self, host: &mut Host) {
        self.0.lock().pools.remove(&host.address);
        drop(host.running.take());
    }

    /// Keeps a copy of each packet from now on.
    pub(crate) fn record(&self) {
        self.0.lock().recorded = Some(Vec::new());
    }

    pub(crate) fn recorded(&self) -> Vec<Bytes> {
        self.0.lock().recorded.take().unwrap_or_default()
    }

    fn count(&self, change: impl FnOnce(&mut Traffic)) {
        change(&mut self.0.lock().traffic);
    }

    fn keep(&self, packet: &Bytes) {
        if let Some(recorded) = &mut self.0.lock().recorded {
            recorded.push(packet.clone());
        }
    }

    /// Returns the destination and delay of a packet, or `None` if it is lost.
    fn route(&self, from: SocketAddr, to: SocketAddr, lossy: bool) -> Option<(GossipPool, Duration)> {
        let mut state = self.0.lock();
        let loss = state.loss;
        if state.cuts.contains(&(from, to)) || (lossy && state.rng.random_bool(loss)) {
            return None;
        }
        let delay = state.delay.mul_f64(state.rng.random_range(0.5..1.5));
        state.pools.get(&to).map(|pool| (pool.clone(), delay))
    }
}

impl GossipTransport for SimulatedTransport {
    fn send_packet(&self, to: SocketAddr, bytes: Bytes) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.network.count(|traffic| {
                traffic.packets += 1;
                // UDP and IP header overhead.
                traffic.packet_bytes += bytes.len() as u64 + 28;
            });
            self.network.keep(&bytes);
            assert!(bytes.len() <= tribune_gossip::PACKET_BYTES_MAX);
            if let Some((pool, delay)) = self.network.route(self.local, to, true) {
                sleep(delay).await;
                pool.receive_packet(&bytes);
            }
        })
    }

    fn send_request(&self, to: SocketAddr, bytes: Bytes) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(async move {
            let sent = bytes.len() as u64;
            // A stream retransmits, so packet loss only delays it.
            let loss = self.network.0.lock().loss;
            let repeats = Duration::from_millis(200).mul_f64(loss * 4.0);
            let Some((pool, delay)) = self.network.route(self.local, to, false) else {
                sleep(Duration::from_secs(3600)).await;
                return Err(CallError::NotSent("unreachable".into()));
            };

            sleep(delay * 3 + repeats).await;
            let response = pool.receive_request(bytes).await;
            if self.network.route(to, self.local, false).is_none() {
                sleep(Duration::from_secs(3600)).await;
            }

            let response_delay = self.network.0.lock().response_delay;
            sleep(delay + response_delay).await;
            self.network.count(|traffic| {
                traffic.exchanges += 1;
                traffic.exchange_bytes += sent + response.len() as u64;
            });
            Ok(response)
        })
    }
}
