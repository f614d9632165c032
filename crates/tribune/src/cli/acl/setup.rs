//! `tribune acl setup`: access control for a datacenter whose agents have no tokens yet, in one go.

mod admission;
mod agent_access;
mod agent_tokens;
mod missing_answers;
mod tokenless_registrations;

use std::process::ExitCode;

use anyhow::bail;
use tribune_client::acl::TokenEntry;
use tribune_client::{Client, Config, Error, SecretString};

use super::object_text::ShownObject;
use crate::cli::connection::{ConnectionArguments, block_on};
use crate::cli::output::{CommandResult, print, request_failed};
use agent_access::AgentAccess;
use agent_tokens::AgentTokens;

/// Gives the agents of a datacenter the tokens that they need once access control is on.
///
/// Makes the first token (unless -token names one that may do everything), a policy for DNS, and for each agent a token
/// for its own node only; has the agents use them; and looks whether the catalog and DNS have all answers. It can be run
/// again, as for agents that have joined since: what is there already is used.
///
/// In a secondary datacenter, give it a management token of the primary: it first has the primary admit this datacenter.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AclSetupArguments {
    /// HTTP address of a further agent, if it is not that of its node with the port of -http-addr. May be given several
    /// times.
    #[arg(long, value_name = "ADDRESS")]
    agent: Vec<String>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &AclSetupArguments) -> CommandResult {
    let mut config = arguments.connection.build_config()?;
    block_on(async {
        if config.token.is_none() {
            config.token = Some(bootstrap(&config).await?);
        }
        let manager = Client::new(config.clone())?;
        admission::admit_own_datacenter(&manager).await?;
        let agents = AgentAccess::find_all(&config, &arguments.agent).await?;
        let tokens = AgentTokens::prepare(&manager).await?;
        let mut exit_code = ExitCode::SUCCESS;
        for agent in &agents.reached {
            if let Err(error) = tokens.give_to(agent).await {
                eprintln!("{error:#}");
                exit_code = ExitCode::FAILURE;
            }
        }
        for (node, reason) in &agents.unreached {
            print(tokens.instructions_for(node, &agents.datacenter, reason).await?)?;
        }
        print(tokenless_registrations::describe(&manager, &agents).await)?;
        print(admission::describe_unadmitted(&manager, &agents.datacenter).await)?;
        let missing = missing_answers::wait_until_complete(&manager, &agents).await?;
        if missing.is_empty() {
            print("The catalog and DNS have all answers.\n")?;
            return Ok(exit_code);
        }
        print(format!("Answers that are missing:\n   {}\n", missing.join("\n   ")))?;
        Ok(ExitCode::FAILURE)
    })
}

/// Makes the first token and prints it at once: whatever fails later, it must not be lost.
async fn bootstrap(config: &Config) -> anyhow::Result<SecretString> {
    let failure = "Failed ACL bootstrapping";
    let token: TokenEntry = match Client::new(config.clone())?.bootstrap_acl(None, None).await {
        Ok(token) => token,
        Err(Error::Refused { status: 403, message }) => {
            bail!("{failure}: {message}\nName a token that may do everything with -token or CONSUL_HTTP_TOKEN.")
        }
        Err(Error::Refused { status: 401, message }) => {
            bail!("{failure}: {message}\nSet acl.enabled = true in the configuration of all agents, servers first.")
        }
        Err(error) => return Err(request_failed(failure, &error)),
    };
    let text = token.describe(false).format(TokenEntry::LABEL_WIDTH);
    print(format!("This token may do everything. Keep it: it is shown only now.\n\n{text}\n"))?;
    Ok(SecretString::new(token.secret_id.unwrap_or_default()))
}
