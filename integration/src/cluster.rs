//! A datacenter of servers and client agents, run as real processes on separate addresses.

mod enrollment;

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::host::{Host, Ports};
use crate::http::{Request, Response};
use crate::node::{NodeSettings, Ready, TestNode, merge_json};
use crate::program::Program;
use crate::wait::eventually;

/// Time allowed on a busy machine for all agents to discover the leader and each other.
const FORM_LIMIT: Duration = Duration::from_secs(120);
/// Timeout for one request. Responses take milliseconds unless the machine stalls.
const REQUEST_LIMIT: Duration = Duration::from_secs(20);
/// Time allowed on a busy machine for retrying a request during an election.
const RETRY_LIMIT: Duration = Duration::from_secs(30);
/// Timeout for a leader query before trying the next server, because a paused server never responds.
const LEADER_QUERY_LIMIT: Duration = Duration::from_secs(2);
/// Maximum attempts at killing servers so that the survivor is not the leader.
const KILLS_MAX: usize = 5;
/// Timeout for one attempt of [`TestCluster::write`] before another server is tried.
const WRITE_LIMIT: Duration = Duration::from_secs(12);

/// The settings of a test datacenter.
#[derive(Debug, Clone)]
pub struct ClusterSettings {
    /// The binary that all agents run.
    pub program: Program,
    /// The datacenter's name.
    pub datacenter: String,
    /// Prefix of the node names.
    pub label: String,
    /// Number of voting servers.
    pub servers: usize,
    /// Number of client agents.
    pub clients: usize,
    /// Merged into the configuration of every agent.
    pub configuration: Value,
    /// The agents' hosts, servers first. Agents without an entry get a loopback address.
    pub hosts: Vec<Host>,
    /// The agents' data directories, servers first. Agents without an entry get a temporary directory.
    pub data_dirs: Vec<PathBuf>,
    /// Whether its servers open their WAN port.
    pub federated: bool,
}

/// A running datacenter. Agents are numbered: servers first, then client agents.
pub struct TestCluster {
    settings: ClusterSettings,
    nodes: Vec<TestNode>,
    locations: Vec<NodeLocation>,
    /// The addresses that the servers advertise, if they are behind links.
    pub(crate) advertised: Vec<Ipv4Addr>,
    /// The primary's management token, if the datacenter was set up by invitation.
    pub(crate) global_token: Option<String>,
}

/// The host and ports on which an agent listens.
#[derive(Debug, Clone)]
pub struct NodeLocation {
    /// The agent's host, which provides its address and starts processes there.
    pub host: Host,
    /// The agent's ports.
    pub ports: Ports,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            program: Program::under_test(),
            datacenter: "dc1".to_owned(),
            label: "dc1".to_owned(),
            servers: 3,
            clients: 0,
            configuration: json!({}),
            hosts: Vec::new(),
            data_dirs: Vec::new(),
            federated: false,
        }
    }
}

/// Returns the configuration with a long election timeout, which keeps the leader stable on a busy
/// machine. A leader is then replaced after more than two seconds of silence instead of a third of a second.
pub fn long_election_timeout() -> Value {
    json!({"performance": {"raft_multiplier": 7}})
}

impl ClusterSettings {
    /// Chooses addresses and ports for all agents, before any is started.
    pub fn locations(&self) -> Result<Vec<NodeLocation>> {
        let count = self.servers + self.clients;
        let given = self.hosts.iter().cloned();
        given
            .chain(std::iter::repeat_with(Host::loopback))
            .take(count)
            .map(|host| Ok(NodeLocation { ports: Ports::choose(&host)?, host }))
            .collect()
    }
}

impl TestCluster {
    /// Starts `servers` and `clients` of the binary under test in `dc1`, with a [long election
    /// timeout](long_election_timeout()), and waits until the cluster has formed.
    pub fn start(servers: usize, clients: usize) -> Result<Self> {
        let configuration = long_election_timeout();
        Self::start_with(ClusterSettings { servers, clients, configuration, ..ClusterSettings::default() })
    }

