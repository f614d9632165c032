//! Reports this process's state to systemd when it runs as a `Type=notify` service.

use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::{env, io};

const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// Returns whether systemd has started this process and waits for its notifications.
pub fn is_systemd_service() -> bool {
    env::var_os(SOCKET_VARIABLE).is_some()
}

/// Sends a state such as `READY=1` to systemd, if that waits for it.
pub fn notify_systemd(state: &str) -> io::Result<()> {
    let Ok(name) = env::var(SOCKET_VARIABLE) else { return Ok(()) };
    let sent = parse_address(&name).and_then(|to| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &to));
    sent.map(drop).map_err(|error| io::Error::new(error.kind(), format!("{name}: {error}")))
}

/// A name that starts with `@` is in the abstract socket namespace.
fn parse_address(name: &str) -> io::Result<SocketAddr> {
    match name.strip_prefix('@') {
        #[cfg(target_os = "linux")]
        Some(rest) => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(rest),
        #[cfg(not(target_os = "linux"))]
        Some(_) => Err(io::Error::new(io::ErrorKind::Unsupported, "only Linux has abstract sockets")),
        None => SocketAddr::from_pathname(name),
    }
}
