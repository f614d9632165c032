//! `tribune version`: prints the version.

use serde_json::json;
use tribune_agent::version::{CONSUL, TRIBUNE};

use super::output::{CommandResult, OutputFormat, succeed_with};

/// Prints the Tribune version.
#[derive(Debug, clap::Args)]
pub(super) struct VersionArguments {
    #[command(flatten)]
    format: OutputFormat,
}

pub(super) fn run(arguments: &VersionArguments) -> CommandResult {
    if arguments.format.is_json() {
        // Programs use `Version` to detect features, and expect the same one as from the API.
        return succeed_with(format!("{:#}\n", json!({ "Version": CONSUL, "Tribune": TRIBUNE })));
    }
    succeed_with(format!("Tribune v{TRIBUNE}\n"))
}
