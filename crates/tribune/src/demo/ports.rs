//! Port allocation for the agents, preferring the standard ports. Concurrent demos use different addresses and
//! preferred ports, so that they do not race.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};

/// Maximum number of ports to try. If any port is free, the first few attempts suffice.
const DRAWS_MAX: usize = 64;

/// The port that a demo holds on its first address while it runs.
const CLAIM_PORT: u16 = 8299;
/// Maximum number of concurrent demos.
const CLAIMS_MAX: u8 = 10;

/// An exclusive claim to a demo number on this machine, released on drop.
#[derive(Debug)]
pub(super) struct DemoClaim {
    pub(super) number: u8,
    _listener: TcpListener,
}

impl DemoClaim {
    /// Claims the lowest free number.
    pub(super) fn take() -> io::Result<Self> {
        for number in 0..CLAIMS_MAX {
            match TcpListener::bind((Ipv4Addr::new(127, number, 0, 1), CLAIM_PORT)) {
                Ok(listener) => return Ok(Self { number, _listener: listener }),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(error),
            }
        }
        let reason = format!("{CLAIMS_MAX} demos are already running on this machine, or port {CLAIM_PORT} is in use");
        Err(io::Error::new(io::ErrorKind::AddrInUse, reason))
    }
}

/// Allocates ports, never the same one twice on an address.
#[derive(Debug, Default)]
pub(super) struct PortAllocator {
    chosen: BTreeSet<(Ipv4Addr, u16)>,
}

impl PortAllocator {
    /// Returns a port that is free for TCP and UDP on all `addresses`, preferably `favourite`. Another process may
    /// still take it first, in which case binding it fails later.
    pub(super) fn choose(&mut self, favourite: u16, addresses: &[Ipv4Addr]) -> io::Result<u16> {
        let mut candidate = favourite;
        for _ in 0..DRAWS_MAX {
            let usable =
                |&address: &Ipv4Addr| !self.chosen.contains(&(address, candidate)) && is_free(address, candidate);
            if addresses.iter().all(usable) {
                self.chosen.extend(addresses.iter().map(|&address| (address, candidate)));
                return Ok(candidate);
            }
            candidate = system_port(addresses)?;
        }
        Err(io::Error::new(io::ErrorKind::AddrInUse, "no port is free on all of the demo's addresses"))
    }
}

fn is_free(address: Ipv4Addr, port: u16) -> bool {
    TcpListener::bind((address, port)).is_ok() && UdpSocket::bind((address, port)).is_ok()
}

/// Returns a port assigned by the OS.
fn system_port(addresses: &[Ipv4Addr]) -> io::Result<u16> {
    let address = addresses.first().copied().unwrap_or(Ipv4Addr::LOCALHOST);
    Ok(TcpListener::bind((address, 0))?.local_addr()?.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_ports_are_free_and_unique() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = listener.local_addr().unwrap().port();
        let mut ports = PortAllocator::default();
        let first = ports.choose(taken, &[Ipv4Addr::LOCALHOST]).unwrap();
        let second = ports.choose(first, &[Ipv4Addr::LOCALHOST]).unwrap();
        assert!(first != taken && second != first);
    }

    #[test]
    fn demo_numbers_are_unique() {
        let first = DemoClaim::take().unwrap();
        let second = DemoClaim::take().unwrap();
        assert_ne!(first.number, second.number);
    }

    #[test]
    fn a_port_is_free_at_all_addresses() {
        let other = Ipv4Addr::new(127, 0, 0, 2);
        let socket = UdpSocket::bind((other, 0)).unwrap();
        let taken = socket.local_addr().unwrap().port();
        let port = PortAllocator::default().choose(taken, &[Ipv4Addr::LOCALHOST, other]).unwrap();
        assert_ne!(port, taken);
    }
}
