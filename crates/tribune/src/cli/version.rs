//! `tribune version`: prints the version.

use serde_json::json;

use super::output::{CommandResult, succeed_with};

/// Prints the Tribune version.
#[derive(Debug, clap::Args)]
pub(super) struct VersionArguments {
    /// Output format.
    #[arg(long, default_value = "pretty", value_parser = ["pretty", "json"])]
    format: String,
}

pub(super) fn run(arguments: &VersionArguments) -> CommandResult {
    let version = env!("CARGO_PKG_VERSION");
    if arguments.format == "json" {
        return succeed_with(format!("{:#}\n", json!({ "Version": version })));
    }
    succeed_with(format!("Tribune v{version}\n"))
}
