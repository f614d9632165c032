//! The interfaces of this host, their addresses, and which of them has the default route.

use std::net::IpAddr;

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use tribune_os::{Ipv6AddressState, default_interface, ipv6_address_states};

use super::interface_address::InterfaceAddress;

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
        let mut addresses = read_addresses();
        if let Ok(states) = ipv6_address_states() {
            remove_unstable(&mut addresses, &states);
        }
        Self { addresses, default_interface: default_interface().ok().flatten() }
    }

    /// Returns the smallest network of this host's interfaces that contains an address.
    pub(crate) fn network_containing(&self, address: IpAddr) -> Option<IpNet> {
        let networks = self.addresses.iter().map(|own| own.network.trunc());
        networks.filter(|network| network.contains(&address)).max_by_key(IpNet::prefix_len)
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

/// Removes the IPv6 addresses that expire within days, or that cannot be bound.
fn remove_unstable(addresses: &mut Vec<InterfaceAddress>, states: &[Ipv6AddressState]) {
    for state in states {
        if state.is_temporary || state.is_duplicate {
            addresses.retain(|own| own.ip() != IpAddr::V6(state.address));
        } else if state.is_tentative {
            // Duplicate address detection ends in random order, which must not decide among an interface's addresses.
            addresses.retain(|own| own.interface != state.interface || own.ip().is_ipv4());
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
