//! `tribune maint -enable -drain`: takes instances out of service, and returns when they can be stopped.
//!
//! ```text
//!   is it the last? ─▶ enable ─▶ confirm ─▶ wait for the TTL and the drain time ─▶ confirm ─▶ mark as a drain
//! ```
//!
//! Each confirmation asks the leader, and withdraws the maintenance if another drain or a failure has made the target
//! the last healthy instance. The mark comes last, because it makes the agent discard the results of the checks when
//! maintenance ends, which would keep a withdrawn instance out for longer.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tribune_agent::{DRAIN_MARKER, is_drain};
use tribune_api::GoDuration;
use tribune_api::failure_cause::maintenance_reason;
use tribune_client::maintenance::MaintenanceParameters;
use tribune_client::{Client, Error, agent};
use tribune_core::dns::ServiceTtls;

use super::cover::{DrainTarget, ServiceCover};
use super::drain_view::DrainView;
use super::{MaintArguments, UNCONFIRMED};
use crate::cli::connection::block_on;
use crate::cli::health::{read_agent_node, refuse_unknown_datacenter};
use crate::cli::output::{CommandResult, error_text, request_failed};
use crate::cli::transfer_progress::{start_waiting, waiting_line};
use crate::signals::HandledSignals;

/// Time allowed for each step that needs the servers, without `-timeout`. It covers several elections.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause between two reads of a state that is about to change.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// What the command has changed so far.
#[derive(Debug, Clone, Copy)]
enum DrainState {
    Unchanged,
    /// A change was sent, and the servers have not confirmed it.
    Unconfirmed,
    InMaintenance,
    Withdrawn,
}

/// What happens if the target turns out to be the last healthy instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LastInstanceRule {
    Withdraw,
    Proceed,
}

struct InstanceDrain<'a> {
    arguments: &'a MaintArguments,
    client: Client,
    target: DrainTarget,
    timeout: Duration,
    state: Cell<DrainState>,
}

/// Drains the target of `arguments`, and then waits for `pause`.
pub(super) fn run(arguments: &MaintArguments, pause: Duration) -> CommandResult {
    let client = arguments.connection.build_client()?;
    let limit = arguments.timeout.unwrap_or(DEFAULT_TIMEOUT);
    block_on(async {
        refuse_unknown_datacenter(&client, arguments.datacenter.as_deref().filter(|name| !name.is_empty())).await?;
        let node = match &arguments.node {
            Some(node) => node.clone(),
            None => {
                let failure = "Error reading the name of the agent's node (-node skips that)";
                let read = timeout(limit, read_agent_node(&client)).await;
                let read = read.map_err(|_| anyhow!("{failure}: the agent does not respond"))?;
                read.map_err(|error| request_failed(failure, &error))?
            }
        };
        let target = DrainTarget { node, id: arguments.service.clone() };
        let drain =
            InstanceDrain { arguments, client, target, timeout: limit, state: Cell::new(DrainState::Unchanged) };
        drain.run_to_end(pause).await.map_err(|error| anyhow!("{error:#}\n{}", drain.describe_state()))?;
        Ok(ExitCode::SUCCESS)
    })
}

