//! Tests of how a leader that is partitioned from gossip treats the catalog.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tribune_core::membership::{Liveness, UnknownNodes, reconcile_members};
use tribune_core::{CallError, DatacenterName, NodeName};
use tribune_gossip::{Config as GossipConfig, GossipTransport};
use tribune_raft::simulated_network::SimulatedNetwork;
use tribune_raft::simulation::SimulatedDisk;
use tribune_raft::{Config, ReplicaStorage, ServerInfo};

use super::*;

/// Longer than a leader waits before it removes nodes without a member.
const LONG: Duration = Duration::from_secs(100);

/// Gossip through a blocked port.
struct BlockedGossip;

impl GossipTransport for BlockedGossip {
    fn send_packet(&self, _: SocketAddr, _: Bytes) -> BoxFuture<'_, ()> {
        Box::pin(async move {})
    }

    fn send_request(&self, _: SocketAddr, _: Bytes) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(async move { Err(CallError::NotSent("blocked".to_owned())) })
    }
}

fn node(name: &str) -> Node {
    let name = NodeName::new(name).unwrap();
    Node { id: format!("id-of-{name}").into(), ..Node::new(name, "10.0.0.1") }
}

fn server(number: u16) -> ServerInfo {
    let node = node(&format!("server-{number}"));
    ServerInfo { id: node.id.to_string(), name: node.name, address: ([10, 0, 0, 1], 8300 + number).into() }
}

async fn start_leader_loop(replica: &Replica, info: &ServerInfo) -> (LeaderLoop, tribune_gossip::GossipTasks) {
    let address = SocketAddr::new(info.address.ip(), 8301);
    let datacenter = DatacenterName::new("dc1").unwrap();
    let config = GossipConfig::new(info.name.as_str(), &info.id, datacenter.clone(), address);
    let (pool, running) = tribune_gossip::start_pool_with_transport(config, Arc::new(BlockedGossip)).await.unwrap();
    let certified_servers = Arc::new(CertifiedServers::new(pool.clone(), replica.clone(), None, datacenter));
    let autopilot = AutopilotLoop {
        replica: replica.clone(),
        mass_failure_guard: Arc::new(MassFailureGuard::new(Duration::ZERO)),
        certified_servers: certified_servers.clone(),
        bootstrap_expect: 1,
        initial_config: Default::default(),
        health_report: SharedHealthReport::default(),
        requires_enrollment: false,
    };

    let own_record = node(info.name.as_str());
    let authority = Authority::unrestricted();
    let replica = replica.clone();
    let restored_node_timeout = Duration::ZERO;
    (
        LeaderLoop {
            replica,
            pool,
            own_record,
            certified_servers,
            autopilot,
            authority,
            restored_node_timeout,
            reconnect_timeout: tribune_gossip::RECONNECT_TIMEOUT,
            is_migrating: false,
            has_access_control: false,
            bootstrap_entries: Vec::new(),
            inherited: Arc::default(),
        },
        running,
    )
}

/// Whether an agent that is no member is in the catalog of so many servers after a while.
async fn agent_stays(servers: u16) -> bool {
    let fabric = SimulatedNetwork::new(1);
    let stop = CancellationToken::new();
    let infos: Vec<_> = (0..servers).map(server).collect();
    let mut replicas = Vec::new();
    let mut pools = Vec::new();
    let mut tasks = Vec::new();
    for (number, info) in (0..).zip(&infos) {
        let storage = ReplicaStorage::Simulated(SimulatedDisk::new(number));
        let config = Config { transport: fabric.transport(&info.id), ..Config::new(storage, info.clone()) };
        let replica = Replica::start(config).await.unwrap();
        fabric.connect_server(&info.id, &replica);
        let (leader_loop, running) = start_leader_loop(&replica, info).await;
        tasks.push(spawn_duty(&replica, Arc::new(leader_loop), &stop));
        pools.push(running);
        replicas.push(replica);
    }

    replicas[0].admin().bootstrap(&infos, 0).await.unwrap();
    let everything = Authority::unrestricted();
    let agent = Member { node: node("agent"), liveness: Liveness::Alive, server: None };
    let state = replicas[0].state();
    for command in reconcile_members(&[agent], UnknownNodes::Keep, state.view(&everything)).unwrap() {
        assert_eq!(replicas[0].propose(&everything, command).await, Ok(CommandOutcome::Applied));
    }

    sleep(LONG).await;
    let state = replicas[0].read(tribune_core::ReadConsistency::Default).await.unwrap();
    stop.cancel();
    for task in tasks {
        task.await.unwrap();
    }
    for (replica, pool) in replicas.iter().zip(pools) {
        replica.kill().await;
        pool.stop().await;
    }
    state.view(&everything).node("agent").is_some()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; run .ci/run"]
async fn isolated_leader_removes_no_nodes() {
    assert!(agent_stays(3).await);
    assert!(!agent_stays(1).await, "a server that is the only voter sees all of them");
}
