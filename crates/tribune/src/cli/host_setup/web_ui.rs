//! Tells the operator of a new server how to reach its web UI.

use std::net::SocketAddr;
use std::path::Path;

use tribune_agent::config::settings::Settings;
use tribune_agent::data_dir::ROTATED_ROOTS_FILE;
use tribune_agent::setup::{CA_CERTIFICATE_FILE, MANAGEMENT_TOKEN_FILE};

use super::sudo_prefix;

/// Returns the address, how to log in and how to trust the certificate, or `None` unless the UI has a fixed HTTPS port.
pub(super) fn describe_web_ui(settings: &Settings, config_dir: &Path) -> Option<String> {
    let path = settings.ui_path.as_ref()?;
    let listener = settings.network.https.first().filter(|address| address.port() != 0)?;
    let host = if listener.ip().is_unspecified() { settings.network.advertise } else { listener.ip() };
    let mut text = format!("\nWeb UI: https://{}{path}\n", SocketAddr::new(host, listener.port()));

    let sudo = sudo_prefix();
    let token_file = config_dir.join(MANAGEMENT_TOKEN_FILE);
    if token_file.exists() {
        text.push_str(&format!("    Log in with the token from: {sudo}cat {}\n", token_file.display()));
    } else {
        text.push_str("    Log in with the datacenter's management token, or another ACL token.\n");
    }

    if settings.tls.https_files.as_ref().is_some_and(|files| files.cert_file.is_none()) {
        let rotated = settings.data_dir.as_ref().map(|dir| dir.join(ROTATED_ROOTS_FILE)).filter(|file| file.exists());
        let root = rotated.unwrap_or_else(|| config_dir.join(CA_CERTIFICATE_FILE));
        text.push_str(&format!(
            "    Your browser warns about the certificate until you import this authority: {sudo}cat {}\n    \
             To serve a certificate of your own instead, set tls.https.cert_file and tls.https.key_file.\n",
            root.display()
        ));
    }
    Some(text)
}
