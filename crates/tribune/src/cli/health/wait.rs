//! `tribune health -wait`: waits until the servers answer with every selected instance of a service.
//!
//! One healthy instance proves nothing in a rolling deployment, so all selected ones must be served. A result in the
//! catalog can be that of a process that has since been restarted, so the agent's own checks are probed again.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use futures::StreamExt;
use futures::future::join_all;
use tribune_api::GoDuration;
use tribune_client::health::{self, HealthCheck, HealthEntry};
use tribune_client::{ApiQueryResponse, Client, Error, agent, catalog};

use super::agent_place::{read_agent_node, refuse_unknown_datacenter};
use super::{ServiceVerdict, instances};
use crate::cli::connection::{ScopeArguments, block_on};
use crate::cli::output::{CommandResult, OutputFormat, error_text, request_failed};
use crate::cli::transfer_progress::{start_waiting, waiting_line};

/// The value of `-node` that stands for the agent's node, as in `?near`.
const OWN_NODE: &str = "_agent";

/// Pause after an error, or after a probe that contradicts the catalog.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The instances to wait for.
#[derive(Debug)]
pub(super) struct AwaitedInstances<'a> {
    pub(super) service: &'a str,
    pub(super) node: Option<String>,
    pub(super) id: Option<&'a str>,
}

/// What the command has learned last.
enum LatestHealth {
    /// The reason why the servers have not told.
    Unknown(String),
    Known {
        selected: Vec<HealthEntry>,
        /// How many instances of the service are served, selected or not.
        served: usize,
    },
    /// The ID of an instance that the agent has, but the catalog does not.
    Unsynced(String),
}

/// Why an attempt has ended early.
enum WaitObstacle {
    Request(Error),
    /// The token may not see all selected instances, which waiting does not change.
    Hidden,
}

impl From<Error> for WaitObstacle {
    fn from(error: Error) -> Self {
        Self::Request(error)
    }
}

struct HealthWait<'a> {
    client: Client,
    scope: &'a ScopeArguments,
    awaited: AwaitedInstances<'a>,
    latest: LatestHealth,
}

/// Prints the instances once they are served, or with their causes when the time is up.
pub(super) fn wait_until_served(
    awaited: AwaitedInstances<'_>,
    limit: Duration,
    format: &OutputFormat,
    scope: &ScopeArguments,
) -> CommandResult {
    let latest = LatestHealth::Unknown("no server has responded".to_owned());
    let mut wait = HealthWait { client: scope.connection.build_client()?, scope, awaited, latest };
    let is_served = block_on(async {
        refuse_unknown_datacenter(&wait.client, scope.datacenter()).await?;
        let line = waiting_line("Waiting until the instances are served");
        start_waiting(&line);
        match tokio::time::timeout(limit, wait.follow()).await {
            Ok(outcome) => outcome.map(|()| true),
            Err(_) => Ok(false),
        }
    })?;

    let limit = GoDuration::from(limit);
    let subject = wait.awaited.describe();
    let (selected, served) = match wait.latest {
        LatestHealth::Known { selected, served } => (selected, served),
        LatestHealth::Unknown(reason) => bail!("The health of {subject} is unknown after {limit}: {reason}"),
        LatestHealth::Unsynced(id) => {
            eprintln!("After {limit}, the agent has not brought {id:?} into the catalog. See tribune status.");
            return Ok(ServiceVerdict::Degraded.exit_code());
        }
    };
    let late = selected.iter().filter(|entry| !is_in_answers(entry)).count();
    let total = selected.len();
    if total > 0 {
        instances::print_entries(selected, &[], false, format, scope)?;
    }
    if is_served {
        return Ok(ExitCode::SUCCESS);
    }

    if total == 0 {
        eprintln!("After {limit}, no instance of {subject} is registered. See tribune catalog services.");
    } else if late == 0 {
        eprintln!("After {limit}, the agent has not finished probing the checks of {subject} again.");
    } else {
        eprintln!("After {limit}, {late} of {total} instances of {subject} are not served.");
    }
    if late > 0 && late < total {
        eprintln!("To wait for only some of them, pass -node or -instance.");
    }
    Ok(if served == 0 { ServiceVerdict::Down } else { ServiceVerdict::Degraded }.exit_code())
}

