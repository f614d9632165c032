//! `tribune join`: joins the agent to a gossip pool.

use anyhow::bail;

use super::connection::{ConnectionArguments, block_on};
use super::output::{CommandResult, request_failed, succeed_with};

/// Joins the agent to another agent's datacenter, or with -wan joins a server to other datacenters.
#[derive(Debug, clap::Args)]
pub(super) struct JoinArguments {
    /// Joins the federation through servers in other datacenters.
    #[arg(long)]
    wan: bool,
    /// Addresses of members: host or host:port.
    #[arg(value_name = "ADDRESS")]
    addresses: Vec<String>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &JoinArguments) -> CommandResult {
    if arguments.addresses.is_empty() {
        bail!("At least one address to join must be specified.");
    }
    let client = arguments.connection.build_client()?;
    let joined = block_on(async {
        let mut joined = 0;
        for address in &arguments.addresses {
            match client.join_pool(address, arguments.wan).await {
                Ok(()) => joined += 1,
                Err(error) => {
                    eprintln!("{}", request_failed(&format!("Error joining address '{address}'"), &error))
                }
            }
        }
        Ok(joined)
    })?;
    if joined == 0 {
        bail!("Failed to join any nodes.");
    }
    succeed_with(format!("Successfully joined cluster by contacting {joined} nodes.\n"))
}
