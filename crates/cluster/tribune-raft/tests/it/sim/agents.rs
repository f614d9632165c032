//! Simulated client agents that use any reachable server as their catalog, and the applications that register with
//! them.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use tribune_core::{
    AgentCommand, Authority, CallError, Catalog, Check, CheckDefinition, CheckId, CheckSpec, CommandOutcome,
    FoldedName, HealthStatus, Index, InstanceId, Node, NodeName, ReadConsistency, ServiceInstance, ServiceName, State,
    SyncTarget, Topic,
};
use tribune_local::{CheckSettings, Config, FileDefinitions, LocalAgent, LocalAgentTasks, StoreLocation};
use tribune_raft::Replica;

use crate::harness::instance;
use crate::sim::oracle::Violation;
use crate::sim::simulation::{Servers, Simulation};

pub(crate) const AGENTS: u32 = 3;
/// Services that each of them may have.
const SERVICES: u32 = 4;
/// Maximum time until a check that is not renewed turns critical.
const TTL: Duration = Duration::from_secs(3);
/// The full sync interval. The default of one minute would make each seed slow.
const COMPARISON: Duration = Duration::from_secs(10);
/// Timeout for an agent to sync the catalog: a retry with maximum backoff, then another comparison.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Percentage of requests, and of responses, that are lost until the faults end.
const LOST: u32 = 8;

/// The name of all their services.
pub(crate) const SERVICE: &str = "app";
/// How long gossip takes to announce a provisional catalog.
const GOSSIP_DELAY: Duration = Duration::from_millis(300);

/// The agents of a datacenter.
pub(crate) struct Agents {
    agents: Vec<Agent>,
    is_lossy: Arc<AtomicBool>,
}

struct Agent {
    node: NodeName,
    local: LocalAgent,
    link: Arc<LossyCatalog>,
    _running: LocalAgentTasks,
}

/// The way of one agent to the servers.
struct LossyCatalog {
    servers: Servers,
    is_lossy: Arc<AtomicBool>,
    rng: Mutex<StdRng>,
}

/// The server that a request has reached.
struct ReachedServer {
    server: Replica,
    /// Whether its response will arrive.
    arrives: bool,
}

impl LossyCatalog {
    /// Picks a server, preferably one that knows its leader, and decides whether its response will arrive.
    fn reach(&self) -> Result<ReachedServer, CallError> {
        let mut rng = self.rng.lock();
        let mut servers: Vec<Replica> = self.servers.lock().values().cloned().collect();
        if servers.iter().any(|server| server.leader_status().known_leader) {
            servers.retain(|server| server.leader_status().known_leader);
        }
        let at = rng.random_range(0..servers.len().max(1));
        drop(rng);
        self.reach_server(servers.get(at).cloned())
    }

    fn reach_server(&self, server: Option<Replica>) -> Result<ReachedServer, CallError> {
        let arrives = || !self.is_lossy.load(Ordering::Relaxed) || self.rng.lock().random_range(0..100) >= LOST;
        match server {
            Some(server) if arrives() => Ok(ReachedServer { server, arrives: arrives() }),
            _ => Err(CallError::NotSent("no server was reached".to_owned())),
        }
    }
}

/// The way of one agent to the provisional catalog of one server.
struct LossyTarget(Arc<LossyCatalog>, usize);

impl LossyTarget {
    fn reach(&self) -> Result<ReachedServer, CallError> {
        let server = self.0.servers.lock().get(&self.1).cloned();
        self.0.reach_server(server)
    }
}

impl SyncTarget for LossyTarget {
    fn read_node<'a>(
        &'a self,
        node: &'a FoldedName,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            let ReachedServer { server, arrives } = self.reach()?;
            let state = server.discovery().read_node(node, authority).await?;
            if arrives { Ok(state) } else { Err(lost_response()) }
        })
    }

    fn write<'a>(
        &'a self,
        command: AgentCommand,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move {
            let ReachedServer { server, arrives } = self.reach()?;
            let outcome = server.discovery().write(command, authority).await?;
            if arrives { Ok(outcome) } else { Err(lost_response()) }
        })
    }
}

fn lost_response() -> CallError {
    CallError::Unknown("the response was lost".to_owned())
}

impl Catalog for LossyCatalog {
    fn cached(&self, _: &Topic, _: &Authority) -> Option<Arc<State>> {
        None
    }

    fn is_current(&self, _: &Topic, _: &Authority) -> bool {
        false
    }

    fn read<'a>(
        &'a self,
        topic: &'a Topic,
        consistency: ReadConsistency,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            let ReachedServer { server, arrives } = self.reach()?;
            let state = Catalog::read(&server, topic, consistency, authority).await?;
            if arrives { Ok(state) } else { Err(lost_response()) }
        })
    }

    fn wait_for_change<'a>(
        &'a self,
        topic: &'a Topic,
        after: Index,
        wait: Duration,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move { self.reach()?.server.wait_for_change(topic, after, wait, authority).await })
    }

    fn propose<'a>(
        &'a self,
        command: AgentCommand,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move {
            let ReachedServer { server, arrives } = self.reach()?;
            let outcome = Catalog::propose(&server, command, authority).await?;
            if arrives { Ok(outcome) } else { Err(lost_response()) }
        })
    }
}