    /// Starts a datacenter and waits until all servers see a leader and all agents each other.
    pub fn start_with(settings: ClusterSettings) -> Result<Self> {
        let locations = settings.locations()?;
        let extra = vec![json!({}); locations.len()];
        let mut cluster = Self::launch(settings, locations, &extra)?;
        cluster.wait_formed()?;
        cluster.wait_for_followers()?;
        Ok(cluster)
    }

    /// Waits until all servers have caught up. A follower knows the leader before that, but answers DNS with SERVFAIL.
    fn wait_for_followers(&self) -> Result<()> {
        const BEHIND: [&str; 4] = ["starting", "has no leader", "has not caught up", "does not serve discovery"];
        if self.settings.servers == 1 {
            return Ok(());
        }
        for server in self.servers() {
            eventually("the server has caught up", FORM_LIMIT, || {
                let readiness = self.get(server, "/v1/tribune/ready")?.text();
                Ok(!BEHIND.iter().any(|reason| readiness.starts_with(reason)))
            })?;
        }
        Ok(())
    }

    /// Starts all agents without waiting. Each entry of `extra` is merged into the corresponding agent's configuration.
    pub fn launch(settings: ClusterSettings, locations: Vec<NodeLocation>, extra: &[Value]) -> Result<Self> {
        ensure!(locations.len() == settings.servers + settings.clients, "each agent needs a location");
        let mut nodes = Vec::new();
        for (number, location) in locations.iter().enumerate() {
            let mut configuration = settings.configuration_of(number, location, &locations);
            merge_json(&mut configuration, extra.get(number).unwrap_or(&json!({})));
            nodes.push(TestNode::launch(NodeSettings {
                program: settings.program.clone(),
                host: location.host.clone(),
                arguments: Vec::new(),
                ready: Ready::Responding,
                configuration,
                data_dir: settings.data_dirs.get(number).cloned(),
                ..NodeSettings::default()
            })?);
        }
        Ok(Self { settings, nodes, locations, advertised: Vec::new(), global_token: None })
    }

    /// Returns the datacenter's name.
    pub fn datacenter(&self) -> &str {
        &self.settings.datacenter
    }

    /// Returns one agent.
    pub fn node(&self, number: usize) -> &TestNode {
        &self.nodes[number]
    }

    /// Returns one agent mutably.
    pub fn node_mut(&mut self, number: usize) -> &mut TestNode {
        &mut self.nodes[number]
    }

    /// Numbers of the servers.
    pub fn servers(&self) -> Range<usize> {
        0..self.settings.servers
    }

    /// Numbers of the client agents.
    pub fn clients(&self) -> Range<usize> {
        self.settings.servers..self.nodes.len()
    }

    /// The name of an agent.
    pub fn name(&self, number: usize) -> String {
        self.settings.name(number)
    }

    /// Returns the host and ports of an agent.
    pub fn location(&self, number: usize) -> &NodeLocation {
        &self.locations[number]
    }

    /// Returns the HTTP addresses of all servers, running or not.
    pub fn server_addresses(&self) -> Vec<SocketAddr> {
        self.servers().map(|server| self.http(server)).collect()
    }

    /// The HTTP address of an agent, running or not.
    pub fn http(&self, number: usize) -> SocketAddr {
        let NodeLocation { host, ports } = &self.locations[number];
        (host.address, ports.http).into()
    }

    /// Returns the leader: the server that reports itself as leader and that no running server contradicts.
    pub fn leader(&self) -> Result<usize> {
        let mut found = None;
        for server in self.servers().filter(|server| self.nodes[*server].running()) {
            let Ok(response) = self.query_leader(server) else { continue };
            let named = self.servers().find(|candidate| self.is_named(*candidate, &response));
            let Some(named) = named else { continue };
            if *found.get_or_insert(named) != named {
                bail!("servers disagree about the leader");
            }
        }
        let leader = found.context("no server knows a leader")?;
        ensure!(self.nodes[leader].running(), "the reported leader is not running");
        let own = self.query_leader(leader)?;
        ensure!(self.is_named(leader, &own), "the reported leader does not consider itself the leader");
        Ok(leader)
    }

