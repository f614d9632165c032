//! `tribune init`: makes this host the first server of a new, secure datacenter.

use anyhow::{anyhow, ensure};
use tribune_agent::config::settings::naming::parse_datacenter;
use tribune_agent::setup::HostOutcome;

use super::backup::restore::BackupRestoreArguments;
use super::from_consul::HostWithConsul;
use super::host_setup::{HostArguments, SetupClaim};
use super::output::CommandResult;

/// Sets up a new datacenter on this host, with mutual TLS, gossip encryption, default-deny ACLs, DNS and the web UI.
///
/// Writes the configuration and the management token, and starts the packaged service. On a reinstalled server, use
/// `tribune join` instead, because this would create another, empty datacenter of the same name. Likewise, do not
/// run it for a second datacenter: invite that one with `tribune invite -datacenter=NAME`.
#[derive(Debug, clap::Args)]
pub(super) struct InitDatacenterArguments {
    /// Name of the datacenter.
    #[arg(long, value_name = "NAME", default_value = "dc1", conflicts_with = "from_consul")]
    datacenter: String,
    /// DNS domain of the federation.
    #[arg(long, value_name = "NAME", default_value = "consul", conflicts_with = "from_consul")]
    domain: String,
    #[command(flatten)]
    host: HostArguments,
    #[command(flatten)]
    backup: BackupRestoreArguments,
}

pub(super) fn run(arguments: &InitDatacenterArguments) -> CommandResult {
    if arguments.host.consul.from_consul {
        return run_from_consul(arguments);
    }
    let datacenter = parse_datacenter(&arguments.datacenter).map_err(|reason| anyhow!("-datacenter {reason}"))?;
    ensure!(!arguments.domain.is_empty(), "-domain cannot be empty");
    let setup = arguments.host.to_setup()?;
    if let Some(file) = &arguments.backup.restore {
        let outcome = arguments.backup.restore_from(file, &setup, &arguments.host.format)?;
        return arguments.host.finish(&setup, &outcome, SetupClaim::local(""), true);
    }
    let outcome = setup.init(&datacenter, &arguments.domain)?;
    arguments.host.finish(&setup, &outcome, SetupClaim::local(&describe_success(&outcome)), outcome.is_new)
}

fn run_from_consul(arguments: &InitDatacenterArguments) -> CommandResult {
    ensure!(arguments.backup.restore.is_none(), "-restore cannot be combined with -from-consul");
    let host = HostWithConsul::find()?;
    let consul = &host.consul;
    consul.require_first_server()?;
    let (setup, outcome) =
        host.enroll(&arguments.host, |setup| setup.init(&consul.settings.datacenter, &consul.domain()))?;
    arguments.host.finish_from_consul(&host, &setup, &outcome, SetupClaim::local(&describe_success(&outcome)))
}

fn describe_success(outcome: &HostOutcome) -> String {
    let datacenter = &outcome.settings.datacenter;
    if outcome.is_new {
        format!("Initialized datacenter {datacenter}.\n")
    } else {
        format!("Datacenter {datacenter} is already initialized on this host.\n")
    }
}
