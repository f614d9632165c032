//! Reports the agent's state to systemd when running as a `Type=notify` service.

use std::env;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use tracing::warn;

/// Returns whether systemd has started this process and waits for its notifications.
pub(super) fn is_systemd_service() -> bool {
    env::var_os("NOTIFY_SOCKET").is_some()
}

/// Sends a state such as `READY=1` to systemd.
pub(super) fn notify_systemd(state: &str) {
    let Some(name) = env::var_os("NOTIFY_SOCKET").and_then(|name| name.into_string().ok()) else { return };
    if let Err(error) = send_to_socket(&name, state) {
        warn!(%error, socket = name, "failed to notify systemd");
    }
}

/// Sends a datagram. A name that starts with `@` is in the abstract socket namespace.
fn send_to_socket(name: &str, message: &str) -> io::Result<()> {
    let address = match name.strip_prefix('@') {
        Some(rest) => SocketAddr::from_abstract_name(rest)?,
        None => SocketAddr::from_pathname(name)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address).map(drop)
}
