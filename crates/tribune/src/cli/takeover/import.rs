//! `tribune takeover import`: carries a stopped Consul agent's node ID and registrations over to a host that will enroll.

use std::path::PathBuf;

use tribune_agent::data_dir::import_from_consul;

use crate::cli::host_setup::{DATA_DIR, HostArguments};
use crate::cli::output::{CommandResult, succeed_with};

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct TakeoverImportArguments {
    /// The data directory that Tribune's agent will have.
    #[arg(long, value_name = "PATH", default_value = DATA_DIR)]
    data_dir: PathBuf,
    /// The data directory of Consul's agent, or one from `tribune takeover export`. It is only read.
    #[arg(value_name = "DIRECTORY")]
    source: PathBuf,
}

pub(super) fn run(arguments: &TakeoverImportArguments) -> CommandResult {
    // `init` and `join` choose the owner in the same way.
    let is_packaged = arguments.data_dir.as_os_str() == DATA_DIR;
    let owner = if is_packaged { HostArguments::default().to_setup()?.owner } else { None };
    let owner = owner.map(|owner| (owner.user, owner.group));
    let [services, checks] = import_from_consul(&arguments.source, &arguments.data_dir, owner)?;
    succeed_with(format!(
        "Imported the node ID and the API's registrations (services: {services}, checks: {checks}). Next, run \
         `tribune init` or `tribune join`.\n"
    ))
}
