//! The demo's ports. Everything listens on 127.0.0.1, the only IPv4 loopback address of macOS, so ports alone tell the
//! servers apart. Concurrent demos prefer different ports, so that they do not race.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

/// Distance between a port and its next alternative. The preferred ports of all demos lie closer together than this, so
/// no two have an alternative in common.
pub(super) const ALTERNATIVE_STEP: u16 = 2000;
/// The lowest port that needs no privileges.
const PORT_MIN: u16 = 1024;

/// The port that demo number 0 holds while it runs. The others hold the following ones.
const CLAIM_PORT: u16 = 8290;
/// Maximum number of concurrent demos.
pub(super) const CLAIMS_MAX: u16 = 10;

/// An exclusive claim to a demo number on this machine, released on drop.
#[derive(Debug)]
pub(super) struct DemoClaim {
    pub(super) number: u16,
    _listener: TcpListener,
}

impl DemoClaim {
    /// Claims the lowest free number.
    pub(super) fn take() -> io::Result<Self> {
        for number in 0..CLAIMS_MAX {
            match TcpListener::bind((Ipv4Addr::LOCALHOST, CLAIM_PORT + number)) {
                Ok(listener) => return Ok(Self { number, _listener: listener }),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(error),
            }
        }
        let reason = format!("{CLAIMS_MAX} demos are already running, or the ports from {CLAIM_PORT} are in use");
        Err(io::Error::new(io::ErrorKind::AddrInUse, reason))
    }
}

/// Returns an address whose port is free for TCP and UDP, preferably `preferred`. Another process may still take it
/// first, in which case binding it fails later.
pub(super) fn free_address(preferred: u16) -> io::Result<SocketAddr> {
    // A port that the OS assigns could go to an outgoing connection while its server or instance is stopped.
    for port in (PORT_MIN..=preferred).rev().step_by(ALTERNATIVE_STEP.into()) {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() {
            return Ok(address);
        }
    }
    Err(io::Error::new(io::ErrorKind::AddrInUse, format!("port {preferred} and its alternatives are in use")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_is_taken_for_tcp_or_udp_is_avoided() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        for taken in [listener.local_addr().unwrap(), socket.local_addr().unwrap()] {
            assert!(free_address(taken.port()).unwrap().port() < taken.port());
        }
    }

    #[test]
    fn demo_numbers_are_unique() {
        let first = DemoClaim::take().unwrap();
        let second = DemoClaim::take().unwrap();
        assert_ne!(first.number, second.number);
    }
}
