//! `-from-consul` of `init` and `join`: enrolls a host on which Consul runs, and puts Tribune in front of Consul.
//!
//! ```text
//!   read Consul ─▶ write files ─▶ reach Consul ─▶ enroll ─▶ start the agent ─▶ redirect clients ─▶ reload Consul
//!                  ╰──── a failure removes everything ────╯  ╰────── the command can be repeated, or reset ──────╯
//! ```
//!
//! While Consul is in charge, clients are redirected only to a working agent, so no earlier failure affects them.

pub(super) mod clean_up;
mod consul_service;
mod redirect;
pub(super) mod removal;
mod units;

use std::path::Path;

use anyhow::{Context as _, ensure};
use nix::unistd::Uid;
use tribune_agent::config::ConfigSources;
use tribune_agent::config::settings::Settings;
use tribune_agent::setup::from_consul::{ConvertedHost, InstalledConsul};
use tribune_agent::setup::{CONFIG_DIR, FileOwner, HostOutcome, HostSetup, InstalledHost};
use tribune_api::invitation::InvitationCode;
use tribune_api::takeover::TakeoverRisk;
use tribune_client::takeover;

use super::connection::block_on;
use super::host_setup::membership_check::{agent_client, repeat_check};
use super::host_setup::{HostArguments, systemctl};
use consul_service::ConsulService;

#[derive(Debug, Default, PartialEq, clap::Args)]
pub(super) struct FromConsulArguments {
    /// Takes the name, datacenter, ports and settings of the Consul agent that runs here, and sends its clients to
    /// Tribune, which passes their requests on until `tribune takeover run`. Needs root, systemd and nftables.
    #[arg(long, conflicts_with_all = ["config_dir", "data_dir", "node", "advertise", "no_start"])]
    pub(super) from_consul: bool,
    /// With -from-consul, lets HTTPS clients of an agent with auto_encrypt see a certificate from Tribune's CA.
    #[arg(long, value_name = "NAME", value_parser = ["https-issuer"], requires = "from_consul")]
    accept: Option<String>,
}

/// A host on which Consul runs.
pub(super) struct HostWithConsul {
    pub(super) consul: InstalledConsul,
    service: ConsulService,
    files: ConvertedHost,
}

impl HostWithConsul {
    /// Reads the running Consul agent. Changes nothing.
    pub(super) fn find() -> anyhow::Result<Self> {
        ensure!(Uid::effective().is_root(), "-from-consul changes this host's units and rules: run it with sudo");
        let service = ConsulService::find()?;
        systemctl(&["cat"]).context("-from-consul needs the unit tribune.service: install the package")?;
        redirect::require_programs()?;
        let consul = InstalledConsul::read(service.sources.clone(), &service.working_dir)?;
        Ok(Self { consul, service, files: converted_host() })
    }

    /// Like [`Self::find`], for a host that has this invitation.
    pub(super) fn find_invited(code: &InvitationCode) -> anyhow::Result<Self> {
        let host = Self::find()?;
        host.consul.require_invited(code)?;
        Ok(host)
    }

    /// Writes the files for Consul, and has `enroll` write the usual ones.
    pub(super) fn enroll(
        &self,
        arguments: &HostArguments,
        enroll: impl FnOnce(&mut HostSetup) -> anyhow::Result<HostOutcome>,
    ) -> anyhow::Result<(HostSetup, HostOutcome)> {
        let setup = arguments.to_setup()?;
        let is_set_up = InstalledHost::find(&setup)?.is_some_and(|host| host.is_set_up());
        ensure!(
            !is_set_up || self.files.is_in_front_of_consul(),
            "this host is already set up without -from-consul, or its migration is over. To start over, run `sudo \
             tribune reset`"
        );
        let group = setup.owner.context("the user tribune does not exist: install the package")?.group;

        let attempt = || {
            if !is_set_up {
                self.check_host(arguments, &setup)?;
                self.files.write(&self.consul, group)?;
            }
            let mut setup = arguments.to_setup()?;
            setup.node = Some(self.consul.settings.identity.name.to_string());
            setup.owner = Some(FileOwner { user: self.service.owner.user, group });
            redirect::open_way_to_consul(&self.consul.rules)?;
            self.service.check_api(&self.consul, &*setup.current_settings()?)?;
            let outcome = enroll(&mut setup)?;
            Ok((setup, outcome))
        };
        let enrolled = attempt();
        if enrolled.is_err()
            && !is_set_up
            && let Err(error) = removal::remove_all(&self.files)
        {
            eprintln!("Failed to remove what this command has added; run `sudo tribune reset`: {error:#}");
        }
        enrolled
    }

