//! `tribune force-leave`: marks a failed member as having left.

use std::process::ExitCode;

use anyhow::bail;
use tribune_client::{Client, agent};
use tribune_gossip::MemberStatus;

use super::connection::ConnectionArguments;
use super::output::CommandResult;

/// Marks a failed member as having left, so that the cluster stops waiting for it.
#[derive(Debug, clap::Args)]
pub(super) struct ForceLeaveArguments {
    /// Removes the member from the member list entirely.
    #[arg(long)]
    prune: bool,
    /// Selects a server of the federation, named node.datacenter.
    #[arg(long)]
    wan: bool,
    /// Name of the member.
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &ForceLeaveArguments) -> CommandResult {
    let [node] = arguments.nodes.as_slice() else {
        bail!("A single node name must be specified to force leave.");
    };
    let ForceLeaveArguments { prune, wan, .. } = *arguments;
    let was_alive = arguments.connection.send("Error force leaving", async |client| {
        let was_alive = is_listed_as_alive(&client, node, wan).await;
        client.force_leave(node, prune, wan).await.map(|()| was_alive)
    })?;
    if was_alive {
        let alternative = if wan { ", or use tribune federation remove for its whole datacenter" } else { "" };
        eprintln!("{node} is alive, so force-leave has no effect. Run tribune leave on it{alternative}.");
    } else if let Some((_, datacenter)) = node.rsplit_once('.').filter(|_| wan) {
        eprintln!(
            "If all of {datacenter} is retired, run this in the primary, after promoting another if it was the \
             primary: tribune federation remove {datacenter}"
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Looks the member up, because the API responds with 200 for a live member, as in Consul. A member list that cannot be
/// read does not prevent the request.
async fn is_listed_as_alive(client: &Client, node: &str, wan: bool) -> bool {
    let query = if wan { agent::members().wan() } else { agent::members() };
    let Ok(members) = client.query(&query).await else { return false };
    let member = members.value.iter().find(|member| member.name.eq_ignore_ascii_case(node));
    member.is_some_and(|member| MemberStatus::from_number(member.status) == Some(MemberStatus::Alive))
}
