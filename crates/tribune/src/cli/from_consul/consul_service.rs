//! The Consul agent that systemd runs on this host: its command line, its user and its API.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::{Args as _, Command, FromArgMatches as _};
use nix::unistd::Pid;
use tribune_agent::config::settings::Settings;
use tribune_agent::config::{ConfigEnvironment, ConfigSources};
use tribune_agent::setup::FileOwner;
use tribune_agent::setup::from_consul::InstalledConsul;
use tribune_client::{Client, Config, Error, acl, status};
use tribune_core::acl::TokenSecret;
use tribune_os::StartedProcess;

use crate::cli::agent::AgentArguments;
use crate::cli::connection::block_on;
use crate::cli::flag::with_go_rules;
use crate::cli::go_flags::{self, Invocation};
use crate::cli::host_setup::membership_check::{impatient_config, repeat_check};
use crate::cli::program::run_program;

/// The name of Consul's unit.
pub(super) const CONSUL_UNIT: &str = "consul";

/// The main process of that unit.
pub(super) struct ConsulService {
    pid: Pid,
    pub(super) sources: ConfigSources,
    pub(super) working_dir: PathBuf,
    pub(super) owner: FileOwner,
    /// All groups of the process.
    pub(super) groups: Vec<u32>,
}

impl ConsulService {
    pub(super) fn find() -> anyhow::Result<Self> {
        let pid = main_process()?.context(
            "the unit consul.service is not running. Start it, and run this again. Consul in a container or without \
             systemd can only be migrated with downtime",
        )?;
        let process = StartedProcess::inspect(pid.as_raw().cast_unsigned());
        let process = process.with_context(|| format!("cannot inspect Consul's process {pid}"))?;
        Ok(Self {
            pid,
            sources: parse_command_line(&process.words)?,
            working_dir: process.working_dir,
            owner: FileOwner { user: process.user, group: process.group },
            groups: [vec![process.group], process.other_groups].concat(),
        })
    }

    /// Checks that Tribune's `settings` lead to Consul's API, and that Consul uses no token that would be lost.
    pub(super) fn check_api(&self, consul: &InstalledConsul, settings: &Settings) -> anyhow::Result<()> {
        let client = consul_client(settings)?;
        // A host that runs this at boot may be faster than Consul.
        let has_leader = async || {
            ensure!(!client.query(&status::leader()).await?.value.is_empty(), "it has no leader");
            Ok(())
        };
        block_on(repeat_check(has_leader)).context("Consul's agent does not work, so nothing was changed")?;
        if !consul.settings.acl.enabled {
            return Ok(());
        }
        let in_use = match block_on(async { Ok(client.query(&acl::own_token()).await) })? {
            Ok(response) => response.value.secret_id.map_or(TokenSecret::ANONYMOUS, TokenSecret::new),
            // The default token does not exist, so requests without a token fail already.
            Err(Error::Refused { status: 403, .. }) => return Ok(()),
            Err(error) => bail!("cannot ask Consul for its default token, so nothing was changed: {error}"),
        };
        consul.require_saved_default_token(&in_use)
    }

    /// With ACLs, makes sure that Consul accepts the recovery token in its files. Tribune's `agent` reloads it, because
    /// only that can hold the clients meanwhile.
    pub(super) fn load_recovery_token(&self, consul: &InstalledConsul, agent: &Client) -> anyhow::Result<()> {
        if !consul.settings.acl.enabled {
            return Ok(());
        }
        block_on(async { Ok(agent.reload_consul(self.pid.as_raw()).await?) })
            .context("Consul does not accept a recovery token yet. See `journalctl -u consul`, and run this again")
    }
}

/// Returns the main process of Consul's unit, if it runs.
pub(super) fn main_process() -> anyhow::Result<Option<Pid>> {
    let shown = run_program("systemctl", &["show", "--value", "--property=MainPID", CONSUL_UNIT], "")?;
    let pid: i32 = shown.trim().parse().context("systemctl printed no process ID")?;
    Ok((pid != 0).then(|| Pid::from_raw(pid)))
}

fn consul_client(settings: &Settings) -> anyhow::Result<Client> {
    let (api, url) = settings.takeover.own_consul().context("takeover.http is not set")?;
    Ok(Client::new(Config { tls: api.read_tls(url)?, ..impatient_config(url.to_string().trim_end_matches('/'))? })?)
}

/// Parses Consul's command line. `tribune agent` has the flags of `consul agent`.
fn parse_command_line(command_line: &[OsString]) -> anyhow::Result<ConfigSources> {
    let words: Vec<_> = command_line.iter().skip(1).cloned().collect();
    ensure!(
        words.first().is_some_and(|word| word == "agent"),
        "the main process of consul.service is not `consul agent`. If it is a script, start Consul there with exec"
    );

    let unknown = |reason: String| anyhow!("cannot read the flags of Consul's unit: {reason}");
    let tree = with_go_rules(Command::new(CONSUL_UNIT).subcommand(AgentArguments::augment_args(Command::new("agent"))));
    let Invocation::Run(words) = go_flags::read(&tree, words).map_err(unknown)? else {
        return Err(unknown("they start no agent".to_owned()));
    };
    let matches = tree.no_binary_name(true).try_get_matches_from(words).map_err(|error| unknown(error.to_string()))?;
    let flags = matches.subcommand_matches("agent").context("Consul's unit starts no agent")?;
    // The variables are those of this command, and Consul reads none of them.
    Ok(ConfigSources { environment: ConfigEnvironment::default(), ..AgentArguments::from_arg_matches(flags)?.0 })
}

#[cfg(test)]
mod tests {
    use tribune_agent::config::ConfigSource;

    use super::*;

    #[test]
    fn flags_are_read_as_consul_reads_them() {
        let parse = |line: &str| parse_command_line(&Vec::from_iter(line.split(' ').map(OsString::from)));
        let sources = parse("/usr/bin/consul agent -server -config-dir /etc/consul.d --node=a").unwrap();
        assert_eq!(sources.files, [ConfigSource::Path("/etc/consul.d".into())]);
        assert_eq!(sources.flags.iter().map(|(key, _)| key.as_str()).collect::<Vec<_>>(), ["node_name", "server"]);

        assert!(parse("/bin/sh -c consul").unwrap_err().to_string().contains("exec"));
        assert!(parse("consul agent -other").unwrap_err().to_string().contains("-other"));
    }
}
