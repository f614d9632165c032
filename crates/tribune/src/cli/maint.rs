//! `tribune maint`: controls maintenance mode for a node or service.

mod cover;
mod drain;
mod drain_view;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{bail, ensure};
use tribune_api::GoDuration;
use tribune_client::Client;
use tribune_client::agent::{self, HealthCheck};
use tribune_client::maintenance::MaintenanceParameters;

use super::connection::ConnectionArguments;
use super::health::parse_positive_duration;
use super::output::{CommandResult, OutputFormat, replace_controls, succeed_with, succeed_with_json};

/// ID of the node maintenance check.
const NODE_CHECK: &str = "_node_maintenance";
/// ID prefix of service maintenance checks.
const SERVICE_CHECK: &str = "_service_maintenance:";
/// The note for a change that the node's agent has not adopted yet.
const UNCONFIRMED: &str = "The change is in effect for discovery, but the node's agent has not confirmed it yet.\n";

/// Enables or disables maintenance mode for a node or one of its services. Without flags, lists what is in maintenance
/// on the agent's node.
#[derive(Debug, clap::Args)]
pub(super) struct MaintArguments {
    /// Enables maintenance mode.
    #[arg(long)]
    enable: bool,
    /// Disables maintenance mode.
    #[arg(long)]
    disable: bool,
    /// Reason for the maintenance, shown to other users.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    reason: String,
    /// ID of the service. Defaults to the whole node.
    #[arg(long, value_name = "ID")]
    service: Option<String>,
    /// Name of the node, which may be any node in the catalog. Defaults to the agent's.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    node: Option<String>,
    /// Datacenter of the node. Requires -node, and defaults to the agent's.
    #[arg(long, value_name = "NAME")]
    datacenter: Option<String>,
    /// With -enable, returns once the servers no longer answer with the instance, and its DNS TTL and this time have
    /// passed. After -disable, the instance is then served only when its checks have passed again.
    #[arg(long, value_name = "DURATION", value_parser = parse_drain_time)]
    drain: Option<Duration>,
    /// Lets -drain take the last healthy instance of a service. Otherwise it asks at a terminal, and fails elsewhere.
    #[arg(long)]
    force: bool,
    /// Maximum wait of -drain for each confirmation by the servers. Defaults to 30s.
    #[arg(long, value_name = "DURATION", value_parser = parse_positive_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &MaintArguments) -> CommandResult {
    validate(arguments)?;
    let MaintArguments { enable, disable, .. } = *arguments;
    if (enable || disable) && arguments.node.is_none() {
        arguments.connection.require_chosen_agent()?;
    }
    if let Some(pause) = arguments.drain {
        arguments.format.require_text("without -enable and -disable")?;
        return drain::run(arguments, pause);
    }
    if let Some(node) = &arguments.node {
        return change_through_servers(arguments, node);
    }

    let connection = &arguments.connection;
    if !enable && !disable {
        let node = connection.query("Error querying Consul agent", agent::info())?.config.node_name;
        let checks = connection.query("Error getting checks", agent::checks())?;
        if arguments.format.is_json() {
            return succeed_with_json(&list_as_json(&node, &checks));
        }
        return succeed_with(format_maintenance(&node, &checks));
    }

    arguments.format.require_text("without -enable and -disable")?;
    let reason = enable.then_some(arguments.reason.as_str());
    let (action, state) = if enable { ("enabling", "enabled") } else { ("disabling", "disabled") };
    let service = arguments.service.as_deref().unwrap_or_default();
    if service.is_empty() {
        let failure = format!("Error {action} node maintenance");
        connection.send(&failure, async |client| client.set_node_maintenance(reason).await)?;
        return succeed_with(format!("Node maintenance is now {state}\n"));
    }

    let failure = format!("Error {action} service maintenance");
    connection.send(&failure, async |client| client.set_service_maintenance(service, reason).await)?;
    succeed_with(format!("Service maintenance is now {state} for {service:?}\n"))
}

