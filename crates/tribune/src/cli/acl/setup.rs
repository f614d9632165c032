//! `tribune acl setup`: one-step ACL setup for a datacenter whose agents have no tokens yet.

mod admission;
mod agent_access;
mod agent_tokens;
mod tokenless_registrations;
mod verify;

use std::process::ExitCode;

use anyhow::bail;
use tribune_client::acl::TokenEntry;
use tribune_client::{Client, Config, Error, SecretString};

use super::object_text::PrintableObject;
use crate::cli::connection::{ConnectionArguments, block_on};
use crate::cli::output::{CommandResult, print, request_failed};
use agent_access::AgentAccess;
use agent_tokens::AgentTokens;

/// Creates and assigns the tokens that a datacenter's agents need once ACLs are enabled.
///
/// Bootstraps ACLs (unless -token is a management token), creates a DNS policy and one node token per agent, assigns
/// the tokens, and verifies that the catalog and DNS are complete. It reuses existing objects, so it is safe to run
/// again, for example after more agents have joined.
///
/// In a secondary datacenter, pass a management token of the primary. The command first admits this datacenter in the
/// primary.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AclSetupArguments {
    /// HTTP address of another agent, if it differs from its node address with the port of -http-addr. Can be repeated.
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

        let missing = verify::wait_until_complete(&manager, &agents).await?;
        let unverified = verify::describe_unverified_dns(&agents);
        let verdict =
            if unverified.is_some() { "The catalog is complete.\n" } else { "The catalog and DNS are complete.\n" };
        print(unverified.unwrap_or_default())?;
        if missing.is_empty() {
            print(verdict)?;
            return Ok(exit_code);
        }
        print(format!("Missing from the catalog or DNS:\n   {}\n", missing.join("\n   ")))?;
        Ok(ExitCode::FAILURE)
    })
}

/// Creates the management token and prints it immediately, so that a later failure cannot lose it.
async fn bootstrap(config: &Config) -> anyhow::Result<SecretString> {
    let failure = "Failed ACL bootstrapping";
    let token: TokenEntry = match Client::new(config.clone())?.bootstrap_acl(None, None).await {
        Ok(token) => token,
        Err(Error::Refused { status: 403, message }) => {
            bail!("{failure}: {message}\nPass a management token with -token or CONSUL_HTTP_TOKEN.")
        }
        Err(Error::Refused { status: 401, message }) => {
            bail!("{failure}: {message}\nSet acl.enabled = true in the configuration of all agents, servers first.")
        }
        Err(error) => return Err(request_failed(failure, &error)),
    };
    let text = token.describe(false).format(TokenEntry::LABEL_WIDTH);
    print(format!("This is the management token. Save it now: it is shown only once.\n\n{text}\n"))?;
    Ok(SecretString::new(token.secret_id.unwrap_or_default()))
}
