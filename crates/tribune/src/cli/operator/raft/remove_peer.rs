//! `tribune operator raft remove-peer`: removes a server from the Raft peers.

use anyhow::bail;
use tribune_client::operator::PeerSelector;

use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, succeed_with};

/// Removes a permanently failed server from the Raft peers.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RaftRemovePeerArguments {
    /// Address of the server, as ip:port.
    #[arg(long, default_value = "", hide_default_value = true)]
    address: String,
    /// ID of the server.
    #[arg(long, default_value = "", hide_default_value = true)]
    id: String,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(in crate::cli) fn run(arguments: &RaftRemovePeerArguments) -> CommandResult {
    let (peer, description) = match (arguments.address.as_str(), arguments.id.as_str()) {
        ("", "") => bail!("Error removing peer: an address or id is required for the peer to remove"),
        ("", id) => (PeerSelector::Id(id), format!("Removed peer with id {id:?}\n")),
        (address, "") => (PeerSelector::Address(address), format!("Removed peer with address {address:?}\n")),
        _ => bail!("Error removing peer: cannot give both an address and id"),
    };
    let scope = &arguments.scope;
    scope.connection.send("Error removing peer", async |client| client.remove_peer(peer, scope.datacenter()).await)?;
    succeed_with(description)
}
