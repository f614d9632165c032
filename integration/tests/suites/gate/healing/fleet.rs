//! The hosts of one story, the truth about them, and the comparison of their answers with it.

use std::fs;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use tribune_integration::agent::{Agent, READ_ALL, has_header, node_addresses};
use tribune_integration::machine::{MANAGEMENT_FILE, Machine};
use tribune_integration::step::{LIMIT, step, wait};
use tribune_integration::{BlockedPort, ShiftedClock, eventually};

use super::moves::MoveReasons;
use super::readers::{LOCAL_LOOKUPS, time_of_day};
use super::workload::{DB_CLIENT, LOCAL_DB, LOCAL_READERS, READER_POLICY, REMOTE_DB, Workload};

/// The number of servers, and of client hosts. A DNS answer has room for that many addresses.
pub(super) const HOSTS_PER_ROLE: usize = 3;

/// How long an answer may be wrong while `status` says healthy. Gossip needs a part of that to detect a failure.
const UNNOTICED_MAX: Duration = Duration::from_secs(30);

const SERVICE_RULES: &str = r#"service_prefix "" { policy = "write" } node_prefix "" { policy = "read" }"#;

/// The datacenters of a story.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FleetShape {
    OneSite,
    /// For chosen events. It has the default timeouts, so that no dead host disappears merely by being forgotten.
    TwoSites,
    /// The fleet is the primary of two more, and also suffers outages that need root.
    ThreeSites,
}

/// A host that should be a member whenever it runs.
pub(crate) struct FleetHost {
    pub(crate) machine: Machine,
    pub(super) is_running: bool,
    /// `None` if its clock is right.
    pub(super) clock: Option<ShiftedClock>,
    pub(super) workload: Rc<Workload>,
}

/// A datacenter in which each client host runs an instance of `web`.
pub(crate) struct Fleet {
    pub(crate) servers: Vec<FleetHost>,
    pub(crate) clients: Vec<FleetHost>,
    /// Running hosts that were expelled or replaced. They must not affect any answer.
    pub(super) outcasts: Vec<Machine>,
    /// Servers from before a restore that are running again. They must not affect any answer either.
    pub(super) abandoned: Vec<FleetHost>,
    /// Whether a server from before a restore is running, as one of those or as an outcast. `status` rightly names it.
    pub(super) has_former_server: bool,
    /// The datacenter that an operator has drained, which `_all` leaves out.
    pub(crate) drained: Option<&'static str>,
    /// The version of `shop` that its traffic rule prefers.
    pub(super) release: usize,
    pub(super) shape: FleetShape,
    /// The only server of each other datacenter.
    pub(super) sites: Vec<Machine>,
    /// The client host of dc2.
    pub(super) site_client: Option<Machine>,
    pub(crate) workload: Rc<Workload>,
    /// The number of the server that is kept from the WAN, and the rules that do so.
    pub(super) firewall: Option<(usize, Vec<BlockedPort>)>,
    /// Has the file that `retry_join` reads, which stands for a DNS name or a cloud provider, and the backups.
    pub(super) shared: TempDir,
    /// Never started. All hosts have its ports, as in a real fleet.
    pub(super) template: Machine,
    pub(super) management_token: String,
    service_token: String,
    pub(super) story: Vec<String>,
}

impl FleetHost {
    pub(super) fn running(machine: Machine, workload: &Rc<Workload>) -> Self {
        workload.host_starts(&machine);
        Self { machine, is_running: true, clock: None, workload: workload.clone() }
    }

    /// Returns the machine with its agent running, but without the applications, which its successor has.
    pub(super) fn into_outcast(mut self) -> Machine {
        if !self.is_running {
            self.machine.start();
        }
        self.machine
    }

    /// Stops the agent gracefully.
    pub(crate) fn shut_down(&mut self) {
        self.workload.host_stops(&self.machine.name);
        self.machine.stop();
        self.is_running = false;
    }

    pub(crate) fn power_off(&mut self) {
        self.workload.host_stops(&self.machine.name);
        self.machine.kill();
        self.is_running = false;
    }

    pub(crate) fn power_on(&mut self) {
        if !self.is_running {
            let environment = self.clock.as_ref().map(ShiftedClock::environment);
            self.machine.start_with_environment(environment.as_ref().map_or(&[], |variables| variables));
            self.workload.host_starts(&self.machine);
            self.is_running = true;
        }
    }
}