impl HealthWait<'_> {
    /// Returns once the instances are served. Outlasts a restart of the agent and an outage of the servers.
    async fn follow(&mut self) -> anyhow::Result<()> {
        loop {
            match self.attempt().await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(WaitObstacle::Request(error @ (Error::Unavailable { .. } | Error::OutcomeUnknown(_)))) => {
                    self.latest = LatestHealth::Unknown(error_text(&error));
                }
                Err(WaitObstacle::Request(error)) => {
                    return Err(request_failed(&format!("Error waiting for {}", self.awaited.describe()), &error));
                }
                Err(WaitObstacle::Hidden) => {
                    let service = self.awaited.service;
                    bail!("The token may not read all instances of {service}. Give it node:read, or pass -node.");
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Blocks until the catalog serves the instances. Returns whether the agent agrees.
    async fn attempt(&mut self) -> Result<bool, WaitObstacle> {
        if self.awaited.node.as_deref() == Some(OWN_NODE) {
            self.awaited.node = Some(read_agent_node(&self.client).await?);
        }
        // A default read is answered from the agent's cache in an outage.
        let query = self.scope.apply_to(health::service(self.awaited.service));
        let mut changes = self.client.watch(if self.scope.stale { query } else { query.consistent() });
        while let Some(change) = changes.next().await {
            let response = change?;
            if response.cache_age.is_some() {
                self.latest = LatestHealth::Unknown("no server has confirmed the cached response".to_owned());
                break;
            }
            self.require_visible(&response).await?;

            let served = response.value.iter().filter(|entry| is_in_answers(entry)).count();
            let mut selected = response.value;
            selected.retain(|entry| self.awaited.selects(&entry.node.node, &entry.service.id));
            self.latest = LatestHealth::Known { selected: selected.clone(), served };
            if !selected.is_empty() && selected.iter().all(is_in_answers) {
                return Ok(self.ask_agent(selected, served).await?);
            }
        }
        Ok(false)
    }

    async fn require_visible(&self, response: &ApiQueryResponse<Vec<HealthEntry>>) -> Result<(), WaitObstacle> {
        if !response.is_filtered {
            return Ok(());
        }
        if let Some(node) = &self.awaited.node {
            // This is refused if the node is among the hidden ones.
            self.client.query(&self.scope.apply_to(catalog::node(node))).await?;
            return Ok(());
        }
        let has_named = |id| response.value.iter().any(|entry| entry.service.id.eq_ignore_ascii_case(id));
        if self.awaited.id.is_some_and(has_named) { Ok(()) } else { Err(WaitObstacle::Hidden) }
    }

    /// Returns whether the selected instances on the agent's own node are in the catalog, and pass a new probe.
    async fn ask_agent(&mut self, mut selected: Vec<HealthEntry>, served: usize) -> Result<bool, Error> {
        let checks = self.client.query(&agent::checks()).await?.value;
        let is_awaited = |check: &&HealthCheck| {
            check.service_name.eq_ignore_ascii_case(self.awaited.service)
                && self.awaited.selects(&check.node, &check.service_id)
        };
        let mut probes = Vec::new();
        for check in checks.values().filter(is_awaited) {
            if let Some(at) = selected.iter().position(|entry| belongs_to(check, entry)) {
                let client = &self.client;
                probes.push(async move { (at, check, fails_now(client, check).await) });
            } else if self.scope.datacenter().is_none() {
                self.latest = LatestHealth::Unsynced(check.service_id.clone());
                return Ok(false);
            }
        }

        for (at, check, fails) in join_all(probes).await {
            if fails? {
                let output = "a new probe has failed".to_owned();
                selected[at].checks.push(HealthCheck { status: "critical".to_owned(), output, ..check.clone() });
            }
        }
        let agrees = selected.iter().all(is_in_answers);
        self.latest = LatestHealth::Known { selected, served };
        Ok(agrees)
    }
}

impl AwaitedInstances<'_> {
    fn selects(&self, node: &str, id: &str) -> bool {
        self.node.as_ref().is_none_or(|wanted| wanted.eq_ignore_ascii_case(node))
            && self.id.is_none_or(|wanted| wanted.eq_ignore_ascii_case(id))
    }

    fn describe(&self) -> String {
        let id = self.id.map(|id| format!(" with ID {id:?}")).unwrap_or_default();
        let node = self.node.as_ref().map(|node| format!(" on node {node:?}")).unwrap_or_default();
        format!("{}{id}{node}", self.service)
    }
}

/// An instance with a warning is still in the answers of DNS.
fn is_in_answers(entry: &HealthEntry) -> bool {
    entry.checks.iter().all(|check| check.status != "critical")
}

fn belongs_to(check: &HealthCheck, entry: &HealthEntry) -> bool {
    check.node.eq_ignore_ascii_case(&entry.node.node) && check.service_id.eq_ignore_ascii_case(&entry.service.id)
}

/// Returns whether one of the agent's checks fails now, whatever its last result was.
async fn fails_now(client: &Client, check: &HealthCheck) -> Result<bool, Error> {
    if check.status == "critical" {
        return Ok(true);
    }
    if ["ttl", "alias"].contains(&check.kind.as_str()) {
        return Ok(false);
    }
    let reason = match client.probe_check(&check.check_id).await {
        Ok(Some(status)) => return Ok(status == "critical"),
        Err(Error::Refused { status: 403, .. }) => "the token lacks service:write",
        Ok(None) | Err(Error::Refused { status: 404, .. }) => "the agent cannot do that",
        Err(error) => return Err(error),
    };
    eprintln!("Check {:?} was not probed again, because {reason}. Its last result counts.", check.check_id);
    Ok(false)
}
