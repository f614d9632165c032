//! `tribune version`: prints the version.

use serde_json::json;

use super::output::{CommandResult, OutputFormat, succeed_with};

/// Prints the Tribune version.
#[derive(Debug, clap::Args)]
pub(super) struct VersionArguments {
    #[command(flatten)]
    format: OutputFormat,
}

pub(super) fn run(arguments: &VersionArguments) -> CommandResult {
    let version = env!("CARGO_PKG_VERSION");
    if arguments.format.is_json() {
        return succeed_with(format!("{:#}\n", json!({ "Version": version })));
    }
    succeed_with(format!("Tribune v{version}\n"))
}