impl Fleet {
    pub(crate) fn start(title: &str, shape: FleetShape) -> Self {
        let mut fleet = Self {
            servers: Vec::new(),
            clients: Vec::new(),
            outcasts: Vec::new(),
            abandoned: Vec::new(),
            has_former_server: false,
            drained: None,
            release: 0,
            shape,
            sites: Vec::new(),
            site_client: None,
            workload: Rc::default(),
            firewall: None,
            shared: TempDir::with_prefix("tribune-healing-").unwrap(),
            template: Machine::new("template"),
            management_token: String::new(),
            service_token: String::new(),
            story: vec![title.to_owned()],
        };
        fleet.publish_servers();
        let first = fleet.new_machine("server-0").initialized();
        fleet.management_token = first.management_token();
        fleet.service_token = step("create a token", || first.operator().create_token("web", SERVICE_RULES)).secret;
        fleet.servers.push(FleetHost::running(first, &fleet.workload));
        fleet.add_servers();
        for number in 0..HOSTS_PER_ROLE {
            let client = fleet.new_client(&format!("client-{number}"), "");
            fleet.clients.push(client);
        }
        let policy = json!({"Name": READER_POLICY, "Rules": READ_ALL});
        step("create a policy", || fleet.operator().ok("PUT", "/v1/acl/policy", &policy));
        fleet.add_versions();
        fleet.workload.add_deployments(&fleet.service_token);
        fleet.workload.add_readers(&fleet.operator(), LOCAL_READERS, &LOCAL_LOOKUPS);
        match shape {
            FleetShape::OneSite => {}
            FleetShape::TwoSites => fleet.add_sites(1),
            FleetShape::ThreeSites => fleet.add_sites(2),
        }
        wait("the new fleet is right", || fleet.check_answers());
        let clients = fleet.clients.iter().map(|client| &client.machine);
        for machine in clients.chain(&fleet.site_client).chain(&fleet.sites) {
            fleet.workload.host_starts(machine);
        }
        if let [second, third] = &fleet.sites[..] {
            let sites = [second, third].map(|site| site.with_token(&fleet.management_token));
            fleet.workload.add_shared_keys(&fleet.operator(), sites);
        }
        fleet.require_current_readers();
        fleet
    }

    pub(crate) fn tell(&mut self, event: String) {
        self.story.push(format!("{} {event}", time_of_day(Instant::now())));
    }

    /// Returns a machine on which days pass in seconds, if it is for a story.
    pub(super) fn new_machine(&self, name: &str) -> Machine {
        let list = format!("exec=cat {}", self.shared.path().join("servers").display());
        let mut machine = Machine::new(name).with_ports_of(&self.template).configured(&json!({"retry_join": [list]}));
        if self.shape != FleetShape::TwoSites {
            machine = machine.configured(&json!({"reconnect_timeout": "12s", "restored_node_timeout": "12s"}));
        }
        let may_fill_disk = self.shape == FleetShape::ThreeSites && name.starts_with("server");
        if may_fill_disk { machine.with_small_disk() } else { machine }
    }

    /// Joins a new client host and registers its instances.
    pub(super) fn new_client(&self, name: &str, flags: &str) -> FleetHost {
        let machine = self.join(name, &format!("-client{flags}"));
        let application = machine.with_token(&self.service_token);
        let service = json!({"Name": "web", "Port": 80});
        wait("register", || application.ok("PUT", "/v1/agent/service/register", &service).map(drop));
        if name == format!("client-{DB_CLIENT}") {
            let service = json!({"Name": "db", "Address": LOCAL_DB});
            wait("register db", || application.ok("PUT", "/v1/agent/service/register", &service).map(drop));
        }
        FleetHost::running(machine, &self.workload)
    }

    /// Joins a new host with an invitation that has these flags.
    pub(crate) fn join(&self, name: &str, flags: &str) -> Machine {
        let mut machine = self.new_machine(name);
        wait("join", || {
            let output = self.operator().run(&format!("invite {flags}"))?;
            machine.join("", output.split(' ').next().unwrap_or_default()).map(drop)
        });
        fs::write(machine.path(MANAGEMENT_FILE), &self.management_token).unwrap();
        machine.start();
        machine
    }

