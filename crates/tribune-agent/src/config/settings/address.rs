//! Parsing of configured addresses: IP addresses, space-separated lists, Unix sockets, and templates that select this
//! host's addresses.
//!
//! A template is text containing `{{ … }}` in go-sockaddr syntax. [`HostAddresses`] reads the host's interfaces;
//! everything else here is pure.

mod functions;
mod host;
mod interface_address;
mod kept_address;
mod rendering;
mod selection;
mod special_networks;
mod template;
mod value;

use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;

use interface_address::InterfaceAddress;
use selection::{USUAL_ORDER, is_link_local, sort};
use special_networks::is_within;

use crate::config::Config;

pub(crate) use host::HostAddresses;
pub(crate) use kept_address::KeptAddress;
pub(super) use rendering::is_incomplete;

use rendering::expand_templates;

/// Prefix of a Unix socket address, followed by the path.
const UNIX_SCHEME: &str = "unix://";

/// IPv4 networks whose addresses are advertised by default: those that Consul considers private, except the link-local
/// one, from which an interface takes an address while it waits for DHCP.
const PRIVATE_NETWORKS: &str = "10.0.0.0/8 100.64.0.0/10 172.16.0.0/12 192.0.0.0/24 192.0.2.0/24 192.168.0.0/16";

/// Name prefixes of bridges for containers and virtual machines. The host's address on such a bridge is not reachable
/// from other hosts.
const CONTAINER_BRIDGES: [&str; 7] = ["cbr", "cni", "docker", "lxcbr", "lxdbr", "podman", "virbr"];

/// Parses a space-separated list of addresses, expanding templates. The result is empty if the text is, or if a
/// template matches nothing on this host.
pub(super) fn parse_addresses(text: &str, host: &HostAddresses) -> Result<Vec<IpAddr>, String> {
    match parse_listen_addresses(text, host)? {
        (addresses, sockets) if sockets.is_empty() => Ok(addresses),
        _ => Err(format!("{text:?} is a Unix socket, which only addresses.http and addresses.https accept")),
    }
}

/// Like `parse_addresses`, but also returns Unix socket paths, written as `unix:///path`.
pub(super) fn parse_listen_addresses(text: &str, host: &HostAddresses) -> Result<(Vec<IpAddr>, Vec<PathBuf>), String> {
    let plain = expand_templates(text, host)?;
    let mut addresses = Vec::new();
    let mut sockets = Vec::new();
    for word in plain.split_whitespace() {
        match word.strip_prefix(UNIX_SCHEME) {
            Some("") => return Err(format!("{word:?} has no path: use unix:///run/consul/http.sock")),
            Some(path) => sockets.push(PathBuf::from(path)),
            None => {
                let ip = parse_ip(word)?;
                if !addresses.contains(&ip) {
                    addresses.push(ip);
                }
            }
        }
    }

    // Drop IPv6 link-local addresses, which an interface has before its others and need a zone that templates omit.
    let needs_zone = |ip: &IpAddr| ip.is_ipv6() && is_link_local(*ip);
    if plain != text {
        addresses.retain(|ip| !needs_zone(ip));
    }
    Ok((addresses, sockets))
}

/// Parses at most one address.
pub(super) fn parse_address(text: &str, host: &HostAddresses) -> Result<Option<IpAddr>, String> {
    match parse_addresses(text, host)?.as_slice() {
        [] => Ok(None),
        [one] => Ok(Some(*one)),
        several => Err(format!("must be one address, but {text:?} yields {}", join_addresses(several))),
    }
}

/// Reads a list of addresses or names. A template may expand to any number of them. Empty entries are skipped.
pub(super) fn read_list(config: &mut Config, key: &str, description: &'static str) -> Vec<String> {
    let mut expanded = Vec::new();
    for text in config.get(key, Vec::<String>::new(), description) {
        // A join string is not a template, but may pass one to its program.
        if !text.contains("{{") || text.split("{{").next().is_some_and(|start| start.contains('=')) {
            expanded.extend(Some(text).filter(|text| !text.trim().is_empty()));
            continue;
        }
        match expand_templates(&text, &HostAddresses::read()) {
            Ok(plain) => expanded.extend(plain.split_whitespace().map(str::to_owned)),
            Err(reason) => config.refuse(key, &reason),
        }
    }
    expanded
}

