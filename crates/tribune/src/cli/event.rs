//! `tribune event`: sends a user event.

use anyhow::bail;
use regex::Regex;
use tribune_client::event::EventFilters;

use super::connection::ScopeArguments;
use super::output::{CommandResult, succeed_with};

/// Sends a user event to all agents of a datacenter, or to a subset.
#[derive(Debug, clap::Args)]
pub(super) struct EventArguments {
    /// Name of the event.
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Targets only nodes whose name matches this regular expression.
    #[arg(long, value_name = "REGEX", default_value = "", hide_default_value = true)]
    node: String,
    /// Targets only nodes with a service whose name matches this regular expression.
    #[arg(long, value_name = "REGEX", default_value = "", hide_default_value = true)]
    service: String,
    /// Targets only nodes where a tag of that service matches this regular expression.
    #[arg(long, value_name = "REGEX", default_value = "", hide_default_value = true)]
    tag: String,
    /// The payload.
    #[arg(value_name = "PAYLOAD")]
    payload: Vec<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &EventArguments) -> CommandResult {
    if arguments.name.is_empty() {
        bail!("Event name must be specified");
    }
    let filters = [("node", &arguments.node), ("service", &arguments.service), ("tag", &arguments.tag)];
    for (which, pattern) in filters {
        if let Err(error) = Regex::new(pattern) {
            bail!("Failed to compile {which} filter regexp: {error}");
        }
    }
    if !arguments.tag.is_empty() && arguments.service.is_empty() {
        bail!("Cannot provide tag filter without service filter.");
    }

    let payload = match arguments.payload.as_slice() {
        [] => String::new(),
        [payload] => payload.clone(),
        _ => bail!("Too many command line arguments."),
    };

    let filters = EventFilters { node: &arguments.node, service: &arguments.service, tag: &arguments.tag };
    let id = arguments.scope.connection.send("Error firing event", async |client| {
        client.fire_event(&arguments.name, payload.into(), filters, arguments.scope.datacenter()).await
    })?;
    succeed_with(format!("Event ID: {id}\n"))
}
