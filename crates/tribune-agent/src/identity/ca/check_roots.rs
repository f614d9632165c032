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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;
    use crate::identity::fixtures::TestCredentials;
    use crate::supervisor::fixtures::{eventually, while_running};

    /// The credentials do not show their roots, so a name in the settings marks each update.
    fn settings_named(name: &str) -> TlsSettings {
        TlsSettings { shows_certificate_to_checks: true, server_name: Some(name.to_owned()), ..TlsSettings::default() }
    }

    fn is_updated_with(server: &TestCredentials, name: &str) -> bool {
        format!("{:?}", server.security.probe_credentials).contains(name)
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_rotation_updates_the_credentials_and_it_uses_the_latest_settings() {
        let server = TestCredentials::generate();
        let tls = watch::Sender::new(settings_named("at-start"));
        while_running(update_check_roots(server.security.clone(), tls.subscribe()), async {
            sleep(Duration::from_secs(1)).await;
            assert!(!is_updated_with(&server, "at-start"));
            tls.send_replace(settings_named("after-reload"));
            server.builtin.adopt(server.next_ca()).unwrap();
            eventually("the credentials are updated", || is_updated_with(&server, "after-reload")).await;
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_rotation_before_the_start_is_not_missed() {
        let server = TestCredentials::generate();
        server.builtin.adopt(server.next_ca()).unwrap();
        let tls = watch::Sender::new(settings_named("at-start"));
        let updated = eventually("the credentials are updated", || is_updated_with(&server, "at-start"));
        while_running(update_check_roots(server.security.clone(), tls.subscribe()), updated).await;
    }
}
