//! The inputs of a service under test: a leader, gossip pools and a local agent. They use neither sockets nor
//! files, so they work with paused time. Node `N` has the name `nN`, the ID `id-N` and the address `127.0.0.N`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, LocalBoxFuture};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tribune_core::{
    Authority, CallError, Command, CommandOutcome, DatacenterName, Deregistration, DeregistrationTarget, Node, NodeName,
};
use tribune_gossip::{GossipMember, GossipPool, GossipTasks, GossipTransport, MemberStatus, ROLE_TAG, SERVER_ROLE};
use tribune_local::{FileDefinitions, LocalAgent, LocalAgentTasks, StoreLocation};
use tribune_raft::simulation::SimulatedDisk;
use tribune_raft::{LeaderDuty, LeaderTerm, Replica, ReplicaStorage, ServerInfo};

/// The tags that make a member a server.
pub(crate) const SERVER_TAGS: &[(&str, &str)] = &[(ROLE_TAG, SERVER_ROLE), ("port", "8300")];

/// The paused time after which a condition counts as never met.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(120);

/// A datacenter whose only server, node 1, leads it.
pub(crate) struct LoneLeader {
    pub(crate) replica: Replica,
    pub(crate) term: LeaderTerm,
}

/// Gossip pools that reach each other in memory. They run until this is dropped.
#[derive(Default)]
pub(crate) struct TestLan {
    routes: Arc<TestRoutes>,
    running: BTreeMap<u8, GossipTasks>,
}

#[derive(Default)]
struct TestRoutes(Mutex<BTreeMap<SocketAddr, GossipPool>>);

/// A duty that keeps its first term and then ends its runner.
#[derive(Default)]
struct TermCapture {
    term: Mutex<Option<LeaderTerm>>,
    captured: CancellationToken,
}

impl LoneLeader {
    pub(crate) fn start() -> LocalBoxFuture<'static, Self> {
        Box::pin(async {
            let replica = start_replica(tribune_raft::Config { bootstrap: true, ..replica_config() }).await;
            let capture = TermCapture::default();
            replica.run_duty(&capture, &capture.captured).await;
            let term = capture.term.into_inner().unwrap();
            Self { replica, term }
        })
    }

    /// Writes a command, which must not be refused.
    pub(crate) async fn write(&self, command: Command) {
        let outcome = self.term.propose(command).await.unwrap();
        assert!(!matches!(outcome, CommandOutcome::Refused(_)), "{outcome:?}");
    }

    pub(crate) fn has_node(&self, number: u8) -> bool {
        self.replica.state().view(&Authority::Unrestricted).node(node(number).name.as_str()).is_some()
    }

    /// Starts the agent of node 1 and waits for its first sync. Later full syncs happen only on request.
    pub(crate) async fn start_agent(&self) -> (LocalAgent, LocalAgentTasks) {
        let mut config = tribune_local::Config::new(node(1), StoreLocation::Memory);
        config.checks.ae_interval = Duration::from_secs(24 * 3600);
        let starting = LocalAgent::start(config, Arc::new(self.replica.clone()), || 1, FileDefinitions::default());
        let (agent, tasks) = Box::pin(starting).await.unwrap();
        eventually("the agent syncs", || agent.sync_progress().has_synced && self.has_node(1)).await;
        (agent, tasks)
    }

    /// Removes node 1 from the catalog, so that its return shows a full sync of its agent.
    pub(crate) async fn lose_agent_node(&self) {
        // A sync that is under way would bring the node back.
        sleep(Duration::from_secs(1)).await;
        let removal = Deregistration { node: node(1).name, target: DeregistrationTarget::Node };
        self.write(Command::Deregister(removal)).await;
    }

    pub(crate) async fn stop(&self) {
        Box::pin(self.replica.kill()).await;
    }
}

impl TestLan {
    /// Starts a pool that is alone.
    pub(crate) async fn start(&mut self, number: u8, tags: &[(&str, &str)]) -> GossipPool {
        let GossipMember { name, id, datacenter, address, tags, .. } = member(number, MemberStatus::Alive, tags);
        let mut config = tribune_gossip::Config::new(name, id, datacenter, address);
        config.tags = BTreeMap::clone(&tags);
        config.seed = number.into();
        let starting = tribune_gossip::start_pool_with_transport(config, self.routes.clone());
        let (pool, tasks) = Box::pin(starting).await.unwrap();
        self.routes.0.lock().insert(address, pool.clone());
        self.running.insert(number, tasks);
        pool
    }

