//! What `tribune init` and `tribune join -invite-file` share: their flags, and starting the agent afterward.

pub(super) mod membership_check;
mod web_ui;

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::SocketAddr as UnixSocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use nix::unistd::{Uid, User};
use serde_json::json;
use tribune_agent::config::settings::Settings;
use tribune_agent::config::{ConfigSource, ConfigSources};
use tribune_agent::data_dir::ENROLLED_CONFIG_FILE;
use tribune_agent::operator_socket::DEFAULT_OPERATOR_SOCKET;
use tribune_agent::setup::from_consul::ConvertedHost;
use tribune_agent::setup::{
    CONFIG_DIR, FileOwner, HostOutcome, HostSetup, MANAGEMENT_TOKEN_FILE, is_setup_pending, own_addresses,
};
use tribune_core::DatacenterName;

use super::backup::schedule::describe_backups;
use super::connection::block_on;
use super::from_consul::{FromConsulArguments, HostWithConsul, describe_next_steps};
use super::output::{CommandResult, OutputFormat};
use super::program::run_program;
use membership_check::{agent_client, wait_for_link, wait_for_membership};

pub(super) const DATA_DIR: &str = "/var/lib/tribune";
const PACKAGE_NAME: &str = "tribune";

/// How long to try while no server of an invitation responds.
const PATIENCE: Duration = Duration::from_secs(10);

/// How long to wait for a server to create its first tokens and to reach the primary, and then for its membership.
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
const SETUP_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default, PartialEq, clap::Args)]
pub(super) struct HostArguments {
    /// Directory to write the configuration to [default: /etc/tribune.d]. Your own files in it override the generated
    /// one.
    #[arg(long, value_name = "DIRECTORY")]
    config_dir: Option<PathBuf>,
    /// Directory for the agent's state [default: /var/lib/tribune].
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: Option<PathBuf>,
    /// Name of this node [default: the host name].
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Address at which other nodes reach this one. Defaults to the one from which `join` reaches the servers, or else
    /// to a private one. To correct it, repeat the command.
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<String>,
    /// Does not start the packaged service.
    #[arg(long)]
    no_start: bool,
    /// Skips the detection of this host's address, and the checks of its address, ports, clock and membership.
    #[arg(long)]
    no_verify: bool,
    #[command(flatten)]
    pub(super) consul: FromConsulArguments,
    #[command(flatten)]
    pub(super) format: OutputFormat,
}

/// What a command claims once the agent works.
#[derive(Clone, Copy)]
pub(super) struct SetupClaim<'a> {
    pub(super) verified: &'a str,
    /// What is true without a check of the running agent.
    pub(super) unverified: &'a str,
    /// The datacenter that this one must reach.
    pub(super) inviter: Option<&'a DatacenterName>,
}

impl<'a> SetupClaim<'a> {
    /// Returns a claim that says nothing about other hosts.
    pub(super) fn local(text: &'a str) -> Self {
        Self { verified: text, unverified: text, inviter: None }
    }
}

impl HostArguments {
    pub(super) fn in_directories(config_dir: Option<PathBuf>, data_dir: Option<PathBuf>) -> Self {
        Self { config_dir, data_dir, ..Self::default() }
    }

    pub(super) fn to_setup(&self) -> anyhow::Result<HostSetup> {
        let config_dir = std::path::absolute(self.config_dir.as_deref().unwrap_or(Path::new(CONFIG_DIR)))?;
        let is_for_package = config_dir == Path::new(CONFIG_DIR) && Uid::effective().is_root();
        let mut owner = if is_for_package { package_user() } else { None };
        // During a migration, the agent runs as Consul's user.
        if let Some(owner) = &mut owner
            && ConvertedHost::in_directory(&config_dir).is_in_front_of_consul()
            && let Ok(dir) = std::fs::metadata(DATA_DIR)
        {
            owner.user = dir.uid();
        }
        Ok(HostSetup {
            sources: ConfigSources { files: other_files(&config_dir)?, ..ConfigSources::default() },
            config_dir,
            data_dir: self.data_dir.as_deref().map(std::path::absolute).transpose()?,
            default_data_dir: Some(DATA_DIR.into()),
            node: self.node.clone(),
            advertise: self.advertise.clone(),
            owner,
            patience: PATIENCE,
            verifies: !self.no_verify,
            is_unattended: false,
            follows_other_primary: false,
            is_linked_to_inviter: false,
            running_inviter: None,
        })
    }

