//! `tribune reload`: reloads the agent's configuration.

use super::connection::ConnectionArguments;
use super::output::{CommandResult, succeed_with};

pub(super) fn run(connection: &ConnectionArguments) -> CommandResult {
    connection.send("Error reloading", async |client| client.reload_agent().await)?;
    succeed_with("Configuration reload triggered\n")
}
