//! `tribune validate`: checks configuration files without starting an agent.

use std::path::PathBuf;
use std::process::ExitCode;

use serde_json::json;
use tribune_agent::config::settings::Settings;
use tribune_agent::config::{ConfigEnvironment, ConfigSource, ConfigSources};
use tribune_api::hcl::ConfigFormat;

use super::flag::config_format_parser;
use super::output::{CommandResult, OutputFormat, align_columns, print, succeed_with, succeed_with_json};

/// Validates configuration files and directories as the agent would read them.
#[derive(Debug, clap::Args)]
pub(super) struct ValidateArguments {
    /// Prints nothing if the configuration is valid.
    #[arg(long)]
    quiet: bool,
    /// Format of all files, regardless of their extension.
    #[arg(long, value_parser = config_format_parser())]
    config_format: Option<ConfigFormat>,
    /// Checks only the text, not the certificates and keys that it references. Use this on machines that lack them.
    #[arg(long)]
    text_only: bool,
    /// Lists every supported key with its default, instead of validating.
    #[arg(long)]
    keys: bool,
    #[command(flatten)]
    format: OutputFormat,
    /// Files and directories, in the order in which the agent would load them.
    #[arg(required_unless_present = "keys", value_name = "PATH")]
    paths: Vec<PathBuf>,
}

pub(super) fn run(arguments: &ValidateArguments) -> CommandResult {
    if arguments.keys && arguments.format.is_json() {
        let to_json =
            |[key, default, meaning]: [String; 3]| json!({"Key": key, "Default": default, "Meaning": meaning});
        return succeed_with_json(&Settings::describe_keys().into_iter().map(to_json).collect::<Vec<_>>());
    }

    arguments.format.require_text("with -keys")?;
    if arguments.keys {
        let header = ["Key", "Default", "Meaning"].map(str::to_owned);
        let rows = std::iter::once(header).chain(Settings::describe_keys());
        return succeed_with(align_columns(&rows.map(Vec::from).collect::<Vec<_>>()));
    }

    let sources = ConfigSources {
        files: arguments.paths.iter().cloned().map(ConfigSource::Path).collect(),
        environment: ConfigEnvironment::of_process(),
        format: arguments.config_format,
        text_only: arguments.text_only,
        refuses_faults: true,
        ..ConfigSources::default()
    };
    match Settings::read(&sources) {
        Ok((_, warnings)) => {
            for warning in &warnings {
                eprintln!("warning: {warning}");
            }
            if !arguments.quiet {
                print("Configuration is valid!\n")?;
            }
            Ok(ExitCode::SUCCESS)
        }
        Err(refused) => {
            eprintln!("Config validation failed: {refused}");
            Ok(ExitCode::FAILURE)
        }
    }
}