    /// Joins servers until there are enough.
    pub(super) fn add_servers(&mut self) {
        for number in self.servers.len()..HOSTS_PER_ROLE {
            let machine = self.join(&format!("server-{number}"), "-server");
            self.servers.push(FleetHost::running(machine, &self.workload));
        }
        self.publish_servers();
        self.wait_for_servers();
    }

    /// Points `retry_join` at the current servers.
    pub(super) fn publish_servers(&self) {
        let addresses: Vec<String> = self.servers.iter().map(|server| server.machine.address.to_string()).collect();
        fs::write(self.shared.path().join("servers"), addresses.join("\n")).unwrap();
    }

    /// Returns a client with the management token, at the first server.
    pub(crate) fn operator(&self) -> Agent {
        self.servers[0].machine.with_token(&self.management_token)
    }

    /// Waits until exactly the current servers vote and are healthy, as an operator does before touching one.
    pub(crate) fn wait_for_servers(&self) {
        let mut expected: Vec<String> = self.servers.iter().map(|server| server.machine.rpc().to_string()).collect();
        expected.sort();
        wait("all servers vote", || {
            let report = self.operator().get("/v1/operator/autopilot/health")?.json()?;
            let servers = report["Servers"].as_array().context("no servers")?;
            let mut found: Vec<&str> = servers.iter().filter_map(|server| server["Address"].as_str()).collect();
            found.sort_unstable();
            let all_vote = servers.iter().all(|server| server["Voter"] == true && server["Healthy"] == true);
            ensure!(found == expected && all_vote, "{report}");
            self.servers.iter().try_for_each(|server| server.machine.operator().get("/v1/kv/ready").map(drop))
        });
    }

    /// Returns whether the servers list a host as absent, which they then no longer expect.
    pub(super) fn is_absent(&self, name: &str) -> Result<bool> {
        let hosts = self.operator().get("/v1/tribune/hosts")?.json()?;
        Ok(hosts.as_array().into_iter().flatten().any(|host| host["Node"] == name && host["Absent"] == true))
    }

    /// Starts every host that is off, and requires the truth on all of them.
    pub(crate) fn end_faults(&mut self) {
        self.tell("the faults end".to_owned());
        self.firewall = None;
        self.settle();
        self.wait_for_servers();
        self.workload.require_shared_keys();
        wait("status says healthy", || self.says_healthy().map(drop));
        // A host that was off during a restore may have found these, which cannot know that it was cast out later.
        self.abandoned.iter_mut().for_each(FleetHost::power_off);
        for outcast in &self.outcasts {
            let response = step("ask an outcast", || outcast.operator().send("GET", "/v1/kv/ready", &Value::Null));
            assert_ne!(response.status, 200, "{} is served although it is no longer enrolled", outcast.name);
        }
        self.workload.require_no_violations();
    }

    /// Starts every client host, and waits until all answers are right.
    pub(crate) fn settle(&mut self) {
        self.clients.iter_mut().for_each(FleetHost::power_on);
        step("the fleet heals", || self.watch(2 * LIMIT));
        self.require_current_readers();
    }

    /// Requires the truth from the readers too, once the hosts have it. That ends the exceptions for earlier faults.
    fn require_current_readers(&self) {
        // This comes first, so that the deployment replaces whatever a reader has from a provisional catalog.
        let may_be_provisional = self.servers.iter().any(|server| {
            let response = server.machine.with_token(&self.service_token).get("/v1/health/service/app?stale");
            response.and_then(|response| has_header(&response, "x-tribune-provisional", None)).is_err()
        });
        let instances = self.workload.running_instances();
        self.workload.require_deployment(&instances, |_| true);
        self.workload.require_failover(if self.clients[DB_CLIENT].is_running { LOCAL_DB } else { REMOTE_DB });

        let mut oracle = self.workload.oracle();
        oracle.undisturbed = instances.into_iter().collect();
        // A host that is off has yet to replace what was lost of its instance, and may first meet abandoned servers.
        if self.clients.iter().all(|client| client.is_running) {
            oracle.may_be_provisional = may_be_provisional;
            oracle.is_restoring = false;
        }
        if self.clients[DB_CLIENT].is_running {
            oracle.moves = MoveReasons::default();
        }
    }

