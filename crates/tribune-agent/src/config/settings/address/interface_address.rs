//! An interface address and its named attributes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use nix::net::if_::InterfaceFlags;

/// The flags by which interfaces can be chosen, with the names that are printed.
const FLAG_NAMES: [(InterfaceFlags, &str); 5] = [
    (InterfaceFlags::IFF_UP, "up"),
    (InterfaceFlags::IFF_BROADCAST, "broadcast"),
    (InterfaceFlags::IFF_LOOPBACK, "loopback"),
    (InterfaceFlags::IFF_POINTOPOINT, "pointtopoint"),
    (InterfaceFlags::IFF_MULTICAST, "multicast"),
];

/// An address of one of this host's interfaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InterfaceAddress {
    /// Name of the interface.
    pub(super) interface: String,
    /// Flags of the interface.
    pub(super) flags: InterfaceFlags,
    /// The address with the length of its network's prefix.
    pub(super) network: IpNet,
}

impl InterfaceAddress {
    pub(super) fn ip(&self) -> IpAddr {
        self.network.addr()
    }

    /// Returns whether the interface is up.
    pub(super) fn is_up(&self) -> bool {
        self.flags.contains(InterfaceFlags::IFF_UP)
    }

    /// Formats the address in CIDR notation, or without a prefix if it is a single host.
    pub(super) fn to_text(&self) -> String {
        if self.network.prefix_len() == self.network.max_prefix_len() {
            self.ip().to_string()
        } else {
            self.network.to_string()
        }
    }

    /// Returns a copy with another address on the same interface.
    pub(super) fn with_address(&self, bits: u128, prefix: u8) -> Result<Self, String> {
        let ip = match self.ip() {
            IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::from_bits(bits as u32)),
            IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::from_bits(bits)),
        };
        let network = IpNet::new(ip, prefix).map_err(|_| format!("{ip} cannot have a prefix of {prefix} bits"))?;
        Ok(Self { network, ..self.clone() })
    }

    /// Returns an attribute for `attr` and `join`. `name` is case-insensitive.
    pub(super) fn attribute(&self, name: &str) -> Result<String, String> {
        let net = &self.network;
        let ip = self.ip();
        let is_ipv4 = ip.is_ipv4();
        let bits = address_bits(ip);
        let has_ends = is_ipv4 && net.prefix_len() < 31;
        Ok(match name.to_ascii_lowercase().as_str() {
            "address" | "host" => ip.to_string(),
            "name" => self.interface.clone(),
            "string" => self.to_text(),
            "type" if is_ipv4 => "IPv4".to_owned(),
            "type" => "IPv6".to_owned(),
            "flags" => self.flag_names(),
            "network" => net.network().to_string(),
            "netmask" => net.netmask().to_string(),
            "mask_bits" => net.prefix_len().to_string(),
            "size" => network_size(net),
            "first_usable" => offset(net.network(), i8::from(has_ends)).to_string(),
            "last_usable" => offset(net.broadcast(), -i8::from(has_ends)).to_string(),
            "broadcast" if is_ipv4 => net.broadcast().to_string(),
            "uint32" if is_ipv4 => bits.to_string(),
            "uint128" if !is_ipv4 => bits.to_string(),
            "hex" if is_ipv4 => format!("{bits:08x}"),
            "hex" => format!("{bits:032x}"),
            "binary" if is_ipv4 => format!("{bits:032b}"),
            "binary" => format!("{bits:0128b}"),
            "octets" => octets(ip).iter().map(u8::to_string).collect::<Vec<_>>().join(" "),
            "port" => "0".to_owned(),
            _ => return Err(format!("{ip} has no attribute {name:?}; common ones are \"address\" and \"name\"")),
        })
    }

    fn flag_names(&self) -> String {
        let set = FLAG_NAMES.iter().filter(|(flag, _)| self.flags.contains(*flag));
        set.map(|(_, name)| *name).collect::<Vec<_>>().join("|")
    }
}

/// The address as a number.
pub(super) fn address_bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

fn offset(ip: IpAddr, by: i8) -> IpAddr {
    match ip {
        IpAddr::V4(ip) => IpAddr::V4(Ipv4Addr::from_bits(ip.to_bits().wrapping_add_signed(by.into()))),
        IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits().wrapping_add_signed(by.into()))),
    }
}

/// Returns the number of addresses in the network.
fn network_size(network: &IpNet) -> String {
    let host_bits = network.max_prefix_len() - network.prefix_len();
    // The whole IPv6 space has one address more than fits in a `u128`.
    1_u128.checked_shl(host_bits.into()).unwrap_or(u128::MAX).to_string()
}
