//! `tribune acl import`: copies policies, roles and tokens from a running Consul or another datacenter.

mod acl_objects;
mod plan;

use std::process::ExitCode;

use anyhow::{Context, bail};
use tribune_client::{Client, Config, SecretString};

use super::object::ManagedObject;
use crate::cli::connection::{ConnectionArguments, block_on};
use crate::cli::flag::read_text;
use crate::cli::output::{CommandResult, error_text, print};
use acl_objects::AclObjects;
use plan::ImportPlan;

/// Imports the policies, roles and tokens of a running Consul, so that existing secrets keep working.
///
/// Existing objects are unchanged. If an object with the same name has different content, nothing is imported.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AclImportArguments {
    /// Address of a source agent: host:port, http://…, https://… or unix:///path/to/socket.
    #[arg(long, value_name = "ADDRESS")]
    from: String,
    /// Source token with acl:write, which is required to read secrets: the secret, @file, or - for standard input.
    #[arg(long, value_name = "TOKEN")]
    from_token: String,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &AclImportArguments) -> CommandResult {
    let own = arguments.connection.build_config()?;
    let secret = read_text("Error loading -from-token:", &arguments.from_token)?;
    let token = Some(SecretString::new(secret.trim()));
    let source = Config { addresses: vec![arguments.from.parse()?], token, ..own.clone() };
    let source = Client::new(source)?;
    let target = Client::new(own)?;
    block_on(async {
        let theirs = AclObjects::read(&source).await.with_context(|| format!("Error reading {}", arguments.from))?;
        let ours = AclObjects::read(&target).await.context("Error reading the target's ACL objects")?;
        let plan = match ImportPlan::new(theirs, &ours) {
            Ok(plan) => plan,
            Err(conflicts) => bail!("Nothing was imported:\n   {}", conflicts.join("\n   ")),
        };
        let failures = write(&target, &plan).await;
        print(plan.format_result(failures))?;
        Ok(if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    })
}

/// Writes all objects in dependency order and returns the number of failures. Continues after a failure.
async fn write(target: &Client, plan: &ImportPlan) -> usize {
    let failures = create_all(target, &plan.policies).await + create_all(target, &plan.roles).await;
    let failures = failures + create_all(target, &plan.tokens).await;
    let Some(anonymous) = &plan.anonymous else { return failures };
    failures + usize::from(!is_written(target.update_acl_object(anonymous, None).await, anonymous))
}

async fn create_all<T: ManagedObject>(target: &Client, objects: &[T]) -> usize {
    let mut failures = 0;
    for object in objects {
        failures += usize::from(!is_written(target.create_acl_object(object, None).await, object));
    }
    failures
}

/// Returns whether the write succeeded, and prints the error if it did not.
fn is_written<T: ManagedObject>(result: Result<T, tribune_client::Error>, object: &T) -> bool {
    let Err(error) = result else { return true };
    let name = if object.name().is_empty() { object.key() } else { object.name() };
    eprintln!("Error importing {} {name:?}: {}", T::NOUN, error_text(&error));
    false
}
