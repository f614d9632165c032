//! The faults injected into the servers during a chaos run.

use std::thread;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::SliceRandom;
use tribune_integration::{Network, Request, SmallDisk, TestCluster, eventually};

use super::{REQUEST_LIMIT, SERVERS};
use crate::LIMIT;

/// The shortest and the longest fault; the shortest is about an election timeout.
const FAULT_MS: std::ops::Range<u64> = 300..3000;
/// Pause between two faults.
const INTERVAL_MS: std::ops::Range<u64> = 200..1500;

/// Does one thing after the other to a datacenter and undoes it.
pub(super) struct FaultInjector<'a> {
    cluster: &'a mut TestCluster,
    network: &'a Network,
    disks: &'a [SmallDisk],
    events: Vec<String>,
    started: Instant,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// `kill -9` and a new start.
    Kill,
    /// SIGSTOP and SIGCONT: the process does not notice.
    Pause,
    /// The server's disk is full for a while. A server that could not write its log has ended, and is started again.
    FillDisk,
    /// Nothing passes between one server and the others.
    Isolate,
    /// The server receives nothing but can send.
    DropIncoming,
    /// The server receives but cannot send.
    DropOutgoing,
    /// The link between two servers is cut; both reach the third.
    CutOneLink,
    /// A third of all packets between all servers is lost.
    LosePackets,
}

impl<'a> FaultInjector<'a> {
    pub(super) fn new(cluster: &'a mut TestCluster, network: &'a Network, disks: &'a [SmallDisk]) -> Self {
        Self { cluster, network, disks, events: Vec::new(), started: Instant::now() }
    }

    /// Faults for so long; at the end all servers run, reach each other and follow one leader.
    pub(super) fn inject_for(&mut self, length: Duration) {
        let kinds = vec![
            Fault::Kill,
            Fault::Pause,
            Fault::Isolate,
            Fault::DropIncoming,
            Fault::DropOutgoing,
            Fault::CutOneLink,
            Fault::LosePackets,
            Fault::FillDisk,
        ];
        let mut random = rand::rng();
        let mut left = Vec::new();
        while self.started.elapsed() < length {
            // Use each kind once before repeating any, because a short run has time for few. Faults that restart a
            // server from its snapshot come first.
            if left.is_empty() {
                left.clone_from(&kinds);
                left.shuffle(&mut random);
                left.sort_by_key(|fault| matches!(fault, Fault::Kill | Fault::FillDisk));
            }
            let fault = left.pop().unwrap();
            // The leader is where faults hurt.
            let victim = match self.cluster.leader() {
                Ok(leader) if random.random_bool(0.6) => leader,
                _ => random.random_range(0..SERVERS),
            };
            self.one(fault, victim, Duration::from_millis(random.random_range(FAULT_MS)));
            thread::sleep(Duration::from_millis(random.random_range(INTERVAL_MS)));
        }
        self.cluster.wait_formed().unwrap();
    }

    /// Returns the injected faults, for failure messages.
    pub(super) fn events(&self) -> &[String] {
        &self.events
    }

    fn one(&mut self, fault: Fault, victim: usize, length: Duration) {
        let at = self.started.elapsed().as_millis();
        self.events.push(format!("{at} ms: {fault:?} of server {victim} for {} ms", length.as_millis()));
        match fault {
            Fault::Kill => {
                self.cluster.kill(victim).unwrap();
                thread::sleep(length);
                self.cluster.restart(victim).unwrap();
            }
            Fault::Pause => {
                self.cluster.pause(victim).unwrap();
                thread::sleep(length);
                self.cluster.resume(victim).unwrap();
            }
            Fault::FillDisk => {
                self.disks[victim].fill().unwrap();
                thread::sleep(length);
                self.disks[victim].clear().unwrap();
                self.recover_from_full_disk(victim);
            }
            _ => {
                self.cut(fault, victim);
                thread::sleep(length);
                self.network.heal().unwrap();
            }
        }
    }

    /// Waits until a server whose disk has room again takes part, or has ended and is started again: one that could
    /// not write its log ends, if not at once.
    fn recover_from_full_disk(&mut self, server: usize) {
        let value = rand::random::<u64>().to_string();
        let write = Request::new("PUT", "/v1/kv/room").body(value.clone());
        // One that is about to end still forwards writes, but none reaches its own state.
        let read = Request::new("GET", "/v1/kv/room?stale&raw");
        let has_it = |address| read.send_within(address, REQUEST_LIMIT).is_ok_and(|response| response.text() == value);
        let mut ended = false;
        eventually("a server whose disk has room again takes a write or has ended", LIMIT, || {
            ended = self.cluster.node_mut(server).has_ended()?;
            let address = self.cluster.http(server);
            Ok(ended || (write.acknowledged(address, REQUEST_LIMIT) && has_it(address)))
        })
        .map_err(|error| error.context(self.cluster.log_tails()))
        .unwrap();
        if ended {
            self.events.push(format!("server {server} had ended"));
            self.cluster.restart(server).unwrap();
        }
    }

    fn cut(&self, fault: Fault, victim: usize) {
        let network = self.network;
        let others: Vec<_> = (0..SERVERS).filter(|server| *server != victim).collect();
        match fault {
            Fault::Isolate => network.part(&[victim], &others).unwrap(),
            Fault::DropIncoming => others.iter().for_each(|other| network.cut_one_way(*other, victim).unwrap()),
            Fault::DropOutgoing => others.iter().for_each(|other| network.cut_one_way(victim, *other).unwrap()),
            Fault::CutOneLink => network.cut(victim, others[0]).unwrap(),
            Fault::LosePackets => {
                for (from, to) in (0..SERVERS).flat_map(|from| (0..SERVERS).map(move |to| (from, to))) {
                    if from != to {
                        network.lose(from, to, 33).unwrap();
                    }
                }
            }
            Fault::Kill | Fault::Pause | Fault::FillDisk => {}
        }
    }
}