/// Returns the address to advertise when none is configured and the node binds to a wildcard address. This is the
/// host's only private IPv4 address or only IPv6 address, or else that of the interface with the default route. It may
/// be a public address if the only private ones are on container bridges. Returns `None` if the host has none yet.
pub(super) fn reachable_address(host: &HostAddresses, is_ipv6: bool) -> Result<Option<IpAddr>, String> {
    let outside = host.addresses.iter().filter(|it| it.is_up() && !it.ip().is_loopback() && !is_link_local(it.ip()));
    let outside = sort(USUAL_ORDER, outside.filter(|it| it.ip().is_ipv6() == is_ipv6).cloned().collect(), host)?;
    let is_default = |address: &InterfaceAddress| host.default_interface.as_ref() == Some(&address.interface);
    let fit = outside.iter().filter(|address| is_ipv6 || is_within(PRIVATE_NETWORKS, &IpNet::from(address.ip())));
    let (bridges, candidates): (Vec<&InterfaceAddress>, Vec<_>) =
        fit.partition(|it| is_container_bridge(&it.interface) && !is_default(it));

    let kind = if is_ipv6 { "IPv6" } else { "private IPv4" };
    match candidates.as_slice() {
        [] if bridges.is_empty() => Ok(None),
        [] => Ok(outside.iter().find(|address| is_default(address)).map(InterfaceAddress::ip)),
        [first, others @ ..] if others.is_empty() || is_default(first) => Ok(Some(first.ip())),
        several => Err(format!(
            "Multiple {kind} addresses found. Please configure one with 'bind' and/or 'advertise'. They are {}",
            join_addresses(&several.iter().map(|address| address.ip()).collect::<Vec<_>>())
        )),
    }
}

fn is_container_bridge(name: &str) -> bool {
    // Docker names the bridge of a network after its short ID, whereas `br-lan` and `br-100` lead to other hosts.
    let is_docker_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.strip_prefix("br-").is_some_and(is_docker_id)
        || CONTAINER_BRIDGES.iter().any(|prefix| name.starts_with(prefix))
}

fn parse_ip(text: &str) -> Result<IpAddr, String> {
    let bare = text.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(text);
    bare.parse()
        .map(|ip: IpAddr| ip.to_canonical())
        .map_err(|_| format!("{text:?} is not an IP address; hostnames and ports are not accepted here"))
}

