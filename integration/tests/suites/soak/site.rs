//! One datacenter of the soak test, set up with `init`, `invite` and `join`.

use anyhow::{Context, Result};
use serde_json::json;
use tribune_integration::agent::Agent;
use tribune_integration::machine::Machine;
use tribune_integration::step::{report_measurement, step, wait};
use tribune_integration::{ForwardedPort, Host, Link};

/// The address of `web`, a service that never changes.
pub(super) const WEB_ADDRESS: &str = "10.1.0.1";

const SERVERS: usize = 3;
/// The server and the client agent that every round restarts.
const RESTARTED: [usize; 2] = [2, 4];
/// The server and the client agent whose response caches are filled.
const SERVER: usize = 0;
const CLIENT: usize = 3;

/// Three servers and two client agents.
pub(super) struct SoakSite {
    pub(super) name: &'static str,
    /// Servers first.
    machines: Vec<Machine>,
    /// The links through which the other datacenter reaches each server.
    links: Vec<Link>,
    /// The primary datacenter's management token.
    token: String,
}

impl SoakSite {
    /// Starts a primary datacenter and one that it has invited.
    pub(super) fn start_two() -> [Self; 2] {
        let (first, link) = server("dc1-1");
        let first = first.initialized();
        let token = first.management_token();
        let primary = Self::grow("dc1", first, link, token.clone());

        let (first, link) = server("dc2-1");
        let first = first.federated(&primary.machines[0].invite("-datacenter=dc2"));
        [primary, Self::grow("dc2", first, link, token)]
    }

    /// Adds the other agents to a datacenter's first server.
    fn grow(name: &'static str, first: Machine, link: Link, token: String) -> Self {
        let servers = first.invite("-server -uses=2");
        let clients = first.invite("-client -uses=2");
        let mut site = Self { name, machines: vec![first], links: vec![link], token };
        for number in 2..=SERVERS {
            let (machine, link) = server(&format!("{name}-{number}"));
            site.machines.push(machine.joined(&servers));
            site.links.push(link);
        }
        for number in 1..=2 {
            site.machines.push(Machine::new(&format!("{name}-client-{number}")).joined(&clients));
        }
        wait("all servers vote", || site.machines[0].has_voters(SERVERS));
        wait("register web", || site.operator().register("web", WEB_ADDRESS));
        site
    }

    /// Returns a long-lived server, with the management token.
    pub(super) fn operator(&self) -> Agent {
        self.machines[SERVER].with_token(&self.token)
    }

    /// Returns a long-lived client agent, with the management token.
    pub(super) fn client(&self) -> Agent {
        self.machines[CLIENT].with_token(&self.token)
    }

    /// Returns all agents with the management token, servers first.
    pub(super) fn agents(&self) -> Vec<Agent> {
        self.machines.iter().map(|machine| self.agent_of(machine)).collect()
    }

    /// Returns the agents that the rounds do not restart.
    pub(super) fn long_lived(&self) -> impl Iterator<Item = &Machine> {
        let numbers = (0..self.machines.len()).filter(|number| !RESTARTED.contains(number));
        numbers.map(|number| &self.machines[number])
    }

    /// Returns the servers that the rounds do not restart.
    pub(super) fn long_lived_servers(&self) -> impl Iterator<Item = &Machine> {
        self.long_lived().take(SERVERS - 1)
    }

    /// Returns the agent of a machine, with the management token.
    pub(super) fn agent_of(&self, machine: &Machine) -> Agent {
        machine.with_token(&self.token)
    }

    /// Drops all traffic on the connections that the servers of `other` open to this datacenter.
    pub(super) fn silence(&self, other: &Self) -> Result<()> {
        let sources: Vec<_> = other.machines[..SERVERS].iter().map(|machine| machine.address.into()).collect();
        self.links.iter().try_for_each(|link| link.silence(&sources))
    }

    pub(super) fn heal(&self) -> Result<()> {
        self.links.iter().try_for_each(Link::heal)
    }

    pub(super) fn restart_all(&mut self) {
        (0..self.machines.len()).for_each(|number| self.restart(number));
    }

    pub(super) fn restart_some(&mut self) {
        RESTARTED.into_iter().for_each(|number| self.restart(number));
    }

    /// Restarts an agent as `docs/operate/upgrade.md` describes.
    fn restart(&mut self, number: usize) {
        let machine = &mut self.machines[number];
        machine.stop();
        machine.start();
        let agent = machine.with_token(&self.token);
        step("the datacenter is healthy after a restart", || agent.run("status -wait=3m"));
    }

    /// Checks that planned restarts and link cuts have raised no alarm in any log.
    pub(super) fn assert_no_false_alarms(&self) {
        let is_alarm = |line: &&str| line.contains("[ERROR]") || line.contains("the DNS token");
        for machine in &self.machines {
            let log = machine.read("log");
            let alarms: Vec<_> = log.lines().filter(is_alarm).take(10).collect();
            assert!(alarms.is_empty(), "{}: {alarms:#?}", machine.name);
        }
    }

    /// Checks that the long-lived servers have truncated their logs. One truncation can take several batches.
    pub(super) fn assert_log_was_compacted(&self) {
        for machine in self.long_lived_servers() {
            let count = step("read a metric", || metric(&self.agent_of(machine), "raft_compactLogs_count"));
            report_measurement(&format!("batches of log entries deleted on {}", machine.name), count, "at least 3");
            assert!(count >= 3.0, "{} has deleted only {count} batches of its log; run for longer", machine.name);
        }
    }
}

/// Returns the value of a metric without labels. `name` is the Prometheus name without `consul_`.
pub(super) fn metric(agent: &Agent, name: &str) -> Result<f64> {
    let text = agent.get("/v1/agent/metrics?format=prometheus")?.text();
    let prefix = format!("consul_{name} ");
    let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
    Ok(value.with_context(|| format!("no metric {name}"))?.parse()?)
}

/// Returns a server whose WAN port is behind a link. Its certificates and its history turn over during the test.
fn server(name: &str) -> (Machine, Link) {
    let machine = Machine::new(name);
    let wan = ForwardedPort { port: machine.wan().port(), datagrams: false };
    let link = step("open a link", || Link::open(Host::loopback().address, machine.address, &[wan]));
    let configuration = json!({
        "advertise_addr_wan": link.address(),
        "auto_encrypt": {"certificate_ttl": "10m"},
        "history_max_bytes": 8 << 20,
        "telemetry": {"prometheus_retention_time": "2h"},
    });
    (machine.configured(&configuration), link)
}
