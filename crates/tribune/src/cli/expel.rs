//! `tribune expel`: locks an enrolled client host out by deleting its token.

use anyhow::{bail, ensure};
use tribune_client::acl::{self, TokenEntry};
use tribune_client::{Client, Error, catalog, operator};
use tribune_core::acl::node_token_accessor;

use super::connection::{ConnectionArguments, block_on};
use super::output::{CommandResult, request_failed, succeed_with};

/// Locks out a client that joined with an invitation, by deleting its token.
///
/// Without a token and an address, this command uses /etc/tribune.d/management.token if it can read that file.
#[derive(Debug, clap::Args)]
pub(super) struct ExpelArguments {
    /// Name of the client.
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &ExpelArguments) -> CommandResult {
    let node = &arguments.node;
    let client = arguments.connection.or_management_token().build_client()?;
    block_on(async {
        refuse_server(&client, node).await?;
        delete_node_token(&client, node).await
    })?;
    eprintln!(
        "Its certificate cannot be renewed, but stays valid for up to auto_encrypt.certificate_ttl. The tokens of its \
         applications, open invitations and the gossip key still work.\n\
         Next steps:\n  \
         Revoke the invitations that it has: tribune invite list\n  \
         Delete the other tokens that it has: tribune acl token list\n  \
         Stop or disconnect it, because a member receives new gossip keys. Then: tribune force-leave -prune {node}\n  \
         Rotate the gossip key: tribune keygen, then tribune keyring -install=NEW, -use=NEW and -remove=OLD"
    );
    succeed_with(format!("Expelled {node}: its token is deleted.\n"))
}

async fn refuse_server(client: &Client, node: &str) -> anyhow::Result<()> {
    // A member declares its role in gossip itself, so a client could claim to be a server there.
    let servers = client.query(&operator::raft_configuration()).await.map_err(failed)?.value.servers;
    let is_server = servers.iter().any(|server| server.node.eq_ignore_ascii_case(node));
    ensure!(
        !is_server,
        "{node} is a server, so deleting its token would not lock it out: it has the datacenter's signing key and \
         data. If it is compromised, rebuild the datacenter as docs/operations/enrollment.md describes. To retire it, \
         run tribune leave on it."
    );
    Ok(())
}

/// Reads the token first, because deleting a missing one succeeds and would hide a misspelled name.
async fn delete_node_token(client: &Client, node: &str) -> anyhow::Result<()> {
    // The list is sorted by distance, so the local datacenter is first.
    let datacenters = client.query(&catalog::datacenters()).await.map_err(failed)?.value;
    let accessor = node_token_accessor(node, datacenters.first().map_or("", String::as_str));
    if let Err(error) = client.query(&acl::read::<TokenEntry>(accessor.as_str())).await {
        if error.error_response().is_some_and(|(_, message)| message.contains("token does not exist")) {
            bail!(
                "{node} has no token from an invitation in this datacenter: it is already expelled, or it was set up \
                 in another way. To find other tokens: tribune acl token list"
            );
        }
        return Err(failed(error));
    }
    client.delete_acl_object::<TokenEntry>(accessor.as_str(), None).await.map_err(failed)
}

fn failed(error: Error) -> anyhow::Error {
    request_failed("Error expelling node", &error)
}
