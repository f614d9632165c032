//! `tribune services export`: adds a service or its consumers to the `exported-services` configuration entry.

use anyhow::{Context, bail};
use serde_json::{Value, json};
use tribune_client::config_entry;

use crate::cli::connection::ScopeArguments;
use crate::cli::datacenter_names::warn_about_names;
use crate::cli::output::{CommandResult, succeed_with};

const KIND: &str = "exported-services";
const ENTRY_NAME: &str = "default";

/// Maximum number of writes, each of which fails only if someone else's has succeeded.
const ATTEMPTS_MAX: usize = 10;

/// Lets restricted datacenters read a service. Other exports stay as they are.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ServicesExportArguments {
    /// The service, or * for all.
    #[arg(long)]
    name: Option<String>,
    /// Comma-separated datacenter names, in which * stands for any text.
    #[arg(long, value_name = "NAMES")]
    consumer_peers: Option<String>,
    /// Accepted only to explain that partitions are not supported.
    #[arg(long, hide = true)]
    consumer_partitions: Option<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &ServicesExportArguments) -> CommandResult {
    if arguments.consumer_partitions.as_ref().is_some_and(|names| !names.is_empty()) {
        bail!("Partitions are not supported: use -consumer-peers instead of -consumer-partitions");
    }
    let name = arguments.name.as_deref().filter(|name| !name.is_empty()).context("Missing the required -name flag")?;
    let peers = arguments.consumer_peers.as_deref().filter(|peers| !peers.is_empty());
    let peers = peers.context("Missing the required -consumer-peers flag")?;

    let scope = &arguments.scope;
    for _ in 0..ATTEMPTS_MAX {
        let mut entry = read_entry(scope)?;
        let cas = Some(entry["ModifyIndex"].as_u64().unwrap_or(0));
        let export = find_or_append(&mut entry, "Services", "Name", name)?;
        for peer in peers.split(',') {
            find_or_append(export, "Consumers", "Peer", peer.trim())?;
        }
        let is_written = scope.connection.send("Error writing config entry", async |client| {
            client.put_config_entry(&entry, cas, scope.datacenter()).await
        })?;
        if is_written {
            warn_about_names(&scope.connection, peers.split(',').map(str::trim));
            return succeed_with(format!("Successfully exported service {name:?} to cluster peers {peers:?}\n"));
        }
    }
    bail!("Config entry was changed during update. Please try again")
}

/// Returns the stored entry, or a new one without services.
fn read_entry(scope: &ScopeArguments) -> anyhow::Result<Value> {
    let query = scope.apply_to(config_entry::get(KIND, ENTRY_NAME));
    scope.connection.send("Error reading config entry", async |client| match client.query(&query).await {
        Err(error) if matches!(error.error_response(), Some((404, _))) => Ok(json!({"Kind": KIND, "Name": ENTRY_NAME})),
        result => result.map(|response| response.value),
    })
}

/// Returns the element of `parent[list]` whose `key` is `name`, which is appended if there is none.
fn find_or_append<'a>(parent: &'a mut Value, list: &str, key: &str, name: &str) -> anyhow::Result<&'a mut Value> {
    let elements = parent.as_object_mut().and_then(|fields| fields.entry(list).or_insert(json!([])).as_array_mut());
    let elements = elements.context("The agent returned an invalid config entry")?;
    let is_match = |element: &Value| element[key].as_str().is_some_and(|found| found.eq_ignore_ascii_case(name));
    let position = elements.iter().position(is_match).unwrap_or(elements.len());
    if position == elements.len() {
        elements.push(json!({ key: name }));
    }
    Ok(&mut elements[position])
}
