//! `tribune reset`: undoes `tribune init` or `tribune join` on this host.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tribune_agent::setup::{CONFIG_DIR, InstalledHost};
use tribune_api::agent::AgentFacts;
use tribune_client::{agent, operator};

use super::connection::{ConnectionArguments, block_on};
use super::from_consul::removal::MigratingHost;
use super::host_setup::{HostArguments, systemctl};
use super::output::{CommandResult, print, succeed_with};

/// How long an agent that was asked to leave may take to release its data directory.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

const RESET: &str = "This host was reset, and is ready for `tribune join` or `tribune init`.\n";

/// Undoes init or join on this host, so that it can be set up again.
///
/// Leaves the datacenter, stops the packaged service, frees the host's name, and removes its key, the agent's data
/// and the generated configuration. Your own files and backups stay. Refuses if the datacenter could lose its
/// quorum or its only copy of the data. During a migration, it gives Consul its clients back.
#[derive(Debug, clap::Args)]
pub(super) struct ResetArguments {
    /// Directory with the configuration [default: /etc/tribune.d].
    #[arg(long, value_name = "DIRECTORY")]
    config_dir: Option<PathBuf>,
    /// Directory with the agent's state, if the configuration names none [default: /var/lib/tribune].
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: Option<PathBuf>,
    /// Also resets a server that cannot leave, or that has the only copy of its datacenter's data.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

impl ResetArguments {
    /// Returns this command with `-force`. Without the directories, it would erase the packaged agent instead.
    fn forced_command(&self) -> String {
        let mut command = "sudo tribune reset -force".to_owned();
        for (flag, dir) in [("-config-dir", &self.config_dir), ("-data-dir", &self.data_dir)] {
            if let Some(dir) = dir {
                command.push_str(&format!(" {flag}={}", dir.display()));
            }
        }
        command
    }
}

pub(super) fn run(arguments: &ResetArguments) -> CommandResult {
    let forced = arguments.forced_command();
    let mut setup =
        HostArguments::in_directories(arguments.config_dir.clone(), arguments.data_dir.clone()).to_setup()?;
    let has_default_dir = setup.config_dir == Path::new(CONFIG_DIR);
    if !has_default_dir {
        // The default data directory may belong to another agent on this machine.
        setup.default_data_dir = None;
    }
    let migrating = MigratingHost::find(&setup.config_dir);
    let Some(host) = InstalledHost::find(&setup)? else {
        if let Some(migrating) = migrating {
            migrating.remove_files()?;
            return succeed_with(RESET);
        }
        return succeed_with("This host is not set up, so there is nothing to reset.\n");
    };
    ensure!(
        arguments.force || !host.is_configured_by_hand,
        "{} has no configuration from `tribune init` or `tribune join`, so nothing was removed. To delete the agent's \
         data in {} anyway: {forced}",
        setup.config_dir.display(),
        host.data_dir.display()
    );

    if let Some(migrating) = &migrating {
        migrating.require_safe_removal(&host)?;
    }
    if host.is_running() {
        let left = leave(arguments, &host);
        if left.is_err() && migrating.as_ref().is_some_and(|it| it.is_consul_in_charge(&host).unwrap_or(false)) {
            eprintln!("Consul is in charge, and keeps its data. What follows concerns only Tribune's idle cluster.");
        }
        left?;
    }
    ensure!(
        arguments.force || !host.may_be_needed(),
        "this server is stopped, and its datacenter may need its vote or its data, so nothing was removed. Start it \
         (sudo systemctl start tribune) and run this again. If it cannot start, or its datacenter has removed it or is \
         gone: {forced}"
    );
    // The agent that has left serves nobody, so this comes before anything slow.
    if let Some(migrating) = &migrating {
        migrating.remove_rules(&host.settings)?;
    }
    stop_agent(&host, has_default_dir)?;

    retire_and_erase(&host, arguments.force)?;
    if let Some(migrating) = migrating {
        migrating.remove_files()?;
    }
    succeed_with(RESET)
}

fn stop_agent(host: &InstalledHost, has_default_dir: bool) -> anyhow::Result<()> {
    if has_default_dir && systemctl(&["cat"]).is_ok() {
        systemctl(&["disable", "--now"]).context("failed to stop the agent, so nothing was removed")?;
    }
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while host.is_running() && Instant::now() < deadline {
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    Ok(())
}

/// Frees the host's name and removes its files. Prints what was kept, and what is left to do.
fn retire_and_erase(host: &InstalledHost, force: bool) -> anyhow::Result<()> {
    // Without the key, this host could no longer give up its name.
    let is_enrolled = host.settings.tls.files.is_some() && !host.is_configured_by_hand;
    // The last server has nobody to ask, and no advice about other servers applies to it.
    let is_last = !host.is_running() && host.is_only_server();
    let retired = if is_enrolled && !is_last && !host.is_running() { block_on(host.retire()) } else { Ok(()) };
    for kept in host.erase(force)? {
        print(format!("Kept {}\n", kept.display()))?;
    }
    if is_last {
        print(format!(
            "This was the only server of its cluster, whose data for {} is deleted.\n",
            host.settings.datacenter
        ))?;
    }
    if let Err(error) = retired {
        let node = &host.settings.identity.name;
        let role = if host.settings.cluster.is_server() { "server" } else { "client" };
        print(format!(
            "The name {node} may still be taken ({error:#}).\n\
             If its datacenter is gone or was rebuilt, there is nothing more to do.\n\
             If this host is a copy of {node}, leave it at that, and join with another -node.\n\
             Otherwise run one of these on a server, to reuse the name or to give it up. Both lock out any other host \
             that runs as {node}:\n    sudo tribune invite -{role} -replace={node}\n    sudo tribune expel {node}\n"
        ))?;
    }
    Ok(())
}

/// Makes the running agent leave. Fails if the reset must not go on.
fn leave(arguments: &ResetArguments, host: &InstalledHost) -> anyhow::Result<()> {
    let connection = arguments.connection.with_operator_socket(host.settings.operator_socket_path());
    let datacenter = &host.settings.datacenter;
    let forced = arguments.forced_command();
    let may_erase = || arguments.force || !host.may_be_needed();
    let own = connection.query("Error querying agent", agent::info());
    ensure!(
        own.as_ref().ok().is_none_or(|own| host.has_node_id(&own.config.node_id)),
        "the agent that responded is not this host's, so nothing was changed. Check -http-addr and CONSUL_HTTP_ADDR"
    );
    // During a migration, Consul's agent has the same node ID, and a request with a token or an address reaches it.
    ensure!(
        own.as_ref().ok().is_none_or(|own| AgentFacts::from_stats(&own.stats).is_some()),
        "Consul's agent responded, which must not leave, so nothing was changed. Run this without a token and an \
         address, or stop Tribune's agent first"
    );
    let is_only_voter = own.and_then(|_| Ok(!may_erase() && !has_other_voter(&connection, host)?));
    ensure!(
        !matches!(is_only_voter, Ok(true)),
        "this is the only server of datacenter {datacenter} that votes, so nothing was changed. If you have just added \
         another one, wait until `tribune status` shows it as a voter. To delete the datacenter with its data, its CA \
         and the secret of its backups: {forced}"
    );
    // The leader refuses this unless the other servers have a quorum by themselves.
    let leave = |_| connection.send("Error leaving", async |client| client.leave_datacenter().await);
    let outcome = is_only_voter.and_then(leave);
    match &outcome {
        Ok(()) => print(format!("Left datacenter {datacenter}.\n"))?,
        Err(error) if may_erase() => eprintln!("{error:#}\nResetting this host nevertheless."),
        Err(error) => bail!(
            "{error:#}\nNothing was removed, because datacenter {datacenter} may need this server. Start its other \
             servers and run this again. If it has removed this server, or is gone: {forced}"
        ),
    }
    Ok(())
}

/// Returns whether this server's own Raft configuration has another voter. It needs no leader.
fn has_other_voter(connection: &ConnectionArguments, host: &InstalledHost) -> anyhow::Result<bool> {
    let raft = connection.query("Error reading the Raft configuration", operator::raft_configuration().stale())?;
    Ok(raft.servers.iter().any(|server| server.voter && !host.has_node_id(&server.id)))
}