    /// Queries a server for its view of the leader.
    fn query_leader(&self, server: usize) -> Result<Response> {
        Request::new("GET", "/v1/status/leader").send_within(self.http(server), LEADER_QUERY_LIMIT)
    }

    /// Waits for a leader, and returns it and the other running servers.
    pub fn roles(&self) -> Result<(usize, Vec<usize>)> {
        let leader = self.wait_leader()?;
        let servers = self.servers().filter(|server| *server != leader && self.nodes[*server].running());
        Ok((leader, servers.collect()))
    }

    /// Waits for a leader and returns the running followers.
    pub fn followers(&self) -> Result<Vec<usize>> {
        Ok(self.roles()?.1)
    }

    /// Returns the Raft term that a server reports.
    pub fn term(&self, server: usize) -> Result<u64> {
        let agent_info = self.get(server, "/v1/agent/self")?.json()?;
        let term = &agent_info["Stats"]["raft"]["term"];
        term.as_u64().or_else(|| term.as_str()?.parse().ok()).context("server reported no term")
    }

    /// Waits for a leader and returns it.
    pub fn wait_leader(&self) -> Result<usize> {
        let mut leader = Ok(0);
        let found = eventually("all servers agree on a leader", FORM_LIMIT, || {
            leader = self.leader();
            Ok(leader.is_ok())
        });
        found.map_err(|error| error.context(self.log_tails()))?;
        leader
    }

    /// Waits until all running servers see the same leader and all running agents see exactly each other alive,
    /// in the catalog too.
    pub fn wait_formed(&mut self) -> Result<usize> {
        for node in self.nodes.iter_mut().filter(|node| node.running()) {
            node.wait_ready()?;
        }
        let formed = eventually("the datacenter is formed", FORM_LIMIT, || Ok(self.is_formed()));
        formed.map_err(|error| error.context(self.log_tails()))?;
        self.wait_leader()
    }

    fn is_formed(&self) -> bool {
        let running: Vec<_> = (0..self.nodes.len()).filter(|number| self.nodes[*number].running()).collect();
        let mut names: Vec<_> = running.iter().map(|number| self.name(*number)).collect();
        names.sort();
        self.leader().is_ok()
            && running.iter().all(|number| self.alive_members(*number).is_ok_and(|alive| alive == names))
            && self.passing_nodes().is_ok_and(|passing| passing == names)
    }

    /// Waits until a server is a voter under its current ID and the ID it had before losing its data has been removed.
    pub fn wait_voting(&self, server: usize, limit: Duration) -> Result<()> {
        let votes = || {
            let agent_info = self.get(server, "/v1/agent/self")?.json()?;
            let configuration = self.get_from_leader("/v1/operator/raft/configuration")?;
            let servers = configuration["Servers"].as_array().context("no list of servers")?;
            let is_voter = |it: &Value| it["ID"] == agent_info["Config"]["NodeID"] && it["Voter"] == true;
            let has_log = agent_info["Member"]["Tags"]["raft_recovery"].is_null();
            anyhow::Ok(has_log && servers.len() == self.servers().len() && servers.iter().any(is_voter))
        };
        // The leader may change during a request.
        let voting =
            eventually("the server is a voter and its old ID is removed", limit, || Ok(votes().unwrap_or(false)));
        voting.map_err(|error| error.context(self.log_tails()))
    }

    /// Returns the sorted names of the members that an agent considers alive.
    pub fn alive_members(&self, number: usize) -> Result<Vec<String>> {
        /// The status code for `alive` in both Tribune and Consul.
        const ALIVE: u64 = 1;
        let members = self.get(number, "/v1/agent/members")?.json()?;
        let members = members.as_array().context("members response is not a list")?;
        let alive = members.iter().filter(|member| member["Status"] == ALIVE);
        let mut names: Vec<_> = alive.filter_map(|member| Some(member["Name"].as_str()?.to_owned())).collect();
        names.sort();
        Ok(names)
    }