fn join_addresses(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use nix::net::if_::InterfaceFlags;

    use super::*;

    /// A host with these interfaces: name, flags, addresses. The one named `default` has the default route.
    fn host(interfaces: &[(&str, &str)], default: &str) -> HostAddresses {
        let up = InterfaceFlags::IFF_UP | InterfaceFlags::IFF_BROADCAST | InterfaceFlags::IFF_MULTICAST;
        let addresses = interfaces.iter().flat_map(|(name, networks)| {
            let flags = match *name {
                "lo" => InterfaceFlags::IFF_UP | InterfaceFlags::IFF_LOOPBACK,
                "tun0" => up - InterfaceFlags::IFF_UP,
                _ => up,
            };
            let address = move |network: &str| {
                let interface = (*name).to_owned();
                InterfaceAddress { interface, flags, network: network.parse().unwrap() }
            };
            networks.split(' ').map(address)
        });
        HostAddresses { addresses: addresses.collect(), default_interface: Some(default.to_owned()) }
    }

    const LOOPBACK: (&str, &str) = ("lo", "127.0.0.1/8 ::1/128");
    const DOCKER: (&str, &str) = ("docker0", "172.17.0.1/16");

    /// The host of `testdata/address_templates.txt`.
    pub(super) fn usual_host() -> HostAddresses {
        let interfaces = [
            LOOPBACK,
            DOCKER,
            ("eth0", "10.0.0.9/32 10.0.0.5/24 fd00::5/64 fe80::5/64"),
            ("eth1", "8.8.4.4/24 2a01:4f8::5/64"),
            ("wg0", "100.64.0.7/10"),
            ("tun0", "192.168.9.9/24"),
        ];
        host(&interfaces, "eth0")
    }

    #[test]
    fn address_templates_evaluate_as_in_consul() {
        let host = usual_host();
        let lines: Vec<&str> = include_str!("../../../testdata/address_templates.txt").lines().collect();
        let cases: Vec<_> = lines.iter().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
        assert!(cases.len() > 100);
        let wrong = cases.chunks(2).filter_map(|case| {
            let found =
                expand_templates(case[0], &host).map(|text| text.split_whitespace().collect::<Vec<_>>().join(" "));
            (found.as_deref() != Ok(case[1].trim())).then(|| format!("{}\n{}\n    {found:?}", case[0], case[1]))
        });
        let wrong: Vec<String> = wrong.collect();
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }

    fn check(text: &str, expected: &[&str]) {
        let found: Vec<String> =
            parse_addresses(text, &usual_host()).unwrap().iter().map(ToString::to_string).collect();
        assert_eq!(found, expected, "{text}");
    }

    fn refuse(text: &str, expected: &str) {
        let error = parse_addresses(text, &usual_host()).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }

    #[test]
    fn lists_hold_addresses_and_templates() {
        check("127.0.0.1 ::1 127.0.0.1", &["127.0.0.1", "::1"]);
        check("[::1]", &["::1"]);
        check("::ffff:127.0.0.1", &["127.0.0.1"]);
        check("{{ GetPrivateIP }} 127.0.0.1", &["10.0.0.5", "127.0.0.1"]);
        check("", &[]);
        check("{{ GetInterfaceIP \"wlan0\" }}", &[]);

        // The address that needs a zone is omitted, and numbers may be quoted.
        check("{{ GetInterfaceIPs \"eth0\" }}", &["10.0.0.5", "10.0.0.9", "fd00::5"]);
        check("{{ GetPrivateInterfaces | limit \"1\" | attr \"address\" }}", &["10.0.0.5"]);
        let chain = |name| {
            format!(
                "{{{{ if GetInterfaceIP {name:?} }}}}::1{{{{ else if GetPrivateIP }}}}::2{{{{ else }}}}::3{{{{ end }}}} ::4"
            )
        };
        check(&chain("eth0"), &["::1", "::4"]);
        check(&chain("wlan0"), &["::2", "::4"]);
    }

    /// Consul takes an address into the rest if only one alternative does not hold.
    #[test]
    fn exclude_removes_addresses_matching_any_alternative() {
        let exclude = |by: &str| format!("{{{{ GetPrivateInterfaces | exclude {by} | join \"address\" \" \" }}}}");
        check(&exclude("\"network\" \"172.16.0.0/12|10.0.0.0/8\""), &["fd00::5", "100.64.0.7"]);
        check(&exclude("\"type\" \"IPv4|IPv6\""), &[]);
        check("{{ GetAllInterfaces | include \"flags\" \"down\" | attr \"address\" }}", &["192.168.9.9"]);
    }

    #[test]
    fn invalid_address_errors_state_the_cause() {
        refuse("localhost", "is not an IP address");
        refuse("127.0.0.1:8500", "is not an IP address");
        refuse("unix:///tmp/x", "is a Unix socket, which only addresses.http");
        refuse("{{ GetPrivateIp }}", "invalid arguments for GetPrivateIp: use GetPrivateIP");
        refuse("{{ GetIP }}", "unknown function \"GetIP\"; valid functions are GetPrivateIP, ");
        refuse("{{ GetAllInterfaces }}", "add | attr \"address\"");
        refuse("{{ GetAllInterfaces | attr \"x\" }}", "has no attribute \"x\"");
        refuse("{{ GetAllInterfaces | include \"x\" \"y\" }}", "cannot be filtered by \"x\"");
        refuse("{{ GetAllInterfaces | include \"name\" }}", "use include \"network\" \"10.0.0.0/8\"");
        refuse("{{ GetAllInterfaces | sort \"x\" }}", "cannot be sorted by \"x\"");
        refuse("{{ GetAllInterfaces | offset 99 }}", "past the end of 11 addresses");
        refuse("{{ GetPrivateIP", "}} is missing");
        refuse("{{ \"x }}", "unterminated string");
        refuse("{{ if true }}", "{{ end }} is missing");
        refuse("{{ end }}", "unexpected end or else outside");
        refuse(&format!("{{{{ {} }}}}", "(".repeat(99)), "nested too deeply");
        assert!(parse_address("::1 127.0.0.1", &usual_host()).unwrap_err().contains("must be one address"));
    }

    #[test]
    fn address_lists_accept_unix_sockets() {
        let parse = |text| parse_listen_addresses(text, &usual_host());
        let both = (vec!["10.0.0.5".parse().unwrap()], vec![PathBuf::from("/run/consul/http.sock")]);
        assert_eq!(parse("unix:///run/consul/http.sock {{ GetPrivateIP }}"), Ok(both));
        assert!(parse("unix://").unwrap_err().contains("has no path"));
    }

    #[test]
    fn reachable_address_is_advertised() {
        let check = |interfaces: &[(&str, &str)], is_ipv6, expected: Result<&str, &str>| {
            let found = reachable_address(&host(interfaces, "eth0"), is_ipv6);
            let found = found.map(|ip| ip.map_or("awaited".to_owned(), |ip| ip.to_string()));
            match expected {
                Ok(ip) => assert_eq!(found.as_deref(), Ok(ip), "{interfaces:?}"),
                Err(reason) => assert!(found.unwrap_err().contains(reason), "{interfaces:?}"),
            }
        };
        check(&[LOOPBACK], false, Ok("awaited"));
        check(&[LOOPBACK, ("eth0", "fe80::5/64")], true, Ok("awaited"));
        check(&[LOOPBACK, ("eth0", "169.254.3.4/16 fd00::5/64")], false, Ok("awaited"));
        check(&[LOOPBACK, ("eth0", "100.64.0.7/10")], false, Ok("100.64.0.7"));
        check(&[LOOPBACK, ("eth0", "192.0.2.7/24"), ("eth1", "8.8.4.4/24")], false, Ok("192.0.2.7"));
        check(&[LOOPBACK, ("eth0", "192.0.0.2/29")], false, Ok("192.0.0.2"));
        check(&[LOOPBACK, ("eth0", "8.8.4.4/24"), ("eth1", "10.0.0.5/24")], false, Ok("10.0.0.5"));
        check(&[LOOPBACK, ("tun0", "10.9.0.1/24"), ("eth1", "10.0.0.5/24")], false, Ok("10.0.0.5"));
        check(&[LOOPBACK, DOCKER, ("eth0", "10.0.0.9/32 10.0.0.5/24")], false, Ok("10.0.0.5"));
        check(&[LOOPBACK, DOCKER, ("eth0", "8.8.4.4/24")], false, Ok("8.8.4.4"));
        check(&[DOCKER, ("br-7f3a09c4e1b2", "172.18.0.1/16"), ("eth0", "8.8.4.4/24")], false, Ok("8.8.4.4"));
        check(&[LOOPBACK, DOCKER, ("br-7f3a09c4e1b2", "172.18.0.1/16")], false, Ok("awaited"));
        check(&[DOCKER, ("br-lan", "10.0.0.5/24")], false, Ok("10.0.0.5"));
        check(&[DOCKER, ("eth0", "2a01:4f8::5/64"), ("eth1", "fd00::5/64")], true, Ok("2a01:4f8::5"));
        check(&[("wg0", "10.9.0.1/24"), ("eth1", "10.0.0.5/24")], false, Err("Multiple private IPv4 addresses found"));
        check(&[LOOPBACK, ("eth0", "8.8.4.4/24")], false, Ok("awaited"));
        check(&[LOOPBACK, ("eth0", "10.0.0.5/24")], true, Ok("awaited"));
    }
}

#[cfg(test)]
mod fuzz;
