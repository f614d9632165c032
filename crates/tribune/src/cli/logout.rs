//! `tribune logout`: destroys a token created by `tribune login`.

use std::process::ExitCode;

use super::connection::ScopeArguments;
use super::output::CommandResult;

pub(super) fn run(scope: &ScopeArguments) -> CommandResult {
    let log_out = async |client: tribune_client::Client| client.log_out(scope.datacenter()).await;
    scope.connection.send("Error destroying token", log_out).map(|()| ExitCode::SUCCESS)
}