    /// Lists the files, starts the packaged service or says how to start the agent, and prints the next steps. If it
    /// starts the service, it prints `claim` only once the agent works.
    pub(super) fn finish(
        &self,
        setup: &HostSetup,
        outcome: &HostOutcome,
        claim: SetupClaim<'_>,
        is_first_server: bool,
    ) -> CommandResult {
        let is_packaged = setup.config_dir == Path::new(CONFIG_DIR) && systemctl(&["cat"]).is_ok();
        let starts = is_packaged && !self.no_start;
        let changes_service = starts && (systemctl(&["is-active"]).is_err() || systemctl(&["is-enabled"]).is_err());
        if !starts {
            self.format.explain(claim.unverified)?;
        }
        self.explain_locations(setup, outcome)?;

        if !starts && outcome.has_new_address {
            self.format.explain("\nThe address has changed, so stop the agent if it is running.\n")?;
        }
        let sudo = sudo_prefix();
        if !is_packaged {
            let dir = setup.config_dir.display();
            self.format.explain(format!(
                "\nStart the agent, unless it is running:\n    {sudo}tribune agent -config-dir={dir}\n"
            ))?;
        } else if self.no_start {
            self.format.explain(format!(
                "\nStart the agent, unless it is running:\n    {sudo}systemctl enable --now {PACKAGE_NAME}\n"
            ))?;
        } else {
            self.start_agent(outcome, claim)?;
        }
        if !starts {
            self.format.explain(describe_unverified(&outcome.settings))?;
        }
        describe_backups(outcome, is_packaged, &self.format)?;
        if let Some(text) = web_ui::describe_web_ui(&outcome.settings, &setup.config_dir) {
            self.format.explain(text)?;
        }
        if is_first_server {
            let invite = operator_command(&outcome.settings, "invite -server -uses=2");
            self.format.explain(format!(
                "\nTo add two more servers, run this here, and `{sudo}tribune join` on each of them:\n"
            ))?;
            self.format.explain(format!("    {invite}\n"))?;
        }

        self.print_result(outcome, changes_service)
    }

    /// Like [`Self::finish`], on a host whose clients then go from Consul to Tribune.
    pub(super) fn finish_from_consul(
        &self,
        host: &HostWithConsul,
        setup: &HostSetup,
        outcome: &HostOutcome,
        claim: SetupClaim<'_>,
    ) -> CommandResult {
        let changes_service = systemctl(&["is-active"]).is_err() || systemctl(&["is-enabled"]).is_err();
        self.explain_locations(setup, outcome)?;
        host.prepare_start(&outcome.settings)?;
        self.start_agent(outcome, claim)?;
        self.format.explain(host.redirect_clients(&outcome.settings)?)?;
        describe_backups(outcome, true, &self.format)?;
        if outcome.has_management_token {
            self.format.explain(describe_next_steps())?;
        }
        self.print_result(outcome, changes_service)
    }

    fn print_result(&self, outcome: &HostOutcome, changes_service: bool) -> CommandResult {
        let settings = &outcome.settings;
        let result = json!({
            "Changed": outcome.is_new || outcome.has_new_address || changes_service,
            "Node": settings.identity.name.as_str(),
            "Datacenter": settings.datacenter.as_str(),
            "Server": settings.cluster.is_server(),
            "Address": settings.network.advertise.to_string(),
        });
        self.format.print(&result, |_| String::new())
    }

    /// Prints where the token and the configuration are, and how other hosts and commands reach the agent.
    fn explain_locations(&self, setup: &HostSetup, outcome: &HostOutcome) -> anyhow::Result<()> {
        let dir = setup.config_dir.display();
        if outcome.has_management_token {
            let note = match outcome.settings.acl.initial_management {
                Some(_) => "from acl.tokens.initial_management",
                None => "the only copy; store another safely",
            };
            self.format.explain(format!("Management token: {dir}/{MANAGEMENT_TOKEN_FILE} ({note})\n"))?;
        }
        self.format.explain(format!("Configuration:    {dir}\n"))?;
        self.format.explain(self.describe_address(outcome))?;
        if let Some(address) = custom_socket_address(&outcome.settings) {
            self.format.explain(format!("Commands:         export CONSUL_HTTP_ADDR={address}\n"))?;
        } else if outcome.settings.operator_socket_path().is_some_and(|socket| !fits_socket_address(&socket)) {
            self.format.explain(
                "Commands:         need a token, unless you set operator_socket.path to a shorter, absolute path\n",
            )?;
        }
        Ok(())
    }

