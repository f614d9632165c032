//! `tribune peering`: the other datacenters, for scripts that were written for cluster peering.

use anyhow::{Context, bail};
use tribune_api::peering::{PEERING_IS_READ_ONLY, PeeringBody};
use tribune_client::federation;

use super::connection::{ListingArguments, ScopeArguments};
use super::output::{CommandResult, OutputFormat, align_columns, replace_controls, row};

/// Shows the other datacenters as cluster peers.
#[derive(Debug, clap::Subcommand)]
pub(super) enum PeeringCommand {
    /// Lists the other datacenters.
    List(ListingArguments),
    /// Shows one other datacenter.
    Read(NamedPeerArguments),
    /// Lists the services that another datacenter may read.
    ExportedServices(NamedPeerArguments),
    /// Not supported: use `tribune invite -datacenter`.
    GenerateToken(PeeringChangeArguments),
    /// Not supported: use `tribune join -wan`.
    Establish(PeeringChangeArguments),
    /// Not supported: use `tribune federation remove`.
    Delete(PeeringChangeArguments),
}

/// Flags of a command that reads one peer.
#[derive(Debug, clap::Args)]
pub(super) struct NamedPeerArguments {
    /// The name of the other datacenter.
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// Consul's flags, so that its commands get the explanation instead of a usage error.
#[derive(Debug, clap::Args)]
pub(super) struct PeeringChangeArguments {
    /// Has no effect.
    #[arg(long = "name", hide = true, aliases = ["format", "meta", "peering-token", "server-external-addresses"])]
    _ignored: Vec<String>,
    #[command(flatten)]
    _scope: ScopeArguments,
}

pub(super) fn run(command: &PeeringCommand) -> CommandResult {
    match command {
        PeeringCommand::List(arguments) => {
            let peers = arguments.scope.query("Error listing peerings", federation::peerings())?;
            arguments.format.print(&peers, |peers| format_peers(peers))
        }
        PeeringCommand::Read(arguments) => arguments.format.print(&read_peer(arguments)?, format_peer),
        PeeringCommand::ExportedServices(arguments) => {
            let services = read_peer(arguments)?.stream_status.exported_services.unwrap_or_default();
            arguments.format.print(&services, |names| names.iter().map(|name| replace_controls(name) + "\n").collect())
        }
        PeeringCommand::GenerateToken(_unused)
        | PeeringCommand::Establish(_unused)
        | PeeringCommand::Delete(_unused) => {
            bail!(PEERING_IS_READ_ONLY)
        }
    }
}

fn read_peer(arguments: &NamedPeerArguments) -> anyhow::Result<PeeringBody> {
    let name = arguments.name.as_deref().filter(|name| !name.is_empty()).context("Missing the required -name flag")?;
    arguments.scope.query("Error reading peering", federation::peering(name))
}

fn format_peers(peers: &[PeeringBody]) -> String {
    if peers.is_empty() {
        return "There are no peering connections.\n".to_owned();
    }
    let mut rows = vec![row(["Name", "State", "Imported Svcs", "Exported Svcs", "Meta"])];
    for peer in peers {
        let [imported, exported] = count_services(peer);
        rows.push(vec![
            peer.name.clone(),
            peer.state.clone(),
            imported.to_string(),
            exported.to_string(),
            String::new(),
        ]);
    }
    align_columns(&rows)
}

fn format_peer(peer: &PeeringBody) -> String {
    let PeeringBody { name, state, create_index, modify_index, .. } = peer;
    let id = replace_controls(&peer.id);
    let [imported, exported] = count_services(peer);
    format!(
        "Name:         {name}\nID:           {id}\nState:        {state}\n\n\
         Imported Services: {imported}\nExported Services: {exported}\n\n\
         Create Index: {create_index}\nModify Index: {modify_index}\n"
    )
}

/// Returns the numbers of imported and of exported services.
fn count_services(peer: &PeeringBody) -> [usize; 2] {
    let status = &peer.stream_status;
    [&status.imported_services, &status.exported_services].map(|names| names.as_ref().map_or(0, Vec::len))
}