impl Agents {
    /// Starts them with empty lists.
    pub(crate) async fn start(servers: &Servers, seed: u64) -> Self {
        let is_lossy = Arc::new(AtomicBool::new(true));
        let mut agents = Vec::new();
        for number in 0..AGENTS {
            let rng = Mutex::new(StdRng::seed_from_u64(seed ^ u64::from(number)));
            let catalog = LossyCatalog { servers: servers.clone(), is_lossy: is_lossy.clone(), rng };
            let record = node_record(number);
            let node = record.name.clone();
            let checks =
                CheckSettings { ae_interval: COMPARISON, update_interval: Duration::ZERO, ..CheckSettings::default() };
            let config = Config { checks, ..Config::new(record, StoreLocation::Memory) };
            let link = Arc::new(catalog);
            let started = LocalAgent::start(config, link.clone(), || AGENTS as usize, FileDefinitions::default()).await;
            let (local, _running) = started.unwrap();
            agents.push(Agent { node, local, link, _running });
        }
        Self { agents, is_lossy }
    }

    /// The applications on each agent, which register and report their health until the chaos ends.
    pub(crate) fn programs(&self) -> impl Iterator<Item = LocalAgent> {
        self.agents.iter().map(|agent| agent.local.clone())
    }

    /// Plays the part of gossip, which announces the provisional catalogs of the servers.
    pub(crate) fn follow_provisional_catalogs(&self, servers: Servers) -> impl Future<Output = ()> + use<> {
        let agents: Vec<_> = self.agents.iter().map(|agent| (agent.local.clone(), agent.link.clone())).collect();
        async move {
            loop {
                let id_of = |(number, server): (&usize, &Replica)| Some((server.provisional_status()?.id, *number));
                let announced: Vec<_> = servers.lock().iter().filter_map(id_of).collect();
                tokio::time::sleep(GOSSIP_DELAY).await;
                for (agent, link) in &agents {
                    let target = |&(id, server)| (id, Arc::new(LossyTarget(link.clone(), server)) as _);
                    agent.set_provisional_targets(announced.iter().map(target).collect());
                }
            }
        }
    }

    /// Invariant: once the faults have ended, the catalog contains exactly each agent's registrations.
    pub(crate) async fn check_listed(&self, simulation: &Simulation) {
        self.is_lossy.store(false, Ordering::Relaxed);
        let deadline = Instant::now() + TIMEOUT;
        for agent in &self.agents {
            loop {
                let state = simulation.read().await.unwrap_or_default();
                let listed = agent.check_listed(&state);
                if listed.is_ok() {
                    break;
                }
                if Instant::now() >= deadline {
                    simulation.expect(listed);
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

impl Agent {
    fn check_listed(&self, state: &State) -> Result<(), Violation> {
        let authority = Authority::unrestricted();
        let list = self.local.snapshot();
        let node = state.view(&authority).node(self.node.as_str());
        let services: Vec<&ServiceInstance> = list.services().map(|service| &service.instance).collect();
        let shown: Vec<&ServiceInstance> =
            node.iter().flat_map(|node| node.instances()).map(|instance| &instance.service.value).collect();
        let checks: Vec<Check> = list.checks().map(|check| check.to_check()).collect();
        let shown_checks: Vec<Check> =
            node.iter().flat_map(|node| node.checks()).map(|check| check.check.value.clone()).collect();
        if services == shown && checks == shown_checks {
            return Ok(());
        }
        let node = &self.node;
        Err(format!("BROKEN: {node} runs {services:?} {checks:?}, but the catalog has {shown:?} {shown_checks:?}"))
    }
}

/// Registers and deregisters services with an agent, and reports their health.
pub(crate) async fn run_programs(simulation: Rc<Simulation>, agent: LocalAgent, mut rng: StdRng) {
    while !simulation.are_faults_over() {
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..500))).await;
        let number = rng.random_range(0..SERVICES);
        let id = format!("s{number}");
        let check = CheckId::new(format!("c{number}")).unwrap();

        // The service to deregister or update may not exist.
        match rng.random_range(0..10) {
            0..4 => {
                let service = service(&id, rng.random_range(1..9));
                agent.register_service(service, vec![ttl(check)], true).await.unwrap();
            }
            4..6 => drop(agent.deregister_service(&InstanceId::new(&*id).unwrap()).await),
            _ => {
                let status =
                    [HealthStatus::Passing, HealthStatus::Warning, HealthStatus::Critical][rng.random_range(0..3)];
                drop(agent.update_ttl(&check, status, &rng.random_range(0..100).to_string()).await);
            }
        }
    }
}

pub(crate) fn node_record(agent: u32) -> Node {
    Node::new(NodeName::new(format!("agent-{agent}")).unwrap(), "10.1.0.1")
}

fn service(id: &str, port: u16) -> ServiceInstance {
    let name = ServiceName::new(SERVICE).unwrap();
    ServiceInstance { id: InstanceId::new(id).unwrap(), name, port, ..instance("app") }
}

fn ttl(id: CheckId) -> CheckSpec {
    CheckSpec::new(id, "alive", CheckDefinition { ttl: Some(TTL), ..CheckDefinition::default() })
}
