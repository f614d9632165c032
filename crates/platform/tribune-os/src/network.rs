//! The host's network: its default route, the state of its IPv6 addresses, and its TCP connections.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;
use std::{fs, io};

use nix::ifaddrs::getifaddrs;
use socket2::Socket;

use crate::IS_LINUX;

/// The flags of an IPv6 address in Linux's table (`IFA_F_*`).
const TEMPORARY: u32 = 0x01;
const DUPLICATE: u32 = 0x08;
const TENTATIVE: u32 = 0x40;

/// The state of an established connection in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

/// Addresses that are reserved for documentation (RFC 5737 and 3849), so that only a default route leads to them.
const UNROUTED: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// An IPv6 address of this host, with its state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ipv6AddressState {
    /// The address.
    pub address: Ipv6Addr,
    /// The name of its interface.
    pub interface: String,
    /// Whether it expires within days (RFC 8981).
    pub is_temporary: bool,
    /// Whether another host has it, so that it cannot be bound.
    pub is_duplicate: bool,
    /// Whether duplicate address detection has not confirmed it.
    pub is_tentative: bool,
}

/// An established TCP connection of any process on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EstablishedConnection {
    /// The address of this end.
    pub local: SocketAddr,
    /// The address of the other end.
    pub peer: SocketAddr,
}

/// Returns the name of the interface with the default route, preferring IPv4, or `None` if there is no such route.
pub fn default_interface() -> io::Result<Option<String>> {
    if !IS_LINUX {
        return interface_toward(&UNROUTED);
    }
    match default_interface_ipv4(&read_table("route")?) {
        Some(interface) => Ok(Some(interface)),
        None => Ok(default_interface_ipv6(&read_ipv6_table("ipv6_route")?)),
    }
}

/// Returns the state of each IPv6 address. Fails on other systems than Linux.
pub fn ipv6_address_states() -> io::Result<Vec<Ipv6AddressState>> {
    Ok(read_ipv6_table("if_inet6")?.lines().filter_map(parse_address_state).collect())
}

/// Returns the established TCP connections in this network namespace. Fails on other systems than Linux.
pub fn established_connections() -> io::Result<Vec<EstablishedConnection>> {
    let ipv4 = read_table("tcp")?;
    let ipv6 = read_ipv6_table("tcp6")?;
    Ok(ipv4.lines().chain(ipv6.lines()).filter_map(parse_connection).collect())
}

/// Closes a TCP connection whose data stays unacknowledged for `timeout`. Only Linux can do that. Elsewhere, this does
/// nothing, and the connection lasts until the kernel stops retransmitting.
pub fn set_unacknowledged_timeout(socket: &Socket, timeout: Duration) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(timeout))?;
    #[cfg(not(target_os = "linux"))]
    let _ = (socket, timeout);
    Ok(())
}

fn read_table(name: &str) -> io::Result<String> {
    if !IS_LINUX {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "this needs Linux"));
    }
    let path = format!("/proc/net/{name}");
    fs::read_to_string(&path).map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))
}

/// Reads a table that is missing if IPv6 is disabled.
fn read_ipv6_table(name: &str) -> io::Result<String> {
    match read_table(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && read_table("route").is_ok() => Ok(String::new()),
        table => table,
    }
}

/// Returns the interface whose address the kernel would use for the first of `targets` that it has a route to.
fn interface_toward(targets: &[IpAddr]) -> io::Result<Option<String>> {
    for &target in targets {
        let any = if target.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
        // This fails if the host lacks the IP version or the route. Connecting a UDP socket sends nothing.
        let connected = UdpSocket::bind((any, 0)).and_then(|socket| socket.connect((target, 9)).map(|()| socket));
        let Ok(socket) = connected else { continue };
        let source = socket.local_addr()?.ip();
        for entry in getifaddrs()? {
            let Some(address) = entry.address else { continue };
            let ipv4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
            let ipv6 = address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip()));
            if ipv4.or(ipv6) == Some(source) {
                return Ok(Some(entry.interface_name));
            }
        }
    }
    Ok(None)
}

/// The interface of the first default route, one with a gateway before others. `routes` is Linux's table: interface,
/// destination, gateway, flags, …, mask, with addresses in hexadecimal digits.
fn default_interface_ipv4(routes: &str) -> Option<String> {
    const NOWHERE: &str = "00000000";
    let rows = routes.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
    let defaults = rows.filter(|row| row.get(1) == Some(&NOWHERE) && row.get(7) == Some(&NOWHERE));
    let defaults: Vec<_> = defaults.collect();
    let best = defaults.iter().find(|row| row[2] != NOWHERE).or(defaults.first())?;
    Some(best[0].to_owned())
}

