//! `tribune operator raft transfer-leader`: transfers leadership to another server.

use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, succeed_with};

/// Transfers leadership to another server, for example before this one is stopped.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RaftTransferLeaderArguments {
    /// ID of the new leader. Defaults to the server with the most up-to-date log.
    #[arg(long)]
    id: Option<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(in crate::cli) fn run(arguments: &RaftTransferLeaderArguments) -> CommandResult {
    let scope = &arguments.scope;
    let id = arguments.id.as_deref().filter(|id| !id.is_empty());
    scope
        .connection
        .send("Error transfering leadership", async |client| client.transfer_leader(id, scope.datacenter()).await)?;
    succeed_with("Success\n")
}
