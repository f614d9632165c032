//! Hands the parts of a running node to the tasks and operations that maintain its identity.

use std::net::SocketAddr;

use futures::future::OptionFuture;
use parking_lot::Mutex;
use tribune_api::ca::CaStatusBody;
use tribune_core::LogThrottle;
use tribune_http::OperationError;

use super::{RunningNode, RunningRole};
use crate::config::settings::Settings;
use crate::federation::Federation;
use crate::identity::ca::rotation::{CaRotation, is_held_by_expelled};
use crate::identity::certificates::issuer::CertificateIssuer;
use crate::identity::gossip_keys::sync::KeyringSync;
use crate::identity::hosts::host_name::HostName;

impl RunningNode {
    pub(crate) fn host_name(&self) -> HostName<'_> {
        let replica = self.require_server().ok().map(|server| &server.replica);
        let catalog = self.parts.role.catalog();
        HostName { settings: &self.settings, security: &self.parts.security, catalog, replica }
    }

    /// Returns the issuer of a server that issues certificates to client agents.
    pub(crate) fn certificate_issuer(&self) -> Option<CertificateIssuer> {
        let RunningRole::Server(server, federation) = &self.parts.role else { return None };
        let federation = federation.clone();
        Some(CertificateIssuer {
            ca_store: server.agent_ca.clone()?,
            credentials: self.parts.security.rpc.clone()?,
            builtin_ca: self.parts.security.builtin_ca.clone(),
            authorizer: server.authorizer.clone(),
            replica: server.replica.clone(),
            lan_pool: self.parts.lan_pool.clone(),
            wan_members: Box::new(move || federation.as_deref().map(Federation::members).unwrap_or_default()),
            takeover: self.parts.takeover.participant.clone(),
            settings: self.settings.load_full(),
            refused_hosts: self.refused_hosts.clone(),
            refusal_throttle: Mutex::new(LogThrottle::per_minute(1)),
        })
    }

    /// Follows the leader's keyring, and rotates it as the leader. Returns only if that does not apply to this node.
    pub(crate) async fn maintain_keyring(&self) {
        if let Some(sync) = self.keyring_sync(&self.settings.load_full()) {
            sync.run().await;
        }
    }

    /// Joins members of this datacenter, and returns the failures. An enrolled host may first need their gossip key.
    pub(super) async fn join_lan(&self, addresses: &[SocketAddr]) -> Vec<(SocketAddr, String)> {
        let failures = self.parts.lan_pool.join(addresses).await.failures;
        let settings = self.settings.load_full();
        let Some(sync) = self.keyring_sync(&settings).filter(|_| failures.len() == addresses.len()) else {
            return failures;
        };
        sync.client.known.guess(addresses);
        // The servers that this host knows may be lost ones that have returned, and would respond too.
        match Box::pin(sync.fetch_keyring(sync.client.known.guesses())).await {
            Ok(()) => self.parts.lan_pool.join(addresses).await.failures,
            Err(error) => {
                let explain = |(address, reason)| (address, format!("{reason}; failed to fetch the keys: {error:#}"));
                failures.into_iter().map(explain).collect()
            }
        }
    }

    fn keyring_sync<'a>(&'a self, settings: &'a Settings) -> Option<KeyringSync<'a>> {
        if !self.parts.lan_pool.is_encrypted() || !settings.tls.trust.is_enrolled() {
            return None;
        }
        let rotation = self.require_server().ok().and_then(|server| server.key_rotation.as_deref());
        let client = self.parts.security.credential_client(settings, &self.parts.lan_pool);
        Some(KeyringSync { client, settings, rotation, leave_requested: &self.leave_requested })
    }

    /// Follows the rotations of the CA. Never returns.
    pub(crate) async fn follow_ca(&self) {
        let security = &self.parts.security;
        let updating_checks = async {
            let mut changes = security.roots.changes();
            if changes.borrow().is_some() {
                // The roots may have changed before this task started.
                changes.mark_changed();
            }
            while changes.changed().await.is_ok() {
                let security = security.clone();
                let settings = self.settings.load_full();
                let _ = tokio::task::spawn_blocking(move || security.update_probe_credentials(&settings.tls)).await;
            }
        };
        let Some(rotation) = self.ca_rotation() else { return updating_checks.await };
        let reporting = self.federation().map(|it| it.report_rotations(&rotation.server.replica, &security.roots));
        tokio::join!(updating_checks, Box::pin(rotation.run()), Box::pin(OptionFuture::from(reporting)));
    }

    /// Starts a rotation on the leader.
    pub(super) async fn start_ca_rotation(&self) -> Result<(), OperationError> {
        let rotation = self.ca_rotation().ok_or_else(OperationError::no_builtin_ca)?;
        rotation.start().await.map_err(|error| OperationError::Failed(format!("{error:#}")))
    }

    /// Returns the progress of the last rotation, as the leader sees it.
    pub(super) fn describe_ca(&self) -> Option<CaStatusBody> {
        let rotation = self.ca_rotation()?;
        let ca = rotation.builtin.current();
        let version = ca.version;
        let datacenters = self.federation().map(|federation| federation.outdated_datacenters(version.generation));
        Some(CaStatusBody {
            generation: version.generation,
            rotating: version.is_rotating() || is_held_by_expelled(&ca, &rotation.server.replica.state()),
            outdated_hosts: rotation.outdated_hosts(version),
            outdated_datacenters: datacenters.unwrap_or_default(),
        })
    }

    fn ca_rotation(&self) -> Option<CaRotation<'_>> {
        let security = &self.parts.security;
        let server = &self.require_server().ok()?.local;
        Some(CaRotation { server, builtin: security.builtin_ca.as_ref()?, security })
    }
}
