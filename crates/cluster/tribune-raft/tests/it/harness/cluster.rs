//! A test cluster of replicas on a simulated network with in-memory disks. With one thread and a paused clock, no time
//! passes while any replica has work, so a busy machine causes neither elections nor timeouts.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use tribune_core::{Authority, Command, CommandOutcome, NodeName};
use tribune_raft::simulated_network::SimulatedNetwork;
use tribune_raft::simulation::{SimulatedDisk, seed_randomness};
use tribune_raft::{Config, Error, Replica, ReplicaStorage, ServerInfo};

/// Longest wait for anything.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A leader is replaced within a second, so that fewer heartbeats must be simulated.
const MULTIPLIER: u8 = 2;

pub(crate) struct Cluster {
    pub(crate) network: SimulatedNetwork,
    pub(crate) running: BTreeMap<String, Replica>,
    pub(crate) disks: BTreeMap<String, SimulatedDisk>,
    adjust: Box<dyn Fn(Config) -> Config>,
}

pub(crate) fn server(number: usize) -> ServerInfo {
    let name = NodeName::new(format!("server-{number}")).unwrap();
    ServerInfo { id: id(number), name, address: ([127, 0, 0, 1], 8300 + number as u16).into() }
}

pub(crate) fn id(number: usize) -> String {
    format!("5b9a9c9e-0000-4000-8000-{number:012}")
}

impl Cluster {
    /// Bootstraps a cluster of servers 1 to `count`.
    pub(crate) async fn bootstrap(count: usize) -> Self {
        Self::bootstrap_with(count, |config| config).await
    }

    /// A network without servers.
    pub(crate) fn new(adjust: impl Fn(Config) -> Config + 'static) -> Self {
        seed_randomness(1);
        let network = SimulatedNetwork::new(1);
        let adjust = Box::new(adjust);
        Self { network, running: BTreeMap::new(), disks: BTreeMap::new(), adjust }
    }

    pub(crate) async fn bootstrap_with(count: usize, adjust: impl Fn(Config) -> Config + 'static) -> Self {
        let mut cluster = Self::new(adjust);
        let servers: Vec<_> = (1..=count).map(server).collect();
        for number in 1..=count {
            cluster.start(number).await;
        }

        for number in 1..=count {
            let bootstrapped = cluster.get(number).admin().bootstrap(&servers, 0).await;
            assert!(
                matches!(bootstrapped, Ok(()) | Err(tribune_raft::ClusterAdminError::Initialised)),
                "{bootstrapped:?}"
            );
        }

        until("the membership on all servers", || {
            (1..=count).all(|it| cluster.get(it).cluster().servers.len() == count)
        })
        .await;
        cluster.leader().await;
        cluster
    }

    pub(crate) fn config(&mut self, number: usize) -> Config {
        let info = server(number);
        let disk = self.disks.entry(info.id.clone()).or_insert_with(|| SimulatedDisk::new(number as u64));
        let storage = ReplicaStorage::Simulated(disk.clone());
        let transport = self.network.transport(&info.id);
        (self.adjust)(super::with_multiplier(Config { transport, ..Config::new(storage, info) }, MULTIPLIER))
    }

    /// Starts a server, with the data it had.
    pub(crate) async fn start(&mut self, number: usize) -> Replica {
        let config = self.config(number);
        let replica = Replica::start(config).await.unwrap();
        self.network.connect_server(&id(number), &replica);
        self.running.insert(id(number), replica.clone());
        replica
    }

    /// Ends a server; it does not leave the cluster.
    pub(crate) async fn kill(&mut self, number: usize) {
        let replica = self.running.remove(&id(number)).unwrap();
        self.disks[&id(number)].cut_power();
        self.network.disconnect_server(&id(number));
        replica.kill().await;
    }

    /// Ends a server and empties its disk.
    pub(crate) async fn wipe(&mut self, number: usize) {
        self.stop(number).await;
        self.disks.remove(&id(number));
    }

    pub(crate) async fn stop(&mut self, number: usize) {
        let replica = self.running.remove(&id(number)).unwrap();
        replica.shutdown().await;
        self.network.disconnect_server(&id(number));
    }

    pub(crate) fn get(&self, number: usize) -> &Replica {
        &self.running[&id(number)]
    }

    /// Waits until all running members agree on a leader that is in contact with them, and returns its number.
    pub(crate) async fn leader(&self) -> usize {
        self.leader_among(&self.numbers()).await
    }

    pub(crate) async fn leader_among(&self, numbers: &[usize]) -> usize {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let is_member =
                |number: &&usize| self.get(**number).cluster().servers.iter().any(|one| one.server.id == id(**number));
            let members: Vec<usize> = numbers.iter().filter(is_member).copied().collect();
            let known: Vec<_> = members.iter().map(|number| self.get(*number).cluster().leader).collect();
            if let Some(Some(first)) = known.first()
                && known.iter().all(|leader| leader.as_ref() == Some(first))
                && members.contains(&number(&first.id))
                && self.has_contact(number(&first.id), &members).await
            {
                return number(&first.id);
            }
            assert!(Instant::now() < deadline, "no leader: {known:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns whether this server leads and all of `members` have responded to it recently.
    async fn has_contact(&self, leader: usize, members: &[usize]) -> bool {
        let replica = self.get(leader);
        if !replica.cluster().is_leader {
            return false;
        }
        let Ok(progress) = replica.admin().replication_progress().await else { return false };
        members.iter().all(|member| {
            let one = progress.iter().find(|one| one.server.id == id(*member));
            one.is_some_and(|one| one.last_contact.is_some_and(|ago| ago < Duration::from_secs(1)))
        })
    }

    pub(crate) fn numbers(&self) -> Vec<usize> {
        self.running.keys().map(|id| number(id)).collect()
    }

    /// Some running server that does not lead.
    pub(crate) async fn follower(&self) -> usize {
        let leader = self.leader().await;
        self.numbers().into_iter().find(|number| *number != leader).unwrap()
    }

    pub(crate) async fn end(self) {
        let ends = self.running.values().map(Replica::kill);
        futures::future::join_all(ends).await;
    }
}

pub(crate) fn number(id: &str) -> usize {
    id.rsplit('-').next().unwrap().parse().unwrap()
}

pub(crate) async fn try_propose(replica: &Replica, command: Command) -> Result<CommandOutcome, Error> {
    replica.propose(&Authority::unrestricted(), command).await
}

/// Waits until a condition holds.
pub(crate) async fn until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for: {description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
