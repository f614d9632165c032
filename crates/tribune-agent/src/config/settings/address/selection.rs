//! Template operations on address lists: filtering, sorting and arithmetic.

use std::cmp::Ordering;
use std::net::IpAddr;

use ipnet::IpNet;
use nix::net::if_::InterfaceFlags;
use regex::Regex;

use super::host::HostAddresses;
use super::interface_address::{InterfaceAddress, address_bits};
use super::special_networks::{SPECIAL_PURPOSE, is_forwardable, is_in_rfc};

type Test = Box<dyn Fn(&InterfaceAddress) -> bool>;

/// The order of the functions that give private and public addresses: the interface with the default route first, IPv4
/// before IPv6, and larger networks before smaller ones.
pub(super) const USUAL_ORDER: &str = "default,type,size";

/// Returns the addresses that match any alternative in `pattern` (`a|b`), in the order of the alternatives.
pub(super) fn include(by: &str, pattern: &str, all: &[InterfaceAddress]) -> Result<Vec<InterfaceAddress>, String> {
    let mut included: Vec<InterfaceAddress> = Vec::new();
    for test in parse_tests(by, pattern)? {
        let more = all.iter().filter(|address| test(address) && !included.contains(address));
        let more: Vec<_> = more.cloned().collect();
        included.extend(more);
    }
    Ok(included)
}

/// Returns the addresses that match none of the alternatives in `pattern`.
pub(super) fn exclude(by: &str, pattern: &str, all: &[InterfaceAddress]) -> Result<Vec<InterfaceAddress>, String> {
    let tests = parse_tests(by, pattern)?;
    Ok(all.iter().filter(|address| !tests.iter().any(|test| test(address))).cloned().collect())
}

fn parse_tests(by: &str, filter: &str) -> Result<Vec<Test>, String> {
    let pattern = || Regex::new(filter).map_err(|_| format!("{filter:?} is not a valid regular expression"));
    let alternatives = filter.split('|').map(str::to_ascii_lowercase);
    let test: Test = match by.to_ascii_lowercase().as_str() {
        "address" => {
            let pattern = pattern()?;
            Box::new(move |address| pattern.is_match(&address.to_text()))
        }
        "name" => {
            let pattern = pattern()?;
            Box::new(move |address| pattern.is_match(&address.interface))
        }
        "port" => {
            let has_none = pattern()?.is_match("0");
            Box::new(move |_| has_none)
        }
        "size" => {
            let bits: u8 = filter.parse().map_err(|_| format!("{filter:?} is not a prefix length such as \"24\""))?;
            Box::new(move |address| address.network.prefix_len() == bits)
        }
        "flag" | "flags" => flag_test(filter)?,
        "type" => {
            let types: Vec<String> = alternatives.collect();
            if let Some(invalid) = types.iter().find(|it| !["ip", "ipv4", "ipv6", "unix"].contains(&it.as_str())) {
                return Err(format!("{invalid:?} is not an address type: use \"IPv4\", \"IPv6\" or \"IP\""));
            }
            let own = |address: &InterfaceAddress| if address.ip().is_ipv4() { "ipv4" } else { "ipv6" };
            Box::new(move |address| types.iter().any(|filter| filter == "ip" || filter == own(address)))
        }
        "network" => return alternatives.map(|text| network_test(&text)).collect(),
        "rfc" | "rfcs" => return alternatives.map(|number| rfc_test(&number)).collect(),
        _ => {
            return Err(format!(
                "addresses cannot be filtered by {by:?}: use \"address\", \"flags\", \"name\", \"network\", \
                 \"port\", \"rfc\", \"size\" or \"type\""
            ));
        }
    };
    Ok(vec![test])
}

fn network_test(text: &str) -> Result<Test, String> {
    let network = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let network = network.map_err(|_| format!("{text:?} is not a network such as \"10.0.0.0/8\""))?;
    Ok(Box::new(move |address| network.contains(&address.network)))
}

fn rfc_test(number: &str) -> Result<Test, String> {
    if is_in_rfc(number, &IpNet::default()).is_none() {
        return Err(format!("no networks are known for RFC {number:?}; \"1918\" selects the private IPv4 networks"));
    }
    let number = number.to_owned();
    Ok(Box::new(move |address| is_in_rfc(&number, &address.network) == Some(true)))
}

/// Matches if the interface has all requested flags or the address has any requested property. For example,
/// `up|forwardable` matches every address of an interface that is up.
fn flag_test(pattern: &str) -> Result<Test, String> {
    let mut flags = Vec::new();
    let mut properties: Vec<fn(&InterfaceAddress) -> bool> = Vec::new();
    for word in pattern.to_ascii_lowercase().split('|') {
        match word {
            "up" => flags.push((InterfaceFlags::IFF_UP, true)),
            "down" => flags.push((InterfaceFlags::IFF_UP, false)),
            "broadcast" => flags.push((InterfaceFlags::IFF_BROADCAST, true)),
            "point-to-point" => flags.push((InterfaceFlags::IFF_POINTOPOINT, true)),
            "loopback" => {
                flags.push((InterfaceFlags::IFF_LOOPBACK, true));
                properties.push(|address| address.ip().is_loopback());
            }
            "multicast" => {
                flags.push((InterfaceFlags::IFF_MULTICAST, true));
                properties.push(|address| address.ip().is_multicast());
            }
            "forwardable" => properties.push(|address| is_forwardable(&address.network)),
            "global unicast" => properties.push(is_global_unicast),
            "link-local unicast" => properties.push(|address| is_link_local(address.ip())),
            "unspecified" => properties.push(|address| address.ip().is_unspecified()),
            // No interface has such an address of its own.
            "interface-local multicast" | "link-local multicast" => properties.push(|_| false),
            _ => {
                return Err(format!("unknown flag {word:?}; common ones are \"up\", \"forwardable\" and \"loopback\""));
            }
        }
    }
    Ok(Box::new(move |address| {
        let has_flags = flags.iter().all(|(flag, is_set)| address.flags.contains(*flag) == *is_set);
        (!flags.is_empty() && has_flags) || properties.iter().any(|holds| holds(address))
    }))
}

