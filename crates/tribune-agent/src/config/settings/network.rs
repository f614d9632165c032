//! Network settings: the addresses that this node listens on and advertises.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use ipnet::IpNet;
use tribune_gossip::AllowedNetworks;
use tribune_nacos::GRPC_PORT_OFFSET;

use super::address::{self, HostAddresses, KeptAddress};
use super::node_ports::read_unauthenticated_networks;
use super::operator_socket::{OperatorSocketSettings, resolve_operator_socket};
use super::unix_sockets::{self, UnixSocketSettings};
use crate::config::{Config, ConfiguredPort, TextMap};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const IPV6_KEY: &str = "advertise_addr_ipv6";
/// The xDS port in development mode.
const XDS_DEV_PORT: u16 = 8504;

/// Addresses and ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkSettings {
    /// RPC listen address of a server. With port 0, the OS chooses.
    pub rpc: SocketAddr,
    /// LAN gossip listen address, for UDP and TCP. With port 0, the OS chooses.
    pub lan: SocketAddr,
    /// WAN listen address of a server, or `None` if disabled. With port 0, the OS chooses.
    pub wan: Option<SocketAddr>,
    /// Networks from which the RPC port accepts connections (`unauthenticated_networks`).
    pub node_networks: AllowedNetworks,
    /// Networks from which members of this datacenter are accepted. They lie within `node_networks`.
    pub lan_networks: AllowedNetworks,
    /// Networks from which servers of the federation are accepted.
    pub wan_networks: AllowedNetworks,
    /// Address advertised to other nodes.
    pub advertise: IpAddr,
    /// Whether no key sets that address, so that it follows its interface.
    pub is_advertise_detected: bool,
    /// What the agent must wait for before it starts, if this host lacks its address, and how to choose another.
    /// `advertise` means nothing then.
    pub awaited_address: Option<String>,
    /// Like `awaited_address`, for one that the agent can start without. For example, fleets share a template in
    /// `advertise_addr_wan` with hosts on which it never matches, because Consul then treats it as unset.
    pub optional_address: Option<String>,
    /// Address advertised to other datacenters.
    pub advertise_wan: IpAddr,
    /// The hostname whose address replaces `advertise_wan` once it resolves.
    pub advertise_wan_host: Option<String>,
    /// The port advertised to other datacenters, if a NAT or load balancer maps it to the one in `wan`.
    pub advertise_wan_port: Option<u16>,
    /// Tagged addresses, as listed in the catalog.
    pub tagged_addresses: TextMap,
    /// HTTP listen addresses, empty if disabled. With port 0, the OS chooses.
    pub http: Vec<SocketAddr>,
    /// HTTPS listen addresses, empty if disabled. With port 0, the OS chooses.
    pub https: Vec<SocketAddr>,
    /// Unix sockets for HTTP.
    pub http_sockets: Vec<PathBuf>,
    /// Unix sockets for HTTPS.
    pub https_sockets: Vec<PathBuf>,
    /// Ownership and permissions of the Unix sockets.
    pub unix_sockets: UnixSocketSettings,
    /// The socket on which root needs no token, if there is one.
    pub operator_socket: Option<OperatorSocketSettings>,
    /// DNS listen addresses, empty if disabled. With port 0, the OS chooses.
    pub dns: Vec<SocketAddr>,
    /// DNS over TLS listen addresses, empty if disabled. With port 0, the OS chooses.
    pub dns_tls: Vec<SocketAddr>,
    /// DNS over HTTPS listen addresses, empty if disabled. With port 0, the OS chooses.
    pub dns_https: Vec<SocketAddr>,
    /// Nacos HTTP listen addresses, empty if disabled. Each also serves gRPC on a higher port. With port 0, the OS
    /// chooses.
    pub nacos: Vec<SocketAddr>,
    /// xDS listen addresses, empty if disabled. With port 0, the OS chooses.
    pub xds: Vec<SocketAddr>,
    /// Whether xDS is enabled only by `-dev`, so that it is skipped if another process has its port.
    pub is_xds_optional: bool,
    /// Listen addresses for xDS over TLS, empty if disabled. With port 0, the OS chooses.
    pub xds_tls: Vec<SocketAddr>,
    /// Listen address of the metrics port, or `None` if disabled. With port 0, the OS chooses.
    pub metrics: Option<SocketAddr>,
    /// The client addresses, shown in the startup banner.
    pub client: Vec<IpAddr>,
}

