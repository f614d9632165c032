//! `tribune takeover clean-up`: leaves a host as after `tribune join`, once its migration is finished.
//!
//! Everything is checked and staged before the first change. The command can be repeated after an interruption, because
//! the last thing that it removes is the drop-in for the agent's user.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, bail, ensure};
use nix::unistd::Uid;
use tribune_agent::config::settings::Settings;
use tribune_agent::setup::from_consul::{ConvertedHost, LastingConfig};
use tribune_agent::setup::{CONFIG_DIR, FileOwner, HostSetup};
use tribune_client::agent::AgentTokenKind;
use tribune_client::{Client, operator, takeover};
use tribune_core::takeover::ActiveRegistry;

use super::consul_service::CONSUL_UNIT;
use super::{converted_host, redirect, removal, units};
use crate::cli::connection::block_on;
use crate::cli::host_setup::membership_check::{agent_client, repeat_check, wait_for_membership};
use crate::cli::host_setup::{HostArguments, package_user, systemctl};
use crate::cli::output::{CommandResult, print, succeed_with};
use crate::cli::program::{run_command, run_program};

/// How long this agent may take to hear of a `finish` that has just returned elsewhere.
const FINISH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

pub(in crate::cli) fn run() -> CommandResult {
    ensure!(Uid::effective().is_root(), "clean-up changes this host's units and rules: run it with sudo");
    let files = converted_host();
    let setup = HostArguments::default().to_setup()?;
    let settings = setup.current_settings()?;
    if !files.is_in_front_of_consul() && !units::has_drop_ins() {
        ensure!(
            settings.takeover.agent.is_none() && !Path::new(redirect::RULES_FILE).exists(),
            "this host was not set up with -from-consul, so nothing was changed. After `tribune takeover finish`, stop \
             Consul, remove the takeover block, the ports from 28500 and the rules in {}, and restart Tribune",
            redirect::RULES_FILE
        );
        return succeed_with("This host has nothing left of a migration.\n");
    }

    let mut lasting = None;
    if files.is_in_front_of_consul() {
        lasting = Some(prepare(&files, &settings)?);
    }
    eprintln!("Stopping Consul...");
    stop_consul()?;

    eprintln!("Restarting Tribune on the usual ports...");
    systemctl(&["stop"]).context("failed to stop the agent")?;
    let report = lasting.as_ref().map(describe_copies).unwrap_or_default();
    if let Some(lasting) = lasting {
        lasting.install()?;
    }
    removal::remove_rules(&settings)?;
    units::run_as_tribune()?;
    systemctl(&["start"]).context("failed to start the agent; see `journalctl -u tribune`")?;
    print(report)?;
    wait_until_working(&HostArguments::default().to_setup()?)?;
    print(format!(
        "This host no longer needs Consul. You can uninstall it, with its user and its directories.\n\
         From now on, define services and change settings in {CONFIG_DIR}. Scripts run as the user tribune.\n"
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// Checks that the host can do without Consul, and stages its new configuration.
fn prepare(files: &ConvertedHost, settings: &Settings) -> anyhow::Result<LastingConfig> {
    let client = agent_client(settings)?.context("the agent has no operator socket")?;
    let data_dir = settings.data_dir.as_deref().context("data_dir is not set")?;
    // An interrupted attempt has left the agent stopped.
    let is_running = systemctl(&["is-active"]).is_ok();
    if is_running {
        block_on(require_finished(&client))?;
    } else {
        let is_finished = ConvertedHost::saved_route(data_dir)?.finished;
        ensure!(is_finished, "the agent does not know that the migration is finished: start it, and run this again");
    }
    redirect::require_independent_firewall()?;

    let user = package_user().context("the user tribune does not exist: install the package")?;
    let can_read = |file: &Path| run_command(as_user("test", user).arg("-r").arg(file), "").is_ok();
    let lasting = files.stage_lasting_config(user.group, can_read)?;
    let mut checked = validate(&lasting, user);
    if is_running && checked.is_ok() {
        checked = block_on(prepare_restart(&client, settings));
    }
    if let Err(error) = checked {
        lasting.remove_staged()?;
        return Err(error);
    }
    Ok(lasting)
}

async fn require_finished(client: &Client) -> anyhow::Result<()> {
    let read_route = async || anyhow::Ok(client.query(&takeover::route()).await?.value);
    let is_finished = async || {
        ensure!(read_route().await?.finished, "the migration is not finished");
        Ok(())
    };
    if read_route().await.context("cannot ask the agent")?.registry == ActiveRegistry::Consul {
        bail!("Consul is in charge, so nothing was changed. To take Tribune off this host, run `sudo tribune reset`");
    }
    match tokio::time::timeout(FINISH_TIMEOUT, repeat_check(is_finished)).await {
        Ok(finished) => finished,
        Err(_) => bail!("the migration is not finished, so nothing was changed. First run `tribune takeover finish`"),
    }
}

/// Reads the staged files as the user that will have to.
fn validate(lasting: &LastingConfig, user: FileOwner) -> anyhow::Result<()> {
    let mut command = as_user(std::env::current_exe()?, user);
    let validated = run_command(command.args(["validate", "-quiet"]).args(lasting.file_paths()), "");
    validated.map(drop).context("the agent would not start as the user tribune, so nothing was changed")
}

async fn prepare_restart(client: &Client, settings: &Settings) -> anyhow::Result<()> {
    if !settings.cluster.is_server() {
        return Ok(());
    }
    let advice = "restarting this server could cost the quorum, so nothing was changed. See `sudo tribune status`";
    repeat_check(|| check_servers(client)).await.context(advice)?;
    // The agent may have saved Consul's, which can change all tokens.
    Ok(client.set_agent_token(AgentTokenKind::Replication, "").await?)
}

async fn check_servers(client: &Client) -> anyhow::Result<()> {
    ensure!(client.query(&operator::autopilot_state()).await?.value.healthy, "not all servers are healthy");
    Ok(())
}

/// Consul may have been uninstalled already.
fn stop_consul() -> anyhow::Result<()> {
    if run_program("systemctl", &["cat", CONSUL_UNIT], "").is_ok() {
        run_program("systemctl", &["disable", "--now", CONSUL_UNIT], "").context("failed to stop Consul")?;
        // A server of Consul exits with 1 when it is stopped. This fails if systemd has already forgotten the unit.
        let _ = run_program("systemctl", &["reset-failed", CONSUL_UNIT], "");
    }
    Ok(())
}

/// Returns only when the next host may restart, so that a loop over all hosts is safe.
fn wait_until_working(setup: &HostSetup) -> anyhow::Result<()> {
    let settings = setup.current_settings()?;
    let client = agent_client(&settings)?.context("the agent has no operator socket")?;
    block_on(wait_for_membership(&client, &settings))?;
    if settings.cluster.is_server() {
        block_on(repeat_check(|| check_servers(&client))).context("see `sudo tribune status` before you go on")?;
    }
    Ok(())
}

fn describe_copies(lasting: &LastingConfig) -> String {
    let mut text = String::new();
    for name in &lasting.staged {
        text += &format!("Wrote {CONFIG_DIR}/{name}\n");
    }
    for (original, copy) in &lasting.copied_certificates {
        text += &format!("Copied {} to {}\n", original.display(), copy.display());
    }
    if !lasting.copied_certificates.is_empty() {
        text += "Tribune does not renew these files for HTTPS. Whatever does must now replace the copies.\n";
    }
    text
}

fn as_user(program: impl AsRef<std::ffi::OsStr>, user: FileOwner) -> Command {
    let mut command = Command::new(program);
    command.uid(user.user).gid(user.group).current_dir("/");
    command
}
