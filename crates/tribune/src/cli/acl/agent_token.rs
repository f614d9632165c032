//! `tribune acl set-agent-token`: sets the tokens that an agent uses itself.

use anyhow::bail;
use tribune_client::agent::AgentTokenKind;

use crate::cli::connection::ScopeArguments;
use crate::cli::flag::parse_trimmed;
use crate::cli::output::{CommandResult, succeed_with};

/// Token type names on the command line. The last is Consul's former name for the recovery token.
const KINDS: [(&str, AgentTokenKind); 7] = [
    ("default", AgentTokenKind::Default),
    ("agent", AgentTokenKind::Agent),
    ("recovery", AgentTokenKind::Recovery),
    ("replication", AgentTokenKind::Replication),
    ("config_file_service_registration", AgentTokenKind::ConfigFileServiceRegistration),
    ("dns", AgentTokenKind::Dns),
    ("master", AgentTokenKind::Recovery),
];

/// Sets the token that an agent uses for its own operations, for DNS, or for requests without a token.
///
/// The agent keeps the token across restarts, until another one is configured. Only the queried agent is
/// changed, regardless of -datacenter.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SetAgentTokenArguments {
    /// The token type, then the secret. An empty secret clears the token. Types: `default` (requests without a token),
    /// `agent` (the agent's own operations), `recovery` (agent access while no server is reachable), `replication`,
    /// `config_file_service_registration` and `dns`.
    #[arg(value_name = "TYPE TOKEN")]
    words: Vec<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &SetAgentTokenArguments) -> CommandResult {
    let (name, secret) = match arguments.words.as_slice() {
        [] => bail!("Error! Missing TYPE and TOKEN arguments"),
        [_] => bail!("Error! Missing TOKEN argument"),
        [name, secret] => (name, secret),
        several => bail!("Error! Too many arguments: expected 2 got {}", several.len()),
    };
    let secret = &parse_trimmed(secret)?;
    let Some((_, kind)) = KINDS.into_iter().find(|(known, _)| known == name) else { bail!("Unknown token type") };
    let failure = format!("Failed to set ACL token {name:?}");
    arguments.scope.connection.send(&failure, async |client| client.set_agent_token(kind, secret).await)?;
    succeed_with(format!("ACL token {name:?} set successfully\n"))
}