    /// Names of the nodes whose `serfHealth` passes in the leader's catalog, sorted.
    pub fn passing_nodes(&self) -> Result<Vec<String>> {
        let checks = self.get_from_leader("/v1/health/state/passing")?;
        let checks = checks.as_array().context("checks response is not a list")?;
        let serf = checks.iter().filter(|check| check["CheckID"] == "serfHealth");
        let mut names: Vec<_> = serf.filter_map(|check| Some(check["Node"].as_str()?.to_owned())).collect();
        names.sort();
        Ok(names)
    }

    /// Kills all servers but one and returns the survivor, which then has no leader.
    pub fn kill_all_but_one(&mut self) -> Result<usize> {
        for _ in 0..KILLS_MAX {
            let (leader, followers) = self.roles()?;
            let (left, others) = followers.split_last().context("there is only one server")?;
            let killed: Vec<_> = others.iter().copied().chain([leader]).collect();
            killed.iter().try_for_each(|server| self.kill(*server))?;
            let mut leads = false;
            eventually("the last server has lost its leader", FORM_LIMIT, || {
                let named = self.get(*left, "/v1/status/leader?stale")?;
                leads = self.is_named(*left, &named);
                Ok(leads || named.text() == "\"\"")
            })?;
            if !leads {
                return Ok(*left);
            }

            // It was elected before the others were killed and has not yet noticed that it lost quorum.
            killed.iter().try_for_each(|server| self.restart(*server))?;
            self.wait_formed()?;
        }
        bail!("the surviving server was the leader in every attempt")
    }

    /// Kills an agent with SIGKILL.
    pub fn kill(&mut self, number: usize) -> Result<()> {
        self.nodes[number].kill()
    }

    /// Restarts a killed agent with the same data and ports, and waits until it responds.
    pub fn restart(&mut self, number: usize) -> Result<()> {
        self.nodes[number].restart()
    }

