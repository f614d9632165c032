//! `init -restore` on one host. Nothing is written until the backup and the configuration have passed all checks.

use std::net::{IpAddr, SocketAddr};

use anyhow::ensure;
use tribune_core::state::{DatacenterRebuild, SnapshotRecord};
use tribune_net::HostKey;

use super::running_original::require_lost_servers;
use super::{HostOutcome, HostSetup, is_set_up, key_file};
use crate::backup::backup_file::BackupManifest;
use crate::backup::backup_secret::{BackupSecret, generate_backup_secret};
use crate::backup::restored_state::encode_state;
use crate::identity::hosts::port_check::own_addresses;
use crate::setup::host_config::{HostConfig, has_migrated_port};
use crate::setup::host_files::{HostContent, HostSecrets};
use crate::setup::setup_file::PendingSetup;

/// How a restored datacenter relates to the one that was saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RebuildMode {
    /// It replaces that one, unless one of its servers responds.
    Checked,
    /// It replaces that one.
    Forced,
    /// It is a copy with another CA, which marks it as one for good, so neither can affect the other.
    Rehearsal,
}

impl RebuildMode {
    /// Returns the mode in which a backup is restored. That of a rehearsal copy only ever yields another one.
    fn for_backup(self, manifest: &BackupManifest) -> anyhow::Result<Self> {
        if !manifest.ca.is_rehearsal {
            return Ok(self);
        }
        ensure!(
            self != Self::Checked,
            "this is a backup of a rehearsal copy, which no host or datacenter accepts, so nothing was changed. To \
             rebuild {}, use a backup of its real servers. To get another copy, add -rehearse",
            manifest.datacenter
        );
        Ok(Self::Rehearsal)
    }
}

impl HostSetup {
    /// Makes this host the only server of the datacenter in a backup.
    pub async fn restore(
        &self,
        manifest: &BackupManifest,
        records: Vec<SnapshotRecord>,
        mut secret: BackupSecret,
        mode: RebuildMode,
    ) -> anyhow::Result<HostOutcome> {
        let mode = mode.for_backup(manifest)?;
        let current = self.current_settings()?;
        let purpose = if mode == RebuildMode::Rehearsal { "rehearsal" } else { "restore" };
        let backup = format!("a {purpose} of {} as of {}", manifest.datacenter, manifest.saved);
        if is_set_up(&current) {
            ensure!(self.was_set_up_by(&backup)?, self.already_set_up(&current));
            return self.unchanged(current);
        }

        let config = self.new_config(&manifest.datacenter, &manifest.primary_datacenter, &manifest.domain, true);
        // Hosts and other datacenters look for the new server at the ports of the lost ones.
        let has_migrated_ports = has_migrated_port(&manifest.servers);
        let mut plan = self.plan(HostConfig { backup: Some(backup), has_migrated_ports, ..config })?;
        let detects_address = self.verifies && self.advertise.is_none() && current.network.rpc.ip().is_unspecified();
        if detects_address
            && let Some(address) = reused_address(&manifest.servers, &own_addresses())
            && address != plan.settings.network.advertise
        {
            plan = self.plan(HostConfig { advertise: Some(address.to_string()), ..plan.config })?;
        }
        self.check_chosen_address(&plan.settings)?;

        let key = HostKey::generate()?;
        let rebuild = DatacenterRebuild {
            datacenter: manifest.datacenter.clone(),
            node: plan.settings.identity.name.clone(),
            credential: key.credential(),
            now: tribune_clock::now().into(),
            is_rehearsal: mode == RebuildMode::Rehearsal,
        };
        let mut directory = Vec::new();
        for record in &records {
            if let SnapshotRecord::Datacenter(entry) = record {
                directory.push((**entry).clone());
            }
        }
        let state = rebuild.build_state(records)?;
        if mode == RebuildMode::Checked {
            Box::pin(require_lost_servers(manifest, &directory, state.acl())).await?;
        }

        let mut ca = manifest.ca.clone();
        if rebuild.is_rehearsal {
            secret = generate_backup_secret();
            ca = HostSecrets::generate(&plan.settings)?.ca;
            ca.is_rehearsal = true;
            // No expelled server has this key, so it needs no rotation.
            ca.holders.last_expulsion = state.acl().last_server_expulsion();
        }

        plan.files.install(&HostContent {
            host: key_file(&plan.settings, key),
            address: plan.settings.network.advertise,
            config: plan.config,
            authorities: ca.history()?.trusted_roots(),
            ca: Some(ca),
            backup_secret: Some(secret),
            restored_state: Some(encode_state(&state)?),
            servers: Vec::new(),
            management_token: None,
            setup: PendingSetup::default(),
        })?;
        Ok(HostOutcome { is_new: true, has_new_address: false, has_management_token: false, settings: plan.settings })
    }
}

/// Returns the address that this host has taken over from a lost server. Hosts are known to reach it, whereas the
/// default one may be that of a NAT interface.
fn reused_address(servers: &[String], own: &[IpAddr]) -> Option<IpAddr> {
    let addresses = servers.iter().filter_map(|server| server.parse::<SocketAddr>().ok());
    addresses.map(|address| address.ip()).find(|address| own.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_a_lost_server_is_preferred() {
        let servers = ["192.168.56.11:8300", "192.168.56.12:8300"].map(str::to_owned);
        let own = [IpAddr::from([10, 0, 2, 15]), IpAddr::from([192, 168, 56, 12])];
        assert_eq!(reused_address(&servers, &own), Some(own[1]));
        assert_eq!(reused_address(&servers, &own[..1]), None);
    }
}