fn validate(arguments: &MaintArguments) -> anyhow::Result<()> {
    let MaintArguments { enable, disable, force, drain, timeout, .. } = *arguments;
    ensure!(!(enable && disable), "Only one of -enable or -disable may be provided");
    ensure!(enable || arguments.reason.is_empty(), "Reason may only be provided with -enable");
    let service = arguments.service.as_deref();
    ensure!(enable || disable || service.is_none_or(str::is_empty), "Service requires either -enable or -disable");
    // An unset shell variable must not take the whole node. Plain maintenance accepts it, as Consul's does.
    ensure!(
        drain.is_none() || service != Some(""),
        "-service is empty: name an instance, or omit it for the whole node"
    );
    ensure!(arguments.node.is_some() || arguments.datacenter.is_none(), "Datacenter may only be provided with -node");
    ensure!(enable || drain.is_none(), "-drain may only be provided with -enable");
    ensure!(drain.is_some() || (!force && timeout.is_none()), "-force and -timeout may only be provided with -drain");
    Ok(())
}

fn parse_drain_time(text: &str) -> Result<Duration, String> {
    if text.parse() == Ok(GoDuration(0)) { Ok(Duration::ZERO) } else { parse_positive_duration(text) }
}

fn change_through_servers(arguments: &MaintArguments, node: &str) -> CommandResult {
    let MaintArguments { enable, disable, .. } = *arguments;
    if !enable && !disable {
        bail!("Node requires either -enable or -disable");
    }
    let service_id = arguments.service.as_deref().filter(|id| !id.is_empty());
    let change = MaintenanceParameters { node, service_id, enable, reason: &arguments.reason };
    let (action, state) = if enable { ("enabling", "enabled") } else { ("disabling", "disabled") };
    let send = async |client: Client| client.set_maintenance(change, arguments.datacenter.as_deref()).await;
    let outcome = arguments.connection.send(&format!("Error {action} maintenance"), send)?;
    let done = match service_id {
        Some(id) => format!("Service maintenance is now {state} for {id:?} on node {node:?}\n"),
        None => format!("Node maintenance is now {state} for {node:?}\n"),
    };
    succeed_with(if outcome.confirmed { done } else { done + UNCONFIRMED })
}

fn list_as_json(node: &str, checks: &BTreeMap<String, HealthCheck>) -> Vec<serde_json::Value> {
    let checks = checks.iter().filter(|(id, _)| tribune_api::failure_cause::is_maintenance_check(id));
    checks.map(|(_, it)| serde_json::json!({"Node": node, "ServiceID": it.service_id, "Reason": it.notes})).collect()
}

fn format_maintenance(node: &str, checks: &BTreeMap<String, HealthCheck>) -> String {
    let block = |(id, check): (&String, &HealthCheck)| {
        let reason = replace_controls(&check.notes);
        if id == NODE_CHECK {
            Some(format!("Node:\n  Name:   {node}\n  Reason: {reason}\n\n"))
        } else if id.starts_with(SERVICE_CHECK) {
            Some(format!("Service:\n  ID:     {}\n  Reason: {reason}\n\n", replace_controls(&check.service_id)))
        } else {
            None
        }
    };
    checks.iter().filter_map(block).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_maintenance_is_shown() {
        let check = |service: &str, notes: &str| HealthCheck {
            service_id: service.into(),
            notes: notes.into(),
            ..HealthCheck::default()
        };
        let checks = BTreeMap::from([
            ("service:web".to_owned(), check("web", "")),
            ("_service_maintenance:web".to_owned(), check("web", "upgrade")),
            ("_node_maintenance".to_owned(), check("", "new disk")),
        ]);

        let expected = "\
Node:
  Name:   alpha
  Reason: new disk

Service:
  ID:     web
  Reason: upgrade

";
        assert_eq!(format_maintenance("alpha", &checks), expected);
        assert_eq!(format_maintenance("alpha", &BTreeMap::new()), "");
    }
}