    fn describe_address(&self, outcome: &HostOutcome) -> String {
        let address = outcome.settings.network.advertise;
        let mut others = own_addresses();
        others.retain(|other| *other != address && other.is_ipv4() == address.is_ipv4());
        // Only the address of a first server has not been tried by another host.
        if others.is_empty() || self.advertise.is_some() || self.consul.from_consul || !outcome.has_management_token {
            return format!("Address:          {address}\n");
        }
        format!(
            "Address:          {address} (if other hosts cannot reach it, run this again with -advertise and one of \
             {others:?})\n"
        )
    }

    fn start_agent(&self, outcome: &HostOutcome, claim: SetupClaim<'_>) -> anyhow::Result<()> {
        let settings = &outcome.settings;
        let failed = "failed to start the agent; see `journalctl -u tribune`";
        if outcome.has_new_address {
            systemctl(&["restart"]).context(failed)?;
        }
        systemctl(&["enable", "--now"]).context(failed)?;
        settings.data_dir.as_deref().map_or(Ok(()), wait_for_setup)?;

        match agent_client(settings)? {
            Some(client) if !self.no_verify => {
                block_on(wait_for_membership(&client, settings))?;
                if let Some(inviter) = claim.inviter {
                    block_on(wait_for_link(&client, inviter))?;
                }
                self.format.explain(format!("The agent is running, and is a member of {}.\n", settings.datacenter))?;
                self.format.explain(claim.verified)?;
            }
            _ => {
                self.format.explain(claim.unverified)?;
                self.format.explain(format!("The agent is running. {}", describe_unverified(settings)))?;
            }
        }
        Ok(())
    }
}

/// Returns the user that the package has created for the agent.
pub(super) fn package_user() -> Option<FileOwner> {
    let user = User::from_name(PACKAGE_NAME).ok()??;
    Some(FileOwner { user: user.uid.as_raw(), group: user.gid.as_raw() })
}

/// Returns the prefix for a suggested command. A user who has set a host up without root owns its files and its agent.
pub(super) fn sudo_prefix() -> &'static str {
    if Uid::effective().is_root() { "sudo " } else { "" }
}

fn describe_unverified(settings: &Settings) -> String {
    format!("Its membership has not been verified. To do that, run `{}`.\n", operator_command(settings, "status"))
}

/// Returns a command line that reaches the agent through its operator socket.
fn operator_command(settings: &Settings, arguments: &str) -> String {
    let sudo = sudo_prefix();
    // sudo does not pass CONSUL_HTTP_ADDR on.
    let flag = match custom_socket_address(settings) {
        Some(address) if !sudo.is_empty() => format!(" -http-addr={address}"),
        _ => String::new(),
    };
    format!("{sudo}tribune {arguments}{flag}")
}

/// Returns the address of the operator socket, if the agent can bind it and commands do not find it by themselves.
fn custom_socket_address(settings: &Settings) -> Option<String> {
    let socket = settings.operator_socket_path()?;
    if socket == Path::new(DEFAULT_OPERATOR_SOCKET) || !fits_socket_address(&socket) {
        return None;
    }
    Some(format!("unix://{}", socket.display()))
}

/// Linux limits the path of a Unix socket to 107 bytes.
fn fits_socket_address(path: &Path) -> bool {
    UnixSocketAddr::from_pathname(path).is_ok()
}

/// Lists the configuration files of a directory that an enrollment does not write.
fn other_files(dir: &Path) -> anyhow::Result<Vec<ConfigSource>> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot read {}; run this as root", dir.display()))?,
    };
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|it| it == "hcl" || it == "json"));
    paths.retain(|path| !path.is_dir() && !path.ends_with(ENROLLED_CONFIG_FILE));
    paths.sort();
    Ok(paths.into_iter().map(ConfigSource::Path).collect())
}

pub(super) fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    run_program("systemctl", &[arguments, &[PACKAGE_NAME]].concat(), "").map(drop)
}

fn wait_for_setup(data_dir: &Path) -> anyhow::Result<()> {
    let deadline = Instant::now() + SETUP_TIMEOUT;
    if is_setup_pending(data_dir) {
        eprintln!("Waiting for the server to complete the setup...");
    }
    while is_setup_pending(data_dir) {
        if Instant::now() > deadline {
            bail!("the server has not completed the setup yet, and keeps trying; `journalctl -u tribune` shows why");
        }
        std::thread::sleep(SETUP_POLL_INTERVAL);
    }
    Ok(())
}
