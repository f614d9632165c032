//! `tribune config`: reads and writes configuration entries.

mod delete;
mod list;
mod read;
mod write;

use anyhow::{Context, bail};
use tribune_api::config_entry::ConfigEntryDocument;
use tribune_api::hcl::{self, ConfigFormat};

use super::flag::read_text;
use super::output::CommandResult;

/// Manages sameness groups, exported services and traffic rules.
#[derive(Debug, clap::Subcommand)]
pub(super) enum ConfigCommand {
    Write(write::ConfigWriteArguments),
    Read(read::ConfigReadArguments),
    List(list::ConfigListArguments),
    Delete(delete::ConfigDeleteArguments),
}

pub(super) fn run(command: &ConfigCommand) -> CommandResult {
    match command {
        ConfigCommand::Write(arguments) => write::run(arguments),
        ConfigCommand::Read(arguments) => read::run(arguments),
        ConfigCommand::List(arguments) => list::run(arguments),
        ConfigCommand::Delete(arguments) => delete::run(arguments),
    }
}

/// Reads an entry in HCL or JSON from a file, or from standard input for `-`. The servers validate it.
fn read_document(file: &str) -> anyhow::Result<ConfigEntryDocument> {
    let (argument, source) = if file == "-" { (file.to_owned(), "stdin") } else { (format!("@{file}"), file) };
    let text = read_text("Failed to load data:", &argument)?;
    let node = hcl::parse(&text, source, ConfigFormat::Hcl).context("Failed to decode config entry input")?;
    Ok(ConfigEntryDocument::from_node(&node))
}

/// Returns the value of a required flag.
fn require_flag<'a>(flag: &str, value: Option<&'a str>) -> anyhow::Result<&'a str> {
    value.filter(|value| !value.is_empty()).with_context(|| format!("Must specify the -{flag} parameter"))
}

/// Returns the index for compare-and-set, if it was requested.
fn expected_index(cas: bool, modify_index: u64) -> anyhow::Result<Option<u64>> {
    if !cas && modify_index != 0 {
        bail!("Cannot specify -modify-index without -cas");
    }
    Ok(cas.then_some(modify_index))
}
