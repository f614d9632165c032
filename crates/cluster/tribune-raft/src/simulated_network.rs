//! An in-process network between replicas, for tests. Links can be cut in one direction, delayed and made lossy, all
//! driven by one seed.
//!
//! The sender of a call dropped by a cut link cannot know whether it was processed, so it gets an unknown outcome. A
//! call whose response is dropped was processed. Only a server that is not running counts as unreachable.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tribune_core::CallError;

use crate::config::ServerInfo;
use crate::replica::Replica;
use crate::transport::{RaftMethod, RaftTransport};

/// A simulated network, shared between clones.
#[derive(Clone)]
pub struct SimulatedNetwork(Arc<Mutex<SimulatedNetworkState>>);

struct SimulatedNetworkState {
    servers: BTreeMap<String, Replica>,
    /// Cut links, as (from, to) pairs.
    cuts: BTreeSet<(String, String)>,
    delay: Range<Duration>,
    round_trip: Duration,
    /// Link bandwidth in bytes per second.
    rate: Option<u32>,
    /// Messages lost per thousand.
    lost: u32,
    /// Number of upcoming responses to drop, per method.
    dropped_responses: BTreeMap<RaftMethod, u32>,
    calls: BTreeMap<RaftMethod, u64>,
    rng: StdRng,
    /// Calls in progress. They continue after the caller times out, as they would on another machine.
    processing: JoinSet<()>,
}

/// What the network does with one message.
struct PlannedDelivery {
    arrives: bool,
    delay: Duration,
}

impl std::fmt::Debug for SimulatedNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimulatedNetwork")
    }
}