    /// Returns the report of `status`, unless it has a fault. The return of lost servers excuses no wrong answer.
    pub(super) fn says_healthy(&self) -> Result<String> {
        let report = self.operator().try_run("status -format=json")?.1;
        let status: Value = serde_json::from_str(&report)?;
        let is_excluded = |problem: &Value| problem["Kind"] == "name-conflict" && self.has_former_server;
        let problems = status["Problems"].as_array().context("no list of problems")?;
        ensure!(problems.iter().all(is_excluded), "{problems:?}");
        Ok(report)
    }

    /// Waits a while for the answers to be right. Whether or not they are by then, `status` must have been honest.
    pub(super) fn watch_briefly(&self) {
        if self.watch(UNNOTICED_MAX + Duration::from_secs(5)).is_ok() {
            self.require_current_readers();
        } else {
            // A dead instance may be kept for longer, but that is no reason to miss a new one.
            self.workload.require_deployment(&self.workload.running_instances(), |_| true);
        }
    }

    /// Waits until the answers are right, and panics if `status` hides for too long that they are not.
    fn watch(&self, limit: Duration) -> Result<()> {
        let mut noticed = Instant::now();
        let mut last_error = String::new();
        let outcome = eventually("all answers are right", limit, || {
            let answers = self.check_answers();
            // The list comes second, because a host is not reported anymore once it is absent.
            let report = self.says_healthy();
            let is_missing =
                |host: &&FleetHost| !host.is_running && self.is_absent(&host.machine.name).is_ok_and(|is| !is);
            let missing = self.clients.iter().find(is_missing);
            last_error = match (answers, missing) {
                (Err(error), _) => format!("{error:#}"),
                (Ok(()), Some(host)) if report.is_ok() => format!("{} is off", host.machine.name),
                (Ok(()), _) => return Ok(true),
            };
            if report.is_err() {
                noticed = Instant::now();
            }
            assert!(noticed.elapsed() < UNNOTICED_MAX, "status hides that {last_error}: {report:?}");
            std::thread::sleep(Duration::from_millis(500));
            Ok(false)
        });
        outcome.context(last_error)
    }

    /// Compares DNS and HTTP on every running host with the truth.
    pub(super) fn check_answers(&self) -> Result<()> {
        let running = self.clients.iter().filter(|client| client.is_running);
        let mut instances: Vec<String> = running.map(|client| client.machine.address.to_string()).collect();
        instances.sort();

        let members: Vec<&FleetHost> =
            self.servers.iter().chain(&self.clients).filter(|host| host.is_running).collect();
        let mut nodes: Vec<String> = members.iter().map(|host| host.machine.name.clone()).collect();
        nodes.sort();
        for FleetHost { machine, .. } in members {
            let found = machine.agent().addresses("web.service")?;
            ensure!(found == instances, "DNS on {} has {found:?} instead of {instances:?}", machine.name);
            machine.agent().resolves(&format!("{}.node", machine.name), &[&machine.address.to_string()])?;

            let application = machine.with_token(&self.service_token);
            let mut found = node_addresses(&application.get("/v1/health/service/web?passing")?)?;
            found.sort();
            ensure!(found == instances, "HTTP on {} has {found:?} instead of {instances:?}", machine.name);

            let checks = application.get("/v1/health/state/passing")?.json()?;
            let alive = checks.as_array().into_iter().flatten().filter(|check| check["CheckID"] == "serfHealth");
            let found: Vec<&str> = alive.filter_map(|check| check["Node"].as_str()).collect();
            ensure!(found == nodes, "{} lists {found:?} as alive instead of {nodes:?}", machine.name);
            self.check_view_of_sites(machine)?;
            self.check_release(machine)?;
        }
        self.sites.iter().chain(&self.site_client).try_for_each(|machine| self.check_release(machine))?;
        self.check_view_from_sites(&instances)
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.workload.stop();
        // The logs of the hosts come first, so that the story is what a reader sees last.
        self.servers.clear();
        self.clients.clear();
        self.outcasts.clear();
        self.abandoned.clear();
        self.sites.clear();
        self.site_client = None;
        // Another failure may have ended the story before these were reported.
        let violations = std::mem::take(&mut self.workload.oracle().violations);
        for violation in violations.values() {
            eprintln!("wrong answer in {}: {violation}", self.story[0]);
        }
        let outcome = if std::thread::panicking() { "FAILED" } else { "passed" };
        eprintln!("{outcome}: {}", self.story.join("; "));
    }
}
