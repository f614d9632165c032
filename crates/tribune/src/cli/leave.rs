//! `tribune leave`: gracefully removes the agent from its datacenter and stops it.

use super::connection::ConnectionArguments;
use super::output::{CommandResult, succeed_with};

pub(super) fn run(connection: &ConnectionArguments) -> CommandResult {
    connection.send("Error leaving", async |client| client.leave_datacenter().await)?;
    succeed_with("Graceful leave complete\n")
}
