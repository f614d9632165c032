//! The running demo: its agents, instances and WAN link, and the latest view of them. They are all stopped together.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};

use super::certificates;
use super::configuration;
use super::dir::DemoDir;
use super::instance::DemoInstance;
use super::link::DemoLink;
use super::plan::{DATACENTERS, DemoPlan, PlannedNode};
use super::ports::{DemoClaim, free_address};
use super::process::AgentProcess;
use super::screen::{Screen, format_list};
use super::view::DemoView;

/// Interval between view refreshes.
const TICK: Duration = Duration::from_millis(100);
/// Number of log lines shown for a failed agent.
const LOG_LINES: usize = 12;

/// Owns everything that runs. Dropping it kills everything and removes the directory. Call [`RunningDemo::stop_agents`]
/// for a graceful shutdown.
#[derive(Debug)]
pub(super) struct RunningDemo {
    pub(super) plan: DemoPlan,
    pub(super) screen: Screen,
    pub(super) view: DemoView,
    pub(super) link: DemoLink,
    pub(super) instances: Vec<DemoInstance>,
    /// Whether to print the changes between views.
    pub(super) shows_events: bool,
    /// The unexpected results so far.
    pub(super) problems: Vec<String>,
    pub(super) started_at: Instant,
    processes: Vec<AgentProcess>,
    /// Declared last so that they are dropped last, because agents use both until they exit.
    _dir: DemoDir,
    _claim: DemoClaim,
}

impl RunningDemo {
    /// Sets up and starts everything, without waiting for readiness.
    pub(super) async fn start(servers: u8, mut screen: Screen) -> anyhow::Result<Self> {
        let started_at = Instant::now();
        let claim = DemoClaim::take().context("failed to allocate ports for the demo's agents")?;
        let plan = DemoPlan::new(claim.number, servers, free_address)
            .context("failed to allocate ports for the demo's agents")?;
        let names: Vec<&str> = plan.nodes.iter().map(|node| node.name.as_str()).collect();
        screen.done("starting", &format!("agents {}", format_list(&names)), None);

        let dir = DemoDir::new().context("failed to create the demo's temporary directory")?;
        certificates::create(&plan, dir.path())?;
        let mut instances = Vec::new();
        for node in &plan.nodes {
            for planned in &node.instances {
                let mut instance = DemoInstance::new(&planned.id, node.datacenter, planned.address);
                let started = instance.start().await;
                started.with_context(|| format!("{} cannot listen on {}", planned.id, planned.address))?;
                instances.push(instance);
            }
        }

        let link = DemoLink::open(&plan).await.context("failed to set up the link between the datacenters")?;
        let mut processes = Vec::new();
        for node in &plan.nodes {
            let home = dir.path().join(&node.name);
            std::fs::create_dir(&home)?;
            let configuration = configuration::for_node(&plan, node, dir.path());
            let mut process = AgentProcess::new(&node.name, &home, &configuration)?;
            process.start().with_context(|| format!("failed to start agent {}", node.name))?;
            processes.push(process);
        }

        let view = DemoView::default();
        let problems = Vec::new();
        Ok(Self {
            plan,
            screen,
            view,
            link,
            instances,
            shows_events: false,
            problems,
            started_at,
            processes,
            _dir: dir,
            _claim: claim,
        })
    }

    /// Returns the first running server of the first datacenter. Normally that is the one whose ports are shown.
    pub(super) fn first_running_node(&self) -> &PlannedNode {
        let mut nodes = self.plan.servers(DATACENTERS[0]);
        nodes.find(|node| self.is_running(&node.name)).unwrap_or(&self.plan.nodes[0])
    }

    /// Returns the process of a server.
    pub(super) fn process(&mut self, name: &str) -> anyhow::Result<&mut AgentProcess> {
        let found = self.processes.iter_mut().find(|process| process.name == name);
        found.with_context(|| format!("unknown server {name}"))
    }

    fn is_running(&self, name: &str) -> bool {
        self.processes.iter().any(|process| process.name == name && process.is_running())
    }

    /// Refreshes the view and prints the changes. Fails if an agent has exited unexpectedly.
    pub(super) async fn refresh_view(&mut self) -> anyhow::Result<()> {
        if self.screen.is_unread() {
            bail!("standard output was closed");
        }
        for number in 0..self.processes.len() {
            if let Some(status) = self.processes[number].try_exit_status() {
                let name = self.processes[number].name.clone();
                self.show_log(number);
                bail!("agent {name} exited unexpectedly ({status}); see the end of its log above");
            }
        }

        let view = DemoView::query_agents(&self.plan, |name| self.is_running(name)).await;
        let before = std::mem::replace(&mut self.view, view);
        if self.shows_events {
            for line in self.view.changes_since(&before) {
                self.screen.event(&line);
            }
        }
        Ok(())
    }

    /// Refreshes the view until `condition` holds. Returns the elapsed time, or `None` if `limit` is reached first.
    pub(super) async fn wait_until(
        &mut self,
        description: &str,
        limit: Duration,
        condition: impl Fn(&DemoPlan, &DemoView) -> bool,
    ) -> anyhow::Result<Option<Duration>> {
        let started_at = Instant::now();
        loop {
            let next = tokio::time::Instant::now() + TICK;
            self.refresh_view().await?;
            if condition(&self.plan, &self.view) {
                return Ok(Some(started_at.elapsed()));
            }
            if started_at.elapsed() > limit {
                return Ok(None);
            }
            self.screen.waiting(description, started_at.elapsed());
            tokio::time::sleep_until(next).await;
        }
    }

    /// Refreshes the view until the future is dropped or a refresh fails.
    pub(super) async fn keep_refreshing(&mut self) -> anyhow::Result<()> {
        loop {
            self.refresh_view().await?;
            tokio::time::sleep(TICK).await;
        }
    }

    /// Prints a result, and records it as a problem unless `is_right`.
    pub(super) fn report_result(&mut self, is_right: bool, subject: &str, text: &str, took: Option<Duration>) {
        if is_right {
            self.screen.done(subject, text, took);
        } else {
            self.screen.problem(subject, text);
            self.problems.push(format!("{subject}: {text}"));
        }
    }

    /// Prints the end of every agent's log to help diagnose a failure.
    pub(super) fn show_logs(&mut self) {
        (0..self.processes.len()).for_each(|number| self.show_log(number));
    }

    fn show_log(&mut self, number: usize) {
        let process = &self.processes[number];
        self.screen.heading(&format!("Last log lines of {}", process.name));
        let lines = process.last_lines(LOG_LINES).unwrap_or_else(|error| vec![error.to_string()]);
        self.screen.text(&lines.join("\n"));
    }

    /// Stops all agents gracefully and concurrently.
    pub(super) async fn stop_agents(mut self) {
        self.processes.iter().for_each(AgentProcess::request_stop);
        for process in &mut self.processes {
            process.wait_or_kill().await;
        }
    }
}
