//! A node's part in the rotation of the built-in CA: its tasks, and the operations of the API.

use tribune_api::ca::CaStatusBody;
use tribune_http::OperationError;

use super::RunningNode;
use crate::server::ca_rotation::{CaRotation, is_held_by_expelled};

impl RunningNode {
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
        let rotating = async {
            if let Some(rotation) = self.ca_rotation() {
                rotation.run().await;
            }
        };
        let reporting = async {
            if let Some((rotation, federation)) = self.ca_rotation().zip(self.federation()) {
                federation.report_rotations(&rotation.server.replica, &security.roots).await;
            }
        };
        tokio::join!(updating_checks, Box::pin(rotating), Box::pin(reporting));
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
        let server = self.require_server().ok()?;
        Some(CaRotation { server, builtin: security.builtin_ca.as_ref()?, security, tokens: &self.parts.tokens })
    }
}