    /// Starts a pool and joins it to that of node 1. Returns once node 1 lists it.
    pub(crate) async fn join(&mut self, number: u8, tags: &[(&str, &str)]) -> GossipPool {
        let pool = self.start(number, tags).await;
        assert_eq!(pool.join(&[gossip_address(1)]).await.joined, 1);
        let first = self.routes.pool_at(gossip_address(1)).unwrap();
        eventually("node 1 lists the new member", || status_of(&first, number).is_some()).await;
        pool
    }

    /// Stops a pool without a leave.
    pub(crate) fn crash(&mut self, number: u8) {
        self.routes.0.lock().remove(&gossip_address(number));
        self.running.remove(&number);
    }
}

impl TestRoutes {
    fn pool_at(&self, address: SocketAddr) -> Option<GossipPool> {
        self.0.lock().get(&address).cloned()
    }
}

impl GossipTransport for TestRoutes {
    fn send_packet(&self, to: SocketAddr, bytes: Bytes) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(pool) = self.pool_at(to) {
                pool.receive_packet(&bytes);
            }
        })
    }

    fn send_request(&self, to: SocketAddr, bytes: Bytes) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(async move {
            let pool = self.pool_at(to).ok_or_else(|| CallError::NotSent("connection refused".to_owned()))?;
            Ok(pool.receive_request(bytes).await)
        })
    }
}

impl LeaderDuty for TermCapture {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            *self.term.lock() = Some(term.clone());
            self.captured.cancel();
        })
    }
}

/// Starts the replica of node 1, which belongs to no cluster yet.
pub(crate) async fn start_empty_replica() -> Replica {
    start_replica(replica_config()).await
}

async fn start_replica(config: tribune_raft::Config) -> Replica {
    Box::pin(Replica::start(config)).await.unwrap()
}

fn replica_config() -> tribune_raft::Config {
    tribune_raft::Config::new(ReplicaStorage::Simulated(SimulatedDisk::new(0)), server_info(1))
}

/// Runs `service` until `scenario` ends. Panics if the service ends first.
pub(crate) fn while_running<'a>(
    service: impl Future + 'a,
    scenario: impl Future<Output = ()> + 'a,
) -> LocalBoxFuture<'a, ()> {
    Box::pin(async move {
        tokio::select! {
            biased;
            _ = service => panic!("the service has ended"),
            () = scenario => {}
        }
    })
}

/// Waits until `condition` holds, and panics with `description` if it never does.
pub(crate) async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + CONDITION_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        sleep(Duration::from_millis(50)).await;
    }
}

pub(crate) fn dc(name: &str) -> DatacenterName {
    DatacenterName::new(name).unwrap()
}

pub(crate) fn node(number: u8) -> Node {
    let name = NodeName::new(format!("n{number}").as_str()).unwrap();
    Node { id: format!("id-{number}").into(), ..Node::new(name, format!("127.0.0.{number}")) }
}

pub(crate) fn server_info(number: u8) -> ServerInfo {
    let Node { name, id, .. } = node(number);
    ServerInfo { id: id.to_string(), name, address: ([127, 0, 0, number], 8300).into() }
}

pub(crate) fn gossip_address(number: u8) -> SocketAddr {
    ([127, 0, 0, number], 8301).into()
}

pub(crate) fn member(number: u8, status: MemberStatus, tags: &[(&str, &str)]) -> GossipMember {
    let Node { name, id, .. } = node(number);
    let tags = tags.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
    GossipMember {
        name: name.to_string(),
        id: id.to_string(),
        datacenter: dc("dc1"),
        address: gossip_address(number),
        tags: Arc::new(tags),
        status,
        since: Instant::now(),
        round_trip: None,
    }
}

/// Returns the status with which `pool` lists a node.
pub(crate) fn status_of(pool: &GossipPool, number: u8) -> Option<MemberStatus> {
    pool.members().get(node(number).name.as_str()).map(|member| member.status)
}

/// Returns a tag with which `pool` lists a node.
pub(crate) fn tag_of(pool: &GossipPool, number: u8, tag: &str) -> Option<String> {
    pool.members().get(node(number).name.as_str())?.tags.get(tag).cloned()
}