    /// Lets the agent run as Consul's user, and gives it a token for Consul's API.
    pub(super) fn prepare_start(&self, settings: &Settings) -> anyhow::Result<()> {
        self.consul.provide_recovery_token(self.service.owner)?;
        let (_, warnings) = Settings::read(&ConfigSources::of_paths(&[CONFIG_DIR.into()]))?;
        for warning in warnings {
            eprintln!("warning: {warning}");
        }
        units::run_as_consul(&self.service, &self.consul)?;

        // The agent copies Consul's registrations once, as it starts. What reached Consul later would be lost.
        let has_switched = block_on(InstalledConsul::has_begun_to_switch(settings));
        if has_switched.context("cannot ask Consul which registry is in charge; run this again")? {
            eprintln!("Tribune is in charge, so this host's requests fail until its agent has started.");
            redirect::redirect_clients(&self.consul.rules)?;
        }
        Ok(())
    }

    /// Sends Consul's clients to the running agent, once that knows which registry is in charge. Returns what to tell
    /// the operator.
    pub(super) fn redirect_clients(&self, settings: &Settings) -> anyhow::Result<String> {
        let client = agent_client(settings)?.context("the agent has no operator socket")?;
        let is_open = async || {
            let route = client.query(&takeover::route()).await?.value;
            ensure!(!route.paused, "it holds requests, because it does not know which registry is in charge");
            Ok(())
        };
        block_on(repeat_check(is_open)).context("the agent is not ready for Consul's clients; run this again")?;
        redirect::redirect_clients(&self.consul.rules)?;
        self.service.load_recovery_token(&self.consul, &client)?;

        let ports: Vec<_> = self.consul.rules.ports().map(|port| port.usual.to_string()).collect();
        let mut text = format!("Consul's clients on the ports {} now reach Tribune.\n", ports.join(", "));
        if let Some(file) = self.consul.kept_certificate() {
            text += &format!("HTTPS keeps the certificate {}. You renew it, as before.\n", file.display());
        }
        Ok(text)
    }

    /// Fails if a redirect would cut clients off, or expose a port.
    fn check_host(&self, arguments: &HostArguments, setup: &HostSetup) -> anyhow::Result<()> {
        let own_files = setup.current_settings()?.tls.https_files;
        let has_own_certificate = own_files.is_some_and(|files| files.cert_file.is_some());
        ensure!(
            !self.consul.has_issued_certificate() || has_own_certificate || arguments.consul.accept.is_some(),
            "Consul serves HTTPS with a certificate from auto_encrypt, which Tribune cannot keep, so clients would \
             reject this host. Let them also trust {CONFIG_DIR}/ca.pem from a server of this datacenter, and add {}. \
             Tribune then renews the certificate. Or set tls.https.cert_file and key_file in {CONFIG_DIR}",
            TakeoverRisk::HttpsIssuer.flag()
        );
        if setup.verifies {
            redirect::require_prepared_firewall(&self.consul.rules)?;
        }
        Ok(())
    }
}

/// Returns the commands with which a datacenter's first server invites the other hosts.
pub(super) fn describe_next_steps() -> &'static str {
    "\nInvite each other host of this datacenter, servers with -server and the rest with -client:\n    \
     sudo tribune invite -server | ssh HOST sudo tribune join -from-consul -invite-file=-\n\
     When all hosts of all datacenters have joined, run `tribune takeover check`.\n"
}

/// `-from-consul` works only with the package's directory.
fn converted_host() -> ConvertedHost {
    ConvertedHost::in_directory(Path::new(CONFIG_DIR))
}
