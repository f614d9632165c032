//! Undoes `-from-consul` for `tribune reset`, which gives Consul its clients back.

use std::path::Path;

use anyhow::ensure;
use tribune_agent::config::settings::Settings;
use tribune_agent::setup::from_consul::ConvertedHost;
use tribune_agent::setup::{CONFIG_DIR, InstalledHost};
use tribune_core::takeover::ActiveRegistry;

use super::consul_service::main_process;
use super::{converted_host, redirect, units};

/// A host that has anything of `-from-consul`.
pub(in crate::cli) struct MigratingHost(ConvertedHost);

impl MigratingHost {
    /// Returns the host with this configuration directory, if it is one.
    pub(in crate::cli) fn find(config_dir: &Path) -> Option<Self> {
        let files = converted_host();
        let is_migrating = files.is_in_front_of_consul() || units::has_drop_ins();
        (config_dir == Path::new(CONFIG_DIR) && is_migrating).then_some(Self(files))
    }

    /// Returns whether the host's agent has last passed its requests to Consul.
    pub(in crate::cli) fn is_consul_in_charge(&self, host: &InstalledHost) -> anyhow::Result<bool> {
        let route = ConvertedHost::saved_route(&host.data_dir)?;
        Ok(route.registry == ActiveRegistry::Consul && !route.paused)
    }

    /// Fails if clients would then reach a Consul with outdated data, or a firewall would still send them to Tribune.
    pub(in crate::cli) fn require_safe_removal(&self, host: &InstalledHost) -> anyhow::Result<()> {
        ensure!(
            self.is_consul_in_charge(host)? || main_process()?.is_none(),
            "Consul is not in charge, so this host's clients would read outdated data from it and lose their writes. \
             Nothing was changed. Run `tribune takeover undo` first, or stop Consul here: sudo systemctl disable --now \
             consul"
        );
        redirect::require_independent_firewall()
    }

    /// Lets clients reach Consul directly.
    pub(in crate::cli) fn remove_rules(&self, settings: &Settings) -> anyhow::Result<()> {
        remove_rules(settings)
    }

    /// Removes everything else, and any rules that remain.
    pub(in crate::cli) fn remove_files(&self) -> anyhow::Result<()> {
        remove_all(&self.0)
    }
}

/// Removes the rules in front of an agent with these settings.
pub(super) fn remove_rules(settings: &Settings) -> anyhow::Result<()> {
    redirect::unload_rules(&settings.network.dns.iter().map(|address| address.port()).collect::<Vec<_>>())?;
    // A unit does not start if it names a file that is missing.
    units::stop_loading_rules()?;
    redirect::remove_rules_file()
}

/// Removes all that `-from-consul` has added to a host whose agent does not run.
pub(super) fn remove_all(files: &ConvertedHost) -> anyhow::Result<()> {
    redirect::unload_rules(&[])?;
    units::stop_loading_rules()?;
    redirect::remove_rules_file()?;
    units::run_as_tribune()?;
    files.remove()
}