    /// Kills all agents, restarts them with empty disks as a new cluster, and waits until it has formed.
    pub fn rebuild(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.kill()?;
            std::fs::remove_dir_all(node.data_dir())?;
        }
        self.nodes.iter_mut().try_for_each(TestNode::relaunch)?;
        self.wait_formed().map(drop)
    }

    /// Pauses an agent with SIGSTOP and waits until it has stopped. Its connections stay open.
    pub fn pause(&self, number: usize) -> Result<()> {
        self.nodes[number].signal(Signal::SIGSTOP)
    }

    /// Resumes a paused agent.
    pub fn resume(&self, number: usize) -> Result<()> {
        self.nodes[number].signal(Signal::SIGCONT)
    }

    /// Moves a stopped agent to another host, keeping its data.
    pub fn move_to(&mut self, number: usize, host: Host) -> Result<()> {
        ensure!(!self.nodes[number].running(), "only a stopped agent can move");
        let address = json!(host.address);
        self.nodes[number].move_to(host.clone());
        self.nodes[number].configure(&json!({"bind_addr": address, "client_addr": address}))?;
        self.locations[number].host = host;
        Ok(())
    }

    /// Sends a GET to one agent, with the global management token if the datacenter was set up by invitation.
    pub fn get(&self, number: usize, target: &str) -> Result<Response> {
        self.request("GET", target).send_within(self.http(number), REQUEST_LIMIT)
    }

    fn request(&self, method: &str, target: &str) -> Request {
        let request = Request::new(method, target);
        match &self.global_token {
            Some(token) => request.header("X-Consul-Token", token),
            None => request,
        }
    }

    /// Sends an idempotent request to one agent until it succeeds. Retries on status 500, which in-flight requests get
    /// during a leader change; any other status but 200 fails immediately.
    pub fn send_until_ok(&self, number: usize, request: &Request) -> Result<Response> {
        let Request { method, target, .. } = request;
        let mut last = Err(anyhow!("request was never sent"));
        let result = eventually(&format!("{method} {target} succeeds"), RETRY_LIMIT, || {
            last = request.send_within(self.http(number), REQUEST_LIMIT);
            Ok(last.as_ref().is_ok_and(|response| response.status != 500))
        });
        result.map_err(|error| error.context(format!("{last:?}\n{}", self.log_tails())))?;
        let response = last?;
        ensure!(response.status == 200, "{method} {target} returned {}: {}", response.status, response.text());
        Ok(response)
    }

    /// Sends a GET to the leader, retrying until one responds with 200.
    fn get_from_leader(&self, target: &str) -> Result<Value> {
        let mut good = None;
        eventually(&format!("the leader responds to {target}"), FORM_LIMIT, || {
            let response = self.leader().and_then(|leader| self.get(leader, target));
            good = response.ok().filter(|response| response.status == 200);
            Ok(good.is_some())
        })
        .map_err(|error| error.context(self.log_tails()))?;
        good.context("no response")?.json()
    }

    /// Writes a key through whichever server accepts it, retrying every 10 ms, and returns the elapsed time.
    pub fn write(&self, key: &str, value: &str) -> Result<Duration> {
        let started = Instant::now();
        let request = Request::new("PUT", &format!("/v1/kv/{key}")).body(value);
        eventually("an acknowledged write", FORM_LIMIT, || {
            let mut running = self.servers().filter(|server| self.nodes[*server].running());
            Ok(running.any(|server| request.acknowledged(self.http(server), WRITE_LIMIT)))
        })
        .map_err(|error| error.context(self.log_tails()))?;
        Ok(started.elapsed())
    }

    /// Returns the sorted addresses of the voters, as the leader sees them.
    pub fn voters(&self) -> Result<Vec<String>> {
        let configuration = self.get_from_leader("/v1/operator/raft/configuration")?;
        let servers = configuration["Servers"].as_array().context("no list of servers")?;
        let voters = servers.iter().filter(|server| server["Voter"] == true);
        let mut addresses: Vec<_> = voters.filter_map(|server| Some(server["Address"].as_str()?.to_owned())).collect();
        addresses.sort();
        Ok(addresses)
    }

    /// Returns the tails of all logs, for error messages.
    pub fn log_tails(&self) -> String {
        let tails = self.nodes.iter().enumerate();
        tails.map(|(number, node)| format!("{}: {}\n", self.name(number), node.log_tail())).collect()
    }

    /// Returns a server's address for server-to-server traffic.
    pub fn peer_address(&self, server: usize) -> String {
        let NodeLocation { host, ports } = &self.locations[server];
        format!("{}:{}", self.advertised.get(server).unwrap_or(&host.address), ports.server)
    }

    fn is_named(&self, server: usize, response: &Response) -> bool {
        response.text() == format!("\"{}\"", self.peer_address(server))
    }
}

impl ClusterSettings {
    fn name(&self, number: usize) -> String {
        match number.checked_sub(self.servers) {
            None => format!("{}-server-{number}", self.label),
            Some(number) => format!("{}-client-{number}", self.label),
        }
    }

    fn configuration_of(&self, number: usize, location: &NodeLocation, locations: &[NodeLocation]) -> Value {
        let server = number < self.servers;
        let join = locations.iter().take(self.servers);
        let join: Vec<_> =
            join.map(|NodeLocation { host, ports }| format!("{}:{}", host.address, ports.serf_lan)).collect();
        let mut configuration = json!({
            "datacenter": self.datacenter, "node_name": self.name(number), "server": server,
            "ports": location.ports.configuration(self.federated && server),
            "retry_join": join, "retry_interval": "1s",
            // Many tests share the machine, and all clients share one address.
            "limits": {"http_max_conns_per_client": 4096, "rpc_max_conns_per_client": 4096},
        });
        if server {
            merge_json(&mut configuration, &json!({"bootstrap_expect": self.servers}));
        }
        merge_json(&mut configuration, &self.configuration);
        configuration
    }
}
