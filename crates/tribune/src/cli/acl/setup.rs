//! `tribune acl setup`: gives one agent the tokens that it needs once ACLs are enabled.

mod agent_tokens;
mod replication;

use anyhow::bail;
use serde_json::Value;
use tribune_client::acl::TokenEntry;
use tribune_client::agent::{self, AgentFacts, AgentSelf};
use tribune_client::{Client, Config, Error, SecretString};

use super::object_text::PrintableObject;
use crate::cli::connection::{ConnectionArguments, block_on};
use crate::cli::output::{CommandResult, print, request_failed, succeed_with};
use agent_tokens::AgentTokens;

/// Creates and assigns the tokens that one agent needs once ACLs are enabled.
///
/// Bootstraps ACLs if no token is given, creates a token for the agent's node and a shared one for DNS, and sets both
/// on the agent. Run it for each agent, with the management token after the first. It reuses existing objects, so it is
/// safe to repeat. Hosts that were set up with tribune init or an invitation do not need it.
///
/// In a secondary datacenter, pass a management token of the primary, after running tribune federation add there.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AclSetupArguments {
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &AclSetupArguments) -> CommandResult {
    let mut config = arguments.connection.build_config()?;
    block_on(async {
        if config.token.is_none() {
            config.token = Some(bootstrap(&config).await?);
        }
        let manager = Client::new(config)?;
        replication::wait_until_in_sync(&manager).await?;

        let info = manager.query(&agent::info()).await;
        let info = info.map_err(|error| request_failed("Error querying agent", &error))?.value;
        let tokens = AgentTokens::prepare(&manager).await?;
        tokens.assign(&info.config.node_name, &info.config.datacenter).await?;
        succeed_with(describe_remaining_steps(&info))
    })
}

/// Lists the steps that the agent needs besides its tokens.
fn describe_remaining_steps(info: &AgentSelf) -> String {
    let mut text = String::new();
    let persists_tokens = info.debug_config.get("ACLTokens").and_then(|tokens| tokens.get("EnablePersistence"));
    if persists_tokens == Some(&Value::Bool(false)) {
        text.push_str(
            "   The tokens are lost on restart: remove acl.enable_token_persistence = false from this agent, \
             restart it and run this command again.\n",
        );
    }
    let describe = |(id, name): (&String, &String)| {
        format!(
            "   Service {id} has no token, which default_policy = \"deny\" does not allow. Register it with one from: \
             tribune acl token create -service-identity={name}\n"
        )
    };
    if let Some(facts) = AgentFacts::from_stats(&info.stats) {
        text.extend(facts.without_token.iter().map(describe));
    }
    text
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
