//! The address that an enrolled host keeps, unless one is configured.
//!
//! The default rule looks at all interfaces, so its result changes when Docker or a VPN is installed, and while a link
//! is not up yet. An enrolled host therefore remembers the interface that it has used, and follows only that one.

use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::host::HostAddresses;
use super::selection::is_link_local;
use crate::data_dir::KEPT_ADDRESS_FILE;

/// An address that this host has advertised, and the interface that had it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptAddress {
    /// The name of the interface.
    pub(crate) interface: String,
    /// The address.
    pub(crate) address: IpAddr,
    /// Whether the address was alone in its network, as on some clouds. Elsewhere, such an address is a floating one.
    is_alone: bool,
}

impl KeptAddress {
    /// Returns `None` for a loopback address, or one that no interface has.
    pub(crate) fn of(address: IpAddr) -> Option<Self> {
        let holder = HostAddresses::read().addresses.into_iter().find(|own| own.ip() == address)?;
        (!address.is_loopback()).then_some(Self {
            is_alone: is_alone(holder.network),
            interface: holder.interface,
            address,
        })
    }

    /// Reads the file. If it is missing or damaged, the next start replaces it.
    pub(in crate::config::settings) fn read(data_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(data_dir.join(KEPT_ADDRESS_FILE)).ok()?).ok()
    }

    /// Returns the address that this host should advertise now, or `None` if it has to wait for one.
    pub(crate) fn current(&self) -> Option<IpAddr> {
        self.find_in(&HostAddresses::read())
    }

    /// Returns the same address on any interface, or else the one that has replaced it on its own.
    pub(in crate::config::settings) fn find_in(&self, host: &HostAddresses) -> Option<IpAddr> {
        let mut replacements = Vec::new();
        for own in host.addresses.iter().filter(|own| own.is_up()) {
            if own.ip() == self.address {
                return Some(self.address);
            }
            // An interface has a link-local address while it waits for DHCP.
            let is_alike = own.ip().is_ipv6() == self.address.is_ipv6() && !is_link_local(own.ip());
            if own.interface == self.interface && is_alike && (self.is_alone || !is_alone(own.network)) {
                replacements.push(own.network);
            }
        }
        // The interface may be in several networks.
        let in_same_network = replacements.iter().find(|network| network.contains(&self.address));
        in_same_network.or(replacements.first()).map(IpNet::addr)
    }
}

fn is_alone(network: IpNet) -> bool {
    network.prefix_len() == network.max_prefix_len()
}

#[cfg(test)]
mod tests {
    use nix::net::if_::InterfaceFlags;

    use super::super::interface_address::InterfaceAddress;
    use super::*;

    #[test]
    fn a_host_follows_only_its_own_interface() {
        let kept = KeptAddress { interface: "eth0".to_owned(), address: [10, 0, 0, 5].into(), is_alone: false };
        for (interfaces, expected) in [
            ("docker0=172.17.0.1/16 eth0=10.0.0.99/24 eth0=10.0.0.5/24", Some("10.0.0.5")),
            ("eth0=10.0.0.200/32", None),
            ("eth0=10.9.0.6/24 eth0=10.0.0.6/24", Some("10.0.0.6")),
            ("ens5=10.0.0.5/24", Some("10.0.0.5")),
            ("tailscale0=100.64.0.1/32 eth0=fd00::1/64 eth0=10.0.0.6/24", Some("10.0.0.6")),
            ("lo=127.0.0.1/8 docker0=172.17.0.1/16 eth0=169.254.1.1/16", None),
        ] {
            let parse = |entry: &str| {
                let (interface, network) = entry.split_once('=').unwrap();
                let interface = interface.to_owned();
                InterfaceAddress { interface, flags: InterfaceFlags::IFF_UP, network: network.parse().unwrap() }
            };
            let host = HostAddresses { addresses: interfaces.split(' ').map(parse).collect(), default_interface: None };
            assert_eq!(kept.find_in(&host), expected.map(|address| address.parse().unwrap()), "{interfaces}");
        }
    }
}