pub(super) fn resolve_network(config: &mut Config, is_server: bool) -> NetworkSettings {
    let data_dir = if config.is_dev { None } else { config.peek::<String>("data_dir").map(PathBuf::from) };
    let kept = crate::data_dir::locate(data_dir, None).0.as_deref().and_then(KeptAddress::read);
    let host = HostAddresses::read();
    NetworkResolver { host, kept, is_server, is_detected: false, awaited: None, optional: None, config }.resolve()
}

/// Reads a list of networks in CIDR notation, or of single addresses.
pub(super) fn read_networks(config: &mut Config, key: &str, description: &'static str) -> Vec<IpNet> {
    let mut networks = Vec::new();
    for text in config.get(key, Vec::new(), description) {
        match text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)) {
            Ok(network) => networks.push(network),
            Err(_) => config.refuse(key, &format!("must contain networks such as \"10.0.0.0/8\", not {text:?}")),
        }
    }
    networks
}

/// Rejects the ports for encrypted DNS, xDS and metrics. Called when no certificate is configured.
pub(super) fn refuse_tls_ports(config: &mut Config, network: &NetworkSettings) {
    for (key, addresses) in [
        ("ports.dns_tls", &network.dns_tls),
        ("ports.dns_https", &network.dns_https),
        ("ports.xds_tls", &network.xds_tls),
        ("ports.metrics", &Vec::from_iter(network.metrics)),
    ] {
        if !addresses.is_empty() {
            let reason = "needs a certificate: set cert_file and key_file (`tribune tls cert create` generates them)";
            config.refuse(key, reason);
        }
    }
}

/// Reports listeners that need the same port. Gossip and DNS use TCP too, so the protocol does not separate them.
fn check_distinct_ports(config: &mut Config, network: &NetworkSettings, nacos_grpc: Vec<SocketAddr>, is_server: bool) {
    let for_clients = [
        ("http", network.http.clone()),
        ("https", network.https.clone()),
        ("dns", network.dns.clone()),
        ("dns_tls", network.dns_tls.clone()),
        ("dns_https", network.dns_https.clone()),
        ("nacos", [network.nacos.clone(), nacos_grpc].concat()),
        ("xds", if network.is_xds_optional { Vec::new() } else { network.xds.clone() }),
        ("xds_tls", network.xds_tls.clone()),
    ];
    let mut listeners = for_clients.to_vec();
    listeners.push(("serf_lan", vec![network.lan]));
    if is_server {
        listeners.extend([("server", vec![network.rpc]), ("serf_wan", Vec::from_iter(network.wan))]);
    }

    let covers = |a: &SocketAddr, b: &SocketAddr| a.ip().is_unspecified() && a.is_ipv4() == b.is_ipv4();
    let overlap = |a: &SocketAddr, b: &SocketAddr| a.port() == b.port() && (a == b || covers(a, b) || covers(b, a));
    for (at, (name, addresses)) in listeners.iter().enumerate() {
        for (earlier, taken) in &listeners[..at] {
            let clash = addresses.iter().find(|it| it.port() != 0 && taken.iter().any(|other| overlap(it, other)));
            let Some(address) = clash else { continue };
            let key = format!("ports.{name}");
            let reason = format!("must differ from ports.{earlier}: both are {address}");
            if at < for_clients.len() && taken.contains(address) {
                config.refuse(&key, &reason);
            } else {
                // An agent may be running like this, because some ports open only with a certificate.
                config.fail_validation(&key, &reason);
            }
        }
    }
}

/// Returns the listen address of a port for other nodes. `0.0.0.0` is widened to `::` if they connect over IPv6.
fn node_socket(bind: IpAddr, advertised: IpAddr, port: u16) -> SocketAddr {
    let is_widened = bind.is_unspecified() && advertised.is_ipv6();
    SocketAddr::new(if is_widened { Ipv6Addr::UNSPECIFIED.into() } else { bind }, port)
}

fn is_hostname(text: &str) -> bool {
    text.contains(|character: char| character.is_ascii_alphabetic()) && !text.contains([' ', ':', '/', '{'])
}

/// The parts of `advertise_addr_wan`.
struct ConfiguredWanAddress {
    address: Option<IpAddr>,
    hostname: Option<String>,
    port: Option<u16>,
}