impl InstanceDrain<'_> {
    async fn run_to_end(&self, pause: Duration) -> anyhow::Result<()> {
        let before = self.read_until(|_| true).await?;
        let rule = self.obtain_consent(&before)?;
        // Only now, because a handler would keep Ctrl-C from ending the question.
        let mut stop = HandledSignals::for_termination()?;
        tokio::select! {
            outcome = self.take_out(&before, rule, pause) => outcome,
            _ = stop.next() => bail!("The drain was interrupted."),
        }
    }

    /// Warns if the target may be the last healthy instance. A person can then agree, and a script needs `-force`.
    fn obtain_consent(&self, before: &DrainView) -> anyhow::Result<LastInstanceRule> {
        if before.maintenance.is_some() {
            self.state.set(DrainState::InMaintenance);
            return Ok(LastInstanceRule::Proceed);
        }
        let subject = self.subject();
        if let Some(services) = before.uncovered() {
            eprintln!("Warning: draining {subject} takes the last healthy instance of {services}.");
        } else if before.has_hidden {
            eprintln!("Warning: the token may not read all services of {subject}, which may be their last instance.");
        } else if !self.arguments.force {
            return Ok(LastInstanceRule::Withdraw);
        }
        ensure!(
            self.arguments.force || crate::cli::output::confirm("Drain it anyway?")?,
            "To drain it anyway, pass -force."
        );
        Ok(LastInstanceRule::Proceed)
    }

    async fn take_out(&self, before: &DrainView, rule: LastInstanceRule, pause: Duration) -> anyhow::Result<()> {
        let subject = self.subject();
        if before.maintenance.is_none() {
            self.state.set(DrainState::Unconfirmed);
            self.set_maintenance(Some(&self.arguments.reason)).await?;
        }
        let since = self.confirm(rule).await?.create_index;

        let ttl = self.read_dns_ttl(before).await;
        let for_caches = GoDuration::from(ttl);
        let for_caches = if ttl.is_zero() { String::new() } else { format!("{for_caches} for DNS caches, and ") };
        println!("The servers no longer answer with {subject}. Waiting {for_caches}{}.", GoDuration::from(pause));
        let line = waiting_line("Draining");
        start_waiting(&line);
        sleep(ttl + pause).await;
        drop(line);

        let check = self.confirm(rule).await?;
        ensure!(check.create_index == since, "Somebody disabled the maintenance for a part of the time.");
        self.mark_as_drain(maintenance_reason(&check.notes)).await?;
        println!("Drained {subject}.");
        Ok(())
    }

    /// Returns the maintenance check once the leader has it, and the service is left with a healthy instance.
    async fn confirm(&self, rule: LastInstanceRule) -> anyhow::Result<agent::HealthCheck> {
        let is_guarded = rule == LastInstanceRule::Withdraw;
        let is_settled = |view: &DrainView| {
            let awaits_other = is_guarded && view.has(ServiceCover::Contested) && !view.has(ServiceCover::Last);
            view.maintenance.is_some() && !awaits_other
        };
        let view = self.read_until(is_settled).await?;
        let uncovered = view.uncovered();
        let Some(check) = view.maintenance else {
            self.state.set(DrainState::Unconfirmed);
            bail!("The servers do not have {} in maintenance. See tribune status.", self.subject());
        };
        self.state.set(DrainState::InMaintenance);
        if is_guarded && let Some(services) = uncovered {
            eprintln!("Warning: the other instances of {services} have left service meanwhile.");
            self.state.set(DrainState::Unconfirmed);
            self.set_maintenance(None).await?;
            self.state.set(DrainState::Withdrawn);
            bail!("Try again when another instance is healthy, or pass -force.");
        }
        Ok(check)
    }

    /// Reads the target until `is_final` holds. When the time is up, returns the last view or the last error.
    async fn read_until(&self, is_final: impl Fn(&DrainView) -> bool) -> anyhow::Result<DrainView> {
        let line = waiting_line("Asking the servers");
        start_waiting(&line);
        let deadline = Instant::now() + self.timeout;
        let unanswered = format!("No leader has responded within {}", GoDuration::from(self.timeout));
        let mut latest = Err(anyhow!("{unanswered}. See tribune status."));
        while Instant::now() < deadline {
            let read = DrainView::read(&self.client, &self.target, self.arguments.datacenter.as_deref());
            let Ok(read) = timeout_at(deadline, read).await else { break };
            latest = match read {
                Ok(Some(view)) if is_final(&view) => return Ok(view),
                Ok(Some(view)) => Ok(view),
                Ok(None) => bail!("The catalog does not have {}, or the token may not read it.", self.subject()),
                Err(error @ Error::Unavailable { .. }) => Err(anyhow!("{unanswered}: {}", error_text(&error))),
                Err(error) => return Err(request_failed(&format!("Error reading {}", self.subject()), &error)),
            };
            sleep(RETRY_PAUSE).await;
        }
        latest
    }

    /// Enables maintenance with a reason, or disables it. Returns whether the node's agent has the change.
    async fn set_maintenance(&self, reason: Option<&str>) -> anyhow::Result<bool> {
        let service_id = self.target.id.as_deref();
        let request = async {
            match (&self.arguments.node, service_id) {
                (Some(node), _) => {
                    let enable = reason.is_some();
                    let change = MaintenanceParameters { node, service_id, enable, reason: reason.unwrap_or_default() };
                    let outcome = self.client.set_maintenance(change, self.arguments.datacenter.as_deref()).await;
                    outcome.map(|outcome| outcome.confirmed)
                }
                (None, Some(id)) => self.client.set_service_maintenance(id, reason).await.map(|()| true),
                (None, None) => self.client.set_node_maintenance(reason).await.map(|()| true),
            }
        };
        let failure = if reason.is_some() { "Error enabling maintenance" } else { "Error disabling maintenance" };
        let Ok(outcome) = timeout(self.timeout, request).await else {
            bail!("{failure}: no response within {}", GoDuration::from(self.timeout));
        };
        if let (Err(Error::Refused { status: 400..=404, .. }), DrainState::Unconfirmed) = (&outcome, self.state.get()) {
            self.state.set(if reason.is_some() { DrainState::Unchanged } else { DrainState::InMaintenance });
        }
        outcome.map_err(|error| request_failed(failure, &error))
    }

    async fn mark_as_drain(&self, reason: &str) -> anyhow::Result<()> {
        let marked = if is_drain(reason) { reason.to_owned() } else { format!("{reason} {DRAIN_MARKER}") };
        if !self.set_maintenance(Some(marked.trim_start())).await? {
            eprint!("{UNCONFIRMED}");
        }
        // An agent of version 0.1 keeps the first reason. This warning ends with its support.
        if !is_drain(&self.confirm(LastInstanceRule::Proceed).await?.notes) {
            eprintln!("Warning: the agent has not recorded the drain. Disable it only when the application is ready.");
        }
        Ok(())
    }

    /// Returns how long resolvers may keep an answer with the target, according to this agent's settings.
    async fn read_dns_ttl(&self, view: &DrainView) -> Duration {
        let Some(ttls) = timeout(self.timeout, read_service_ttls(&self.client)).await.ok().flatten() else {
            eprintln!("The agent has not told its dns_config.service_ttl (that needs agent:read), so 0s is assumed.");
            return Duration::ZERO;
        };
        let longest = view.covers.iter().map(|(service, _)| ttls.ttl_of(service)).max();
        Duration::from_secs(longest.unwrap_or_default().into())
    }

    fn subject(&self) -> String {
        match &self.target.id {
            Some(id) => format!("{id:?} on node {:?}", self.target.node),
            None => format!("node {:?}", self.target.node),
        }
    }

    fn describe_state(&self) -> String {
        let MaintArguments { node, datacenter, .. } = self.arguments;
        let flags = [("datacenter", datacenter), ("node", node), ("service", &self.target.id)];
        let flags = flags.into_iter().filter_map(|(flag, value)| Some(format!(" -{flag}={}", value.as_ref()?)));
        let next = format!("Repeat the command, or undo it with: tribune maint -disable{}", flags.collect::<String>());
        match self.state.get() {
            DrainState::Unchanged => "Nothing was changed.".to_owned(),
            DrainState::Unconfirmed => format!("Maintenance may be enabled, and traffic may still arrive. {next}"),
            DrainState::InMaintenance => format!("Maintenance stays enabled, but traffic may still arrive. {next}"),
            DrainState::Withdrawn => "Maintenance was disabled again.".to_owned(),
        }
    }
}

async fn read_service_ttls(client: &Client) -> Option<ServiceTtls> {
    let configured = client.query(&agent::info()).await.ok()?.value.debug_config.remove("DNSServiceTTL")?;
    let configured: BTreeMap<String, String> = serde_json::from_value(configured).ok()?;
    let in_seconds = |(name, text): (String, String)| {
        let ttl = text.parse::<GoDuration>().ok()?.to_positive_duration().unwrap_or_default();
        Some((name, u32::try_from(ttl.as_secs()).ok()?))
    };
    configured.into_iter().map(in_seconds).collect()
}
