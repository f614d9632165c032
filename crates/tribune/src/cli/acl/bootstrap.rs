//! `tribune acl bootstrap`: creates the initial management token.

use anyhow::{Context, bail};

use super::object_arguments::ObjectFormat;
use crate::cli::connection::ScopeArguments;
use crate::cli::flag::{at_most_one, read_text};
use crate::cli::output::CommandResult;

/// Creates the initial management token. This works only once, so save the output.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AclBootstrapArguments {
    /// File that contains the secret (a UUID) to use for the token, or - for standard input.
    #[arg(value_name = "FILE")]
    secret: Vec<String>,
    #[command(flatten)]
    format: ObjectFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &AclBootstrapArguments) -> CommandResult {
    let secret = at_most_one(&arguments.secret)?.map(|file| read_secret(file)).transpose()?;
    let scope = &arguments.scope;
    let bootstrap =
        async |client: tribune_client::Client| client.bootstrap_acl(secret.as_deref(), scope.datacenter()).await;
    arguments.format.print(&scope.connection.send("Failed ACL bootstrapping", bootstrap)?)
}

fn read_secret(file: &str) -> anyhow::Result<String> {
    let argument = if file == "-" { file.to_owned() } else { format!("@{file}") };
    let text = read_text("Error reading the secret:", &argument).context("Failed ACL bootstrapping")?;
    match text.trim() {
        "" => bail!("Failed ACL bootstrapping: {file} contains no secret"),
        secret => Ok(secret.to_owned()),
    }
}
