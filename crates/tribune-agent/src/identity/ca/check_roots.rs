//! Gives health checks the roots of the built-in CA after each rotation.

use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::config::settings::TlsSettings;
use crate::identity::security::NodeSecurity;

/// Updates the credentials of checks whenever the roots change.
pub(crate) async fn update_check_roots(security: NodeSecurity, tls: watch::Receiver<TlsSettings>) {
    let mut changes = security.roots.changes();
    if changes.borrow().is_some() {
        // The roots may have changed before this service started.
        changes.mark_changed();
    }
    while changes.changed().await.is_ok() {
        let security = security.clone();
        let tls = tls.borrow().clone();
        let _ = spawn_blocking(move || security.update_probe_credentials(&tls)).await;
    }
}
