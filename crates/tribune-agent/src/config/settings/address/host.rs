//! The interfaces of this host, their addresses, and which of them has the default route.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;

use super::interface_address::InterfaceAddress;

/// The flags of an IPv6 address in Linux's table (`IFA_F_*`).
const TEMPORARY: u32 = 0x01;
const DUPLICATE: u32 = 0x08;
const TENTATIVE: u32 = 0x40;

/// The host's addresses, from which templates and defaults select.
#[derive(Debug, Clone, Default)]
pub(crate) struct HostAddresses {
    /// All addresses, interface by interface in the system's order.
    pub(super) addresses: Vec<InterfaceAddress>,
    /// The interface with the default route.
    pub(super) default_interface: Option<String>,
}

impl HostAddresses {
    /// Reads the host's current interfaces, omitting anything that cannot be read.
    pub(crate) fn read() -> Self {
        let table = |path| fs::read_to_string(path).unwrap_or_default();
        let default_interface = default_interface(&table("/proc/net/route"));
        let mut addresses = read_addresses();
        remove_unstable(&mut addresses, &table("/proc/net/if_inet6"));
        Self {
            addresses,
            default_interface: default_interface.or_else(|| default_interface_ipv6(&table("/proc/net/ipv6_route"))),
        }
    }

    /// Returns the address to advertise in place of the source address of a connection, for which the OS prefers a
    /// temporary one. That is derived from a stable address in the same network.
    pub(crate) fn stable_address(&self, source: IpAddr) -> Option<IpAddr> {
        if source.is_ipv4() || self.addresses.iter().any(|own| own.ip() == source) {
            return Some(source);
        }
        self.addresses.iter().find(|own| own.network.contains(&source)).map(InterfaceAddress::ip)
    }
}

/// Removes the IPv6 addresses that expire within days (RFC 8981), or that cannot be bound. The columns of `table` are
/// address, index, prefix length, scope, flags and interface.
fn remove_unstable(addresses: &mut Vec<InterfaceAddress>, table: &str) {
    for row in table.lines() {
        let columns: Vec<&str> = row.split_whitespace().collect();
        let [address, _, _, _, flags, interface] = columns[..] else { continue };
        let (Ok(bits), Ok(flags)) = (u128::from_str_radix(address, 16), u32::from_str_radix(flags, 16)) else {
            continue;
        };
        if flags & (TEMPORARY | DUPLICATE) != 0 {
            addresses.retain(|own| own.ip() != IpAddr::V6(Ipv6Addr::from_bits(bits)));
        } else if flags & TENTATIVE != 0 {
            // Duplicate address detection ends in random order, which must not decide among an interface's addresses.
            addresses.retain(|own| own.interface != interface || own.ip().is_ipv4());
        }
    }
}

fn read_addresses() -> Vec<InterfaceAddress> {
    let Ok(all) = getifaddrs() else { return Vec::new() };
    let mut interfaces = Vec::new();
    let mut addresses = Vec::new();
    for entry in all {
        // An address may have a label, such as `eth0:1`.
        let interface = entry.interface_name.split(':').next().unwrap_or_default().to_owned();
        if !interfaces.contains(&interface) {
            interfaces.push(interface.clone());
        }

        let ip = entry.address.as_ref().and_then(ip_of);
        let mask = entry.netmask.as_ref().and_then(ip_of);
        let prefix = mask.map(|mask| match mask {
            IpAddr::V4(mask) => mask.to_bits().count_ones(),
            IpAddr::V6(mask) => mask.to_bits().count_ones(),
        });
        if let (Some(ip), Some(prefix)) = (ip, prefix)
            && let Ok(network) = IpNet::new(ip, u8::try_from(prefix).unwrap_or_default())
        {
            addresses.push(InterfaceAddress { interface, flags: entry.flags, network });
        }
    }

    // The OS lists IPv4 and IPv6 addresses separately, so regroup them by interface.
    addresses.sort_by_key(|address| interfaces.iter().position(|name| *name == address.interface));
    addresses
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
}

/// The interface of the first default route, one with a gateway before others. `routes` is Linux's table: interface,
/// destination, gateway, flags, …, mask, with addresses in hexadecimal digits.
fn default_interface(routes: &str) -> Option<String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_route_with_a_gateway_is_preferred() {
        let head = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n";
        let local = "eth1 0000000A 00000000 0001 0 0 0 000000FF 0 0 0\n";
        let tunnel = "wg0 00000000 00000000 0001 0 0 0 00000000 0 0 0\n";
        let gateway = "eth0 00000000 0100000A 0003 0 0 100 00000000 0 0 0\n";
        let find = |rows: &[&str]| default_interface(&format!("{head}{}", rows.concat()));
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
}