impl SimulatedNetwork {
    /// Creates a network without servers, delay or loss.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(SimulatedNetworkState {
            servers: BTreeMap::new(),
            cuts: BTreeSet::new(),
            delay: Duration::ZERO..Duration::ZERO,
            round_trip: Duration::ZERO,
            rate: None,
            lost: 0,
            dropped_responses: BTreeMap::new(),
            calls: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed),
            processing: JoinSet::new(),
        })))
    }

    /// Returns the transport for the server with this id.
    pub fn transport(&self, id: &str) -> Arc<dyn RaftTransport> {
        Arc::new(SimulatedTransport { fabric: self.clone(), from: id.to_owned() })
    }

    /// Makes the server with this id reachable.
    pub fn connect_server(&self, id: &str, replica: &Replica) {
        self.0.lock().servers.insert(id.to_owned(), replica.clone());
    }

    /// Makes the server with this id unreachable.
    pub fn disconnect_server(&self, id: &str) {
        let gone = self.0.lock().servers.remove(id);
        drop(gone);
    }

    /// Cuts the link in this direction only.
    pub fn cut_one_way(&self, from: &str, to: &str) {
        self.0.lock().cuts.insert((from.to_owned(), to.to_owned()));
    }

    /// Cuts the link between two servers.
    pub fn cut_link(&self, one: &str, other: &str) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Restores the link between two servers.
    pub fn restore_link(&self, one: &str, other: &str) {
        let mut net = self.0.lock();
        net.cuts.remove(&(one.to_owned(), other.to_owned()));
        net.cuts.remove(&(other.to_owned(), one.to_owned()));
    }

    /// Cuts every link between a server in `one` and a server in `others`.
    pub fn partition_network<'a>(&self, one: &[&'a str], others: &[&'a str]) {
        for from in one {
            for to in others {
                self.cut_link(from, to);
            }
        }
    }

    /// Limits the bandwidth of each link, in bytes per second.
    pub fn limit_bandwidth(&self, rate: u32) {
        self.0.lock().rate = Some(rate);
    }

    /// Restores all links and removes all loss and delay.
    pub fn clear_faults(&self) {
        let mut net = self.0.lock();
        net.cuts.clear();
        net.lost = 0;
        net.delay = Duration::ZERO..Duration::ZERO;
        net.rate = None;
        net.dropped_responses.clear();
    }

    /// Sets the round-trip time of all links, to which delays are added. It is not a fault, so it is never cleared.
    pub fn set_round_trip(&self, round_trip: Duration) {
        self.0.lock().round_trip = round_trip;
    }

    /// Sets the range of message delays.
    pub fn set_delay(&self, delay: Range<Duration>) {
        self.0.lock().delay = delay;
    }

    /// Sets the number of messages dropped per thousand.
    pub fn set_loss(&self, of_a_thousand: u32) {
        self.0.lock().lost = of_a_thousand;
    }

    /// Drops the responses to the next `count` calls of this method. The calls are still processed.
    pub fn drop_responses(&self, method: RaftMethod, count: u32) {
        self.0.lock().dropped_responses.insert(method, count);
    }

    /// Returns the number of calls of this method so far.
    pub fn call_count(&self, method: RaftMethod) -> u64 {
        self.0.lock().calls.get(&method).copied().unwrap_or_default()
    }

    /// Decides whether and when a message of this length is delivered.
    fn plan_delivery(&self, from: &str, to: &str, bytes: usize) -> PlannedDelivery {
        let mut net = self.0.lock();
        let Range { start, end } = net.delay.clone();
        let micros = if end > start {
            net.rng.random_range(start.as_micros() as u64..end.as_micros() as u64)
        } else {
            start.as_micros() as u64
        };
        let lost = net.lost > 0 && net.rng.random_range(0..1000) < net.lost;
        let cut = net.cuts.contains(&(from.to_owned(), to.to_owned()));
        let carried = net.rate.map_or(0.0, |rate| bytes as f64 / f64::from(rate));
        let delay = net.round_trip / 2 + Duration::from_micros(micros) + Duration::from_secs_f64(carried);
        PlannedDelivery { arrives: !lost && !cut, delay }
    }

    fn drops_response(&self, method: RaftMethod) -> bool {
        let mut net = self.0.lock();
        let Some(left) = net.dropped_responses.get_mut(&method) else { return false };
        let swallows = *left > 0;
        *left = left.saturating_sub(1);
        swallows
    }

    /// Processes a call on the target server, independently of its caller.
    fn process_call(
        &self,
        to: &str,
        method: RaftMethod,
        body: Bytes,
    ) -> Option<tokio::sync::oneshot::Receiver<Result<Bytes, CallError>>> {
        let mut net = self.0.lock();
        let replica = net.servers.get(to)?.clone();
        *net.calls.entry(method).or_default() += 1;
        while net.processing.try_join_next().is_some() {}
        let (sender, receiver) = tokio::sync::oneshot::channel();
        net.processing.spawn(async move {
            let served = replica.serve(method, body).await;
            drop(replica);
            // The caller may have timed out.
            let _ = sender.send(served.map_err(|error| CallError::Refused(error.to_string())));
        });
        Some(receiver)
    }
}

struct SimulatedTransport {
    fabric: SimulatedNetwork,
    from: String,
}

impl RaftTransport for SimulatedTransport {
    fn call<'a>(
        &'a self,
        server: &'a ServerInfo,
        method: RaftMethod,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let lost = |direction: &str| CallError::Unknown(format!("the {direction} was lost"));
            let PlannedDelivery { arrives, delay } = self.fabric.plan_delivery(&self.from, &server.id, body.len());
            tokio::time::sleep(delay).await;
            if !arrives {
                tokio::time::sleep_until(deadline).await;
                return Err(lost("call"));
            }

            let Some(receiver) = self.fabric.process_call(&server.id, method, body) else {
                return Err(CallError::NotSent(format!("server {} is not running", server.id)));
            };
            let sender = match tokio::time::timeout_at(deadline, receiver).await {
                Ok(Ok(sender)) => sender,
                Ok(Err(_)) | Err(_) => return Err(lost("answer")),
            };

            let PlannedDelivery { arrives, delay } =
                self.fabric.plan_delivery(&server.id, &self.from, sender.as_ref().map_or(0, Bytes::len));
            tokio::time::sleep(delay).await;
            if !arrives || self.fabric.drops_response(method) {
                tokio::time::sleep_until(deadline).await;
                return Err(lost("answer"));
            }
            sender
        })
    }
}