/// Splits `host:port`, where the host is a name, an IPv4 address, an IPv6 address in brackets, or a template.
fn split_port(text: &str) -> Option<(&str, &str)> {
    let (host, port) = text.rsplit_once(':').filter(|(host, port)| !host.is_empty() && !port.contains(['}', ']']))?;
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(ipv6) => Some((ipv6, port)),
        None => (host.ends_with("}}") || !host.contains(':')).then_some((host, port)),
    }
}

struct NetworkResolver<'a> {
    config: &'a mut Config,
    host: HostAddresses,
    kept: Option<KeptAddress>,
    is_server: bool,
    is_detected: bool,
    awaited: Option<String>,
    optional: Option<String>,
}

impl NetworkResolver<'_> {
    fn resolve(&mut self) -> NetworkSettings {
        let mut bind = self.read_bind_address();
        let configured_wan = self.read_wan_address();
        let (advertise, advertise_wan, tagged_addresses) = self.resolve_advertised(bind, &configured_wan);
        // Other nodes may know this one by its IPv6 address, and have only that kind themselves.
        if self.is_detected && self.config.is_written(IPV6_KEY) && tagged_addresses.contains_key("lan_ipv6") {
            bind = Ipv6Addr::UNSPECIFIED.into();
        }
        let lan = self.address("serf_lan", "bind address for LAN gossip; defaults to `bind_addr`");
        let wan = self.address("serf_wan", "bind address for traffic between datacenters; defaults to `bind_addr`");

        let description = "space-separated bind addresses for HTTP and DNS; defaults to 127.0.0.1";
        let client = self.config.get("client_addr", None::<String>, description);
        let client = client.map_or_else(Vec::new, |text| self.parse_addresses("client_addr", &text));
        let client = if client.is_empty() { vec![LOOPBACK] } else { client };
        let (http, http_sockets) = self.sockets(["addresses.http", "ports.http"], 8500, &client);
        let (https, https_sockets) = self.sockets(["addresses.https", "ports.https"], 0, &client);
        let dns = self.network_sockets("dns", 8600, &client);
        let [dns_tls, dns_https, xds_tls] =
            ["dns_tls", "dns_https", "xds_tls"].map(|interface| self.network_sockets(interface, 0, &client));
        let is_xds_optional = self.config.is_dev && !self.config.is_written("ports.xds");
        let xds = self.network_sockets("xds", if is_xds_optional { XDS_DEV_PORT } else { 0 }, &client);
        let (nacos, nacos_grpc) = self.nacos_sockets(&client);
        if let Some(path) = https_sockets.iter().find(|path| http_sockets.contains(path)) {
            self.config.refuse("addresses.https", &format!("must differ from addresses.http: both are {path:?}"));
        }

        let rpc_port = self.required_port("ports.server", 8300, self.is_server, "server RPC port");
        let lan_port = self.required_port("ports.serf_lan", 8301, true, "LAN gossip port");
        let wan_port = self.port("ports.serf_wan", 8302, "port for traffic between datacenters; -1 or 0 disables it");
        let description = "HTTPS port for Prometheus, on `bind_addr`; if it is taken, a free one is announced instead";
        let metrics_port = self.port("ports.metrics", 0, description);
        let node_networks = read_unauthenticated_networks(self.config);
        let network = NetworkSettings {
            rpc: node_socket(bind, advertise, rpc_port),
            lan: node_socket(lan.unwrap_or(bind), advertise, lan_port),
            wan: wan_port.map(|port| node_socket(wan.unwrap_or(bind), advertise_wan, port)),
            lan_networks: self.allowed_networks("serf_lan_allowed_cidrs").intersection(&node_networks),
            node_networks,
            wan_networks: self.allowed_networks("serf_wan_allowed_cidrs"),
            advertise,
            is_advertise_detected: self.is_detected,
            awaited_address: self.awaited.take(),
            optional_address: self.optional.take(),
            advertise_wan,
            advertise_wan_host: configured_wan.hostname,
            advertise_wan_port: configured_wan.port,
            tagged_addresses,
            http,
            https,
            http_sockets,
            https_sockets,
            unix_sockets: unix_sockets::resolve_unix_sockets(self.config),
            operator_socket: resolve_operator_socket(self.config),
            dns,
            dns_tls,
            dns_https,
            nacos,
            xds,
            is_xds_optional,
            xds_tls,
            metrics: metrics_port.map(|port| node_socket(bind, advertise, port)),
            client,
        };
        check_distinct_ports(self.config, &network, nacos_grpc, self.is_server);
        network
    }

    fn read_bind_address(&mut self) -> IpAddr {
        let key = "bind_addr";
        if let Some(bind) = self.address(key, "bind address for traffic between nodes; defaults to all addresses") {
            return bind;
        }
        let reason = "cannot be empty: set an address of this host, or omit the key to listen on all addresses";
        let has_lost_address = self.kept.as_ref().is_some_and(|kept| kept.find_in(&self.host).is_none());
        if self.awaited.is_none() && self.config.is_written(key) {
            self.config.refuse(key, reason);
        } else if self.awaited.is_some() && !has_lost_address {
            // The agent waits, but nothing shows that the template will ever match.
            self.config.fail_validation(key, &format!("{reason}. Its template matches no address now"));
        }
        if self.config.is_dev { LOOPBACK } else { Ipv4Addr::UNSPECIFIED.into() }
    }

    /// Resolves the LAN and WAN advertise addresses and the node's tagged addresses.
    fn resolve_advertised(&mut self, bind: IpAddr, configured_wan: &ConfiguredWanAddress) -> (IpAddr, IpAddr, TextMap) {
        let description =
            "address advertised to other nodes; defaults to the bind address or the host's private IPv4 address";
        let advertise = self.advertised_address("advertise_addr", description);
        let by_version = [
            ("lan_ipv4", "advertise_addr_ipv4", "additional IPv4 address advertised to other nodes"),
            ("lan_ipv6", IPV6_KEY, "additional IPv6 address advertised to other nodes"),
            ("wan_ipv4", "advertise_addr_wan_ipv4", "additional IPv4 address advertised to other datacenters"),
            ("wan_ipv6", "advertise_addr_wan_ipv6", "additional IPv6 address advertised to other datacenters"),
        ];
        let by_version =
            by_version.map(|(purpose, key, description)| (purpose, self.advertised_address(key, description)));
        let [(_, ipv4), (_, ipv6), ..] = by_version;
        let bound = Some(bind).filter(|bind| !bind.is_unspecified());
        // The key for one IP version adds an address. It does not change the version that this node uses.
        let is_ipv6 = self.kept.as_ref().map_or(bind.is_ipv6(), |kept| kept.address.is_ipv6());
        let (same_version, other_version) = if is_ipv6 { (ipv6, ipv4) } else { (ipv4, ipv6) };
        let configured = advertise.or(bound);
        let lan = configured.or(same_version).unwrap_or_else(|| self.detect_address(is_ipv6, other_version));
        let wan = configured_wan.address.unwrap_or(lan);

        let version = |ip: IpAddr| if ip.is_ipv4() { "ipv4" } else { "ipv6" };
        let mut tagged = TextMap::from([
            ("lan".to_owned(), lan.to_string()),
            ("wan".to_owned(), wan.to_string()),
            (format!("lan_{}", version(lan)), lan.to_string()),
            (format!("wan_{}", version(wan)), wan.to_string()),
        ]);
        tagged.extend(configured_wan.hostname.clone().map(|host| ("wan".to_owned(), host)));
        // A host that has enrolled with that IPv6 address keeps it, and still needs its A records.
        if configured.is_none()
            && ipv6 == Some(lan)
            && let Ok(Some(detected)) = address::reachable_address(&self.host, false)
        {
            tagged.insert("lan_ipv4".to_owned(), detected.to_string());
        }

        let by_version = by_version.into_iter().filter_map(|(purpose, ip)| Some((purpose.to_owned(), ip?)));
        tagged.extend(by_version.map(|(purpose, ip)| (purpose, ip.to_string())));
        let description = "additional addresses of this node, by tag";
        for (purpose, text) in self.config.get("tagged_addresses", TextMap::new(), description) {
            // A hostname is allowed, because clients resolve it themselves.
            if is_hostname(&text) {
                tagged.insert(purpose, text);
            } else if let Some(ip) = self.parse_address("tagged_addresses", &text) {
                tagged.insert(purpose, ip.to_string());
            }
        }
        (lan, wan, tagged)
    }

    fn advertised_address(&mut self, key: &str, description: &'static str) -> Option<IpAddr> {
        let text = self.config.get(key, None::<String>, description)?;
        self.parse_advertised(key, &text)
    }

    /// Parses an advertise address, which must not be a wildcard and must have the IP version in its key's name.
    fn parse_advertised(&mut self, key: &str, text: &str) -> Option<IpAddr> {
        let address = self.parse_address(key, text)?;
        let expected = if address.is_unspecified() {
            "an address that other nodes can reach"
        } else if address.is_ipv6() && key.ends_with("_ipv4") {
            "an IPv4 address"
        } else if address.is_ipv4() && key.ends_with("_ipv6") {
            "an IPv6 address"
        } else {
            return Some(address);
        };
        self.config.refuse(key, &format!("must be {expected}, not {address}"));
        Some(address)
    }

    /// Returns the address to advertise when no key sets one, or a placeholder if the agent has to wait for it.
    /// `other_version` is the configured address for a host that has none of this IP version.
    fn detect_address(&mut self, is_ipv6: bool, other_version: Option<IpAddr>) -> IpAddr {
        // A template that matches nothing yet decides, so no other address may take its place.
        if self.awaited.is_some() {
            return LOOPBACK;
        }
        self.is_detected = true;
        let (found, missing) = match &self.kept {
            Some(kept) => {
                (kept.find_in(&self.host), format!("an address on {}, which had {}", kept.interface, kept.address))
            }
            None => {
                let found = address::reachable_address(&self.host, is_ipv6).unwrap_or_else(|reason| {
                    self.config.refuse("advertise_addr", &format!("is not set, and {reason}"));
                    Some(LOOPBACK)
                });
                let missing = if is_ipv6 { "an IPv6 address" } else { "a private IPv4 address" };
                // Only time tells a host with one IP version from one whose DHCP is late.
                if found.is_none() && other_version.is_some() {
                    self.optional = Some(format!("{missing}. If this host has none, set advertise_addr"));
                }
                (found.or(other_version), missing.to_owned())
            }
        };
        match found {
            Some(address) => address,
            // A development agent also works without a network.
            None if self.config.is_dev && is_ipv6 => Ipv6Addr::LOCALHOST.into(),
            None if self.config.is_dev => LOOPBACK,
            None => {
                self.config.warn("advertise_addr", &format!("is not set, so the agent waits for {missing}"));
                self.awaited = Some(format!("{missing}. To use another one, set advertise_addr"));
                LOOPBACK
            }
        }
    }

    /// Returns the addresses and Unix sockets that an interface listens on, or none if it is disabled.
    fn sockets(
        &mut self,
        [addresses, port]: [&str; 2],
        default_port: u16,
        client: &[IpAddr],
    ) -> (Vec<SocketAddr>, Vec<PathBuf>) {
        let description = "bind addresses of this interface; defaults to `client_addr`; HTTP also accepts unix:///path";
        let written = self.config.get(addresses, None::<String>, description);
        let description = "port for clients; -1 or 0 disables the interface, \"auto\" picks a free port";
        let Some(port) = self.port(port, default_port, description) else { return Default::default() };
        let written = written.map(|text| self.parse_listen_addresses(addresses, &text));
        let written = written.filter(|(ips, sockets)| !ips.is_empty() || !sockets.is_empty());
        let (ips, sockets) = written.unwrap_or_else(|| (client.to_vec(), Vec::new()));
        (ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect(), sockets)
    }

    /// Returns the addresses of an interface that cannot use a Unix socket.
    fn network_sockets(&mut self, interface: &str, default_port: u16, client: &[IpAddr]) -> Vec<SocketAddr> {
        let key = format!("addresses.{interface}");
        let (addresses, unix_sockets) = self.sockets([&key, &format!("ports.{interface}")], default_port, client);
        if !unix_sockets.is_empty() {
            let protocol = if interface.starts_with("dns") { "DNS" } else { "xDS" };
            self.config.refuse(&key, &format!("cannot be a Unix socket: {protocol} is served only over the network"));
        }
        addresses
    }

    fn read_wan_address(&mut self) -> ConfiguredWanAddress {
        let key = "advertise_addr_wan";
        let description = "address or hostname advertised to other datacenters, with an optional `:port`; defaults to \
                           the address for other nodes and `ports.serf_wan`";
        let text = self.config.get(key, None::<String>, description).unwrap_or_default();
        let parts = split_port(&text);
        let port = parts.and_then(|(_, port)| port.parse::<u16>().ok()).filter(|port| *port != 0);
        if parts.is_some() && port.is_none() {
            self.config.refuse(key, &format!("must have a port from 1 to 65535 after the colon, not {text:?}"));
        }

        match parts.map_or(text.as_str(), |(host, _)| host) {
            host if is_hostname(host) => ConfiguredWanAddress { address: None, hostname: Some(host.to_owned()), port },
            host => ConfiguredWanAddress { address: self.parse_advertised(key, host), hostname: None, port },
        }
    }

    /// Returns the HTTP and gRPC addresses for Nacos clients.
    fn nacos_sockets(&mut self, client: &[IpAddr]) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        let (http, unix_sockets) = self.sockets(["addresses.nacos", "ports.nacos"], 0, client);
        if !unix_sockets.is_empty() {
            self.config.refuse("addresses.nacos", "cannot be a Unix socket: Nacos clients connect only over TCP");
        }
        let fixed = http.iter().filter(|address| address.port() != 0);
        let grpc = fixed.map(|it| Some(SocketAddr::new(it.ip(), it.port().checked_add(GRPC_PORT_OFFSET)?)));
        let grpc = grpc.collect::<Option<Vec<_>>>().unwrap_or_else(|| {
            let reason =
                format!("must be at most {}: gRPC uses this port + {GRPC_PORT_OFFSET}", u16::MAX - GRPC_PORT_OFFSET);
            self.config.refuse("ports.nacos", &reason);
            Vec::new()
        });
        (http, grpc)
    }

    /// The port to bind, or `None` for one that is off. A `default` of 0 is off.
    fn port(&mut self, key: &str, default: u16, description: &'static str) -> Option<u16> {
        let default = if default == 0 { ConfiguredPort::Off } else { ConfiguredPort::Number(default) };
        self.config.get(key, default, description).to_bind()
    }

    /// Reads a port that cannot be disabled if `is_used`.
    fn required_port(&mut self, key: &str, default: u16, is_used: bool, description: &'static str) -> u16 {
        let port = self.port(key, default, description);
        if port.is_none() && is_used {
            self.config.refuse(key, "cannot be disabled: set a port, or \"auto\" to pick a free one");
        }
        port.unwrap_or(default)
    }

    fn allowed_networks(&mut self, key: &'static str) -> AllowedNetworks {
        let description = "networks from which members of this gossip pool are accepted; empty means all";
        AllowedNetworks::new(key, read_networks(self.config, key, description))
    }

    /// Reads the address in a key, if it is set.
    fn address(&mut self, key: &str, description: &'static str) -> Option<IpAddr> {
        let text = self.config.get(key, None::<String>, description)?;
        self.parse_address(key, &text)
    }

    /// Parses an address. Returns `None` if a template matches nothing on this host.
    fn parse_address(&mut self, key: &str, text: &str) -> Option<IpAddr> {
        let found = address::parse_address(text, &self.host).unwrap_or_else(|reason| {
            self.config.refuse(key, &reason);
            Some(LOOPBACK)
        });
        if found.is_none() {
            self.await_template(key, text);
        }
        found
    }

    fn parse_addresses(&mut self, key: &str, text: &str) -> Vec<IpAddr> {
        let found = address::parse_addresses(text, &self.host).unwrap_or_else(|reason| {
            self.config.refuse(key, &reason);
            vec![LOOPBACK]
        });
        if found.is_empty() || address::is_incomplete(text, &self.host) {
            self.await_template(key, text);
        }
        found
    }

    fn parse_listen_addresses(&mut self, key: &str, text: &str) -> (Vec<IpAddr>, Vec<PathBuf>) {
        let (ips, sockets) = address::parse_listen_addresses(text, &self.host).unwrap_or_else(|reason| {
            self.config.refuse(key, &reason);
            (vec![LOOPBACK], Vec::new())
        });
        if (ips.is_empty() && sockets.is_empty()) || address::is_incomplete(text, &self.host) {
            self.await_template(key, text);
        }
        (ips, sockets)
    }

    /// Makes the agent wait for the interface of a template that matches nothing. An empty text leaves its key unset.
    fn await_template(&mut self, key: &str, text: &str) {
        if text.trim().is_empty() {
            return;
        }
        let place = self.config.location_of(key);
        let missing = format!("an address that matches {key} = {text:?}. To use another one, change it in {place}");
        let is_required =
            matches!(key, "bind_addr" | "advertise_addr" | "serf_lan") || (key == "serf_wan" && self.is_server);
        let (awaited, effect) = if is_required {
            (&mut self.awaited, "the agent starts only once it does")
        } else {
            (&mut self.optional, "the agent starts without it, after a wait")
        };
        awaited.get_or_insert(missing);
        self.config.warn(key, &format!("has a template that matches no address on this host, {text:?}: {effect}"));
    }
}
