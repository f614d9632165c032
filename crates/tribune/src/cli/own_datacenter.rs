//! The check of `-datacenter` for commands that change the agent itself, which ignores `?dc`.

use anyhow::ensure;
use tribune_client::agent;

use super::connection::ScopeArguments;

/// Fails if `-datacenter` is not the agent's, because the command would otherwise act in the wrong datacenter.
pub(super) fn require_own_datacenter(scope: &ScopeArguments) -> anyhow::Result<()> {
    let Some(requested) = scope.datacenter().filter(|name| !name.is_empty()) else { return Ok(()) };
    let failure = "Error checking that the agent is in this datacenter (omit -datacenter to skip that)";
    let own = scope.connection.query(failure, agent::info())?.config.datacenter;
    ensure!(
        own.eq_ignore_ascii_case(requested),
        "This command changes the agent itself, which is in {own}. Select an agent of {requested} with -http-addr."
    );
    Ok(())
}