/// Returns whether an address is link-local.
pub(super) fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

fn is_global_unicast(address: &InterfaceAddress) -> bool {
    let ip = address.ip();
    !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || is_link_local(ip))
}

/// Sorts by comma-separated keys. A leading `-` reverses a key.
pub(super) fn sort(
    keys: &str,
    mut addresses: Vec<InterfaceAddress>,
    host: &HostAddresses,
) -> Result<Vec<InterfaceAddress>, String> {
    let keys: Vec<String> = keys.split(',').map(|key| key.trim().to_ascii_lowercase()).collect();
    for key in &keys {
        compare(key, host, None)?;
    }

    let is_before = |a: &InterfaceAddress, b: &InterfaceAddress| {
        let mut orders = keys.iter().filter_map(|key| compare(key, host, Some((a, b))).ok());
        orders.find(|order| order.is_ne()) == Some(Ordering::Less)
    };
    // Follow the steps of Go's sort, so that unordered pairs (IPv4 against IPv6) come out the same and a host keeps the
    // address that Consul chose for it.
    for at in 6..addresses.len() {
        if is_before(&addresses[at], &addresses[at - 6]) {
            addresses.swap(at, at - 6);
        }
    }

    for mut at in 1..addresses.len() {
        while at > 0 && is_before(&addresses[at], &addresses[at - 1]) {
            addresses.swap(at, at - 1);
            at -= 1;
        }
    }
    Ok(addresses)
}

/// Compares two addresses by one key, treating unordered pairs as equal. Without a pair, only validates the key.
fn compare(
    key: &str,
    host: &HostAddresses,
    pair: Option<(&InterfaceAddress, &InterfaceAddress)>,
) -> Result<Ordering, String> {
    let (name, is_reversed) = match key.strip_prefix('-') {
        Some(name) => (name, true),
        None => (key.strip_prefix('+').unwrap_or(key), false),
    };
    if !["address", "default", "name", "port", "private", "size", "type"].contains(&name) {
        return Err(format!(
            "addresses cannot be sorted by {key:?}: use \"default\", \"type\", \"size\", \"address\", \"name\" or \
             \"private\""
        ));
    }

    let Some((a, b)) = pair else { return Ok(Ordering::Equal) };
    let is_default = |it: &InterfaceAddress| host.default_interface.as_ref() == Some(&it.interface);
    let is_private = |it: &InterfaceAddress| is_in_rfc(SPECIAL_PURPOSE, &it.network) == Some(true);
    let same_family = a.ip().is_ipv4() == b.ip().is_ipv4();
    let order = match name {
        "address" if same_family => a.ip().cmp(&b.ip()),
        "size" if same_family => a.network.prefix_len().cmp(&b.network.prefix_len()),
        "default" => is_default(b).cmp(&is_default(a)),
        "private" if same_family => is_private(b).cmp(&is_private(a)),
        "private" if is_private(a) => Ordering::Less,
        "name" => a.interface.cmp(&b.interface),
        "type" => a.ip().is_ipv6().cmp(&b.ip().is_ipv6()),
        _ => Ordering::Equal,
    };
    Ok(if is_reversed { order.reverse() } else { order })
}

/// Removes consecutive duplicates.
pub(super) fn unique(by: &str, mut addresses: Vec<InterfaceAddress>) -> Result<Vec<InterfaceAddress>, String> {
    match by.to_ascii_lowercase().as_str() {
        "address" => addresses.dedup_by_key(|address| address.network),
        "name" => addresses.dedup_by(|a, b| a.interface == b.interface),
        _ => return Err(format!("addresses cannot be deduplicated by {by:?}: use \"address\" or \"name\"")),
    }
    Ok(addresses)
}

/// Adds a number to an address, or to its network address while wrapping within the network, or masks it to a prefix.
pub(super) fn calculate(operation: &str, number: &str, address: &InterfaceAddress) -> Result<InterfaceAddress, String> {
    let bits = address_bits(address.ip());
    let prefix = address.network.prefix_len();
    let host_mask = |prefix: u8| match address.network.max_prefix_len() - prefix {
        0 => 0,
        host_bits => u128::MAX >> (128 - host_bits),
    };
    let summand = || {
        let number = Some(number).filter(|it| it.starts_with(['+', '-'])).and_then(|it| it.parse::<i64>().ok());
        number.map(|it| i128::from(it) as u128).ok_or_else(|| "math needs a signed number, such as \"+1\"".to_owned())
    };
    match operation.to_ascii_lowercase().as_str() {
        "address" => address.with_address(bits.wrapping_add(summand()?), prefix),
        "network" => {
            let mask = host_mask(prefix);
            address.with_address((bits & !mask) + (summand()? & mask), prefix)
        }
        "mask" => {
            let length = number.parse::<u8>().ok().filter(|length| *length <= address.network.max_prefix_len());
            let length =
                length.ok_or_else(|| format!("{number:?} is not a valid prefix length for {}", address.ip()))?;
            address.with_address(bits & !host_mask(length), length.min(prefix))
        }
        _ => Err(format!("math does not support {operation:?}: use \"address\", \"network\" or \"mask\"")),
    }
}
