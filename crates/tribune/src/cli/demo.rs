//! `tribune demo`: runs two federated datacenters locally for experimentation.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};

use super::output::CommandResult;
use crate::demo;

/// Starts two federated datacenters on this machine, with services and certificates, for you to explore and break.
/// Cleans up on exit.
#[derive(Debug, clap::Args)]
pub(super) struct DemoArguments {
    /// Runs a scripted tour and exits: an instance fails, a service fails over to the other datacenter, the WAN link is
    /// cut and restored, and the leader is killed. Exits with 0 if every step succeeds.
    #[arg(long)]
    script: bool,
    /// Keeps running after -script until a signal or key press stops it.
    #[arg(long)]
    keep_alive: bool,
    /// Number of servers in the first datacenter.
    #[arg(long, value_name = "NUMBER", default_value = "3", value_parser = server_count_parser())]
    servers: u8,
    /// Runs one of the demo's agents with this configuration file.
    #[arg(long, value_name = "FILE", hide = true, requires = "parent")]
    agent: Option<PathBuf>,
    /// Process ID of the parent demo.
    #[arg(long, value_name = "ID", hide = true)]
    parent: Option<u32>,
}

pub(super) fn run(arguments: &DemoArguments) -> CommandResult {
    if let (Some(file), Some(parent)) = (&arguments.agent, arguments.parent) {
        tribune_os::end_with_parent(parent)?;
        let mut flag = OsString::from("-config-file=");
        flag.push(file);
        return Ok(super::run(["tribune".into(), "agent".into(), flag]));
    }
    // The demo relays the connections between datacenters, and macOS allows only 256 open files by default.
    tribune_os::raise_open_file_limit()?;
    let DemoArguments { script, keep_alive, servers, .. } = *arguments;
    demo::run(servers, script, keep_alive)
}

/// Accepts only odd server counts. With an even count the demo could not show that a server may fail.
fn server_count_parser() -> impl TypedValueParser<Value = u8> {
    PossibleValuesParser::new(["1", "3", "5"]).try_map(|text| text.parse::<u8>())
}