/// Returns the interface of the default IPv6 route. The columns are destination, prefix length, source, prefix length,
/// gateway, …, interface.
fn default_interface_ipv6(routes: &str) -> Option<String> {
    let is_nowhere = |address: &&str| address.bytes().all(|digit| digit == b'0');
    let rows = routes.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
    let mut defaults = rows.filter(|row| row.len() >= 10 && is_nowhere(&row[0]) && row[1] == "00");
    let best = defaults.find(|row| !is_nowhere(&row[4]))?;
    best.last().map(|interface| (*interface).to_owned())
}

/// Parses a row with the columns address, index, prefix length, scope, flags and interface.
fn parse_address_state(row: &str) -> Option<Ipv6AddressState> {
    let columns: Vec<&str> = row.split_whitespace().collect();
    let [address, _, _, _, flags, interface] = columns[..] else { return None };
    let flags = u32::from_str_radix(flags, 16).ok()?;
    Some(Ipv6AddressState {
        address: Ipv6Addr::from_bits(u128::from_str_radix(address, 16).ok()?),
        interface: interface.to_owned(),
        is_temporary: flags & TEMPORARY != 0,
        is_duplicate: flags & DUPLICATE != 0,
        is_tentative: flags & TENTATIVE != 0,
    })
}

/// Parses a row of the socket table, if its connection is established.
fn parse_connection(row: &str) -> Option<EstablishedConnection> {
    let mut fields = row.split_whitespace().skip(1);
    let local = parse_socket(fields.next()?)?;
    let peer = parse_socket(fields.next()?)?;
    (fields.next()? == ESTABLISHED).then_some(EstablishedConnection { local, peer })
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address consists of 32-bit words in the host's byte order.
fn parse_socket(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let mut octets = Vec::new();
    for start in (0..address.len()).step_by(8) {
        octets.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(octets.as_slice()) {
        Ok(ipv4) => IpAddr::from(ipv4),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(octets).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_route_with_a_gateway_is_preferred() {
        let head = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n";
        let local = "eth1 0000000A 00000000 0001 0 0 0 000000FF 0 0 0\n";
        let tunnel = "wg0 00000000 00000000 0001 0 0 0 00000000 0 0 0\n";
        let gateway = "eth0 00000000 0100000A 0003 0 0 100 00000000 0 0 0\n";
        let find = |rows: &[&str]| default_interface_ipv4(&format!("{head}{}", rows.concat()));
        assert_eq!(find(&[local]), None);
        assert_eq!(find(&[local, tunnel]).as_deref(), Some("wg0"));
        assert_eq!(find(&[tunnel, gateway, local]).as_deref(), Some("eth0"));
    }

    #[test]
    fn a_host_without_ipv4_has_a_default_route_too() {
        let nowhere = "0".repeat(32);
        let refusing = format!("{nowhere} 00 {nowhere} 00 {nowhere} ffffffff 00000001 00000000 00200200 lo\n");
        let gateway = "fe800000000000000000000000000001";
        let real = format!("{nowhere} 00 {nowhere} 00 {gateway} 00000400 00000001 00000000 00000003 eth0\n");
        assert_eq!(default_interface_ipv6(&refusing), None);
        assert_eq!(default_interface_ipv6(&format!("{refusing}{real}")).as_deref(), Some("eth0"));
    }

    #[test]
    fn interface_is_found_by_the_source_address_of_its_route() {
        let interface = interface_toward(&[Ipv4Addr::LOCALHOST.into()]).unwrap();
        assert_eq!(interface.as_deref(), Some(if IS_LINUX { "lo" } else { "lo0" }));
    }

    #[test]
    fn address_flags_are_decoded() {
        let flags = |hex: &str| {
            let state = parse_address_state(&format!("fd000000000000000000000000000001 02 40 00 {hex} eth0")).unwrap();
            assert_eq!((state.address.to_string().as_str(), state.interface.as_str()), ("fd00::1", "eth0"));
            [state.is_temporary, state.is_duplicate, state.is_tentative]
        };
        assert_eq!(flags("80"), [false, false, false]);
        assert_eq!(flags("01"), [true, false, false]);
        assert_eq!(flags("c8"), [false, true, true]);
    }

    #[cfg(target_endian = "little")]
    #[test]
    fn only_established_connections_are_listed() {
        for (row, peer) in [
            ("sl local_address rem_address st", None),
            ("0: 0100007F:2134 00000000:0000 0A", None),
            ("1: 0100007F:2134 0700557F:C350 01", Some("127.85.0.7:50000")),
            ("2: 0100007F:2134 0100007F:C350 06", None),
            (
                "3: 0000000000000000FFFF00000100007F:2134 0000000000000000FFFF00000700557F:C350 01",
                Some("127.85.0.7:50000"),
            ),
            ("4: 00000000000000000000000001000000:2134 00000000000000000000000001000000:C350 01", Some("[::1]:50000")),
        ] {
            let parsed = parse_connection(row).map(|it| (it.local.port(), it.peer.to_string()));
            assert_eq!(parsed, peer.map(|peer| (8500, peer.to_owned())), "{row}");
        }
    }
}
