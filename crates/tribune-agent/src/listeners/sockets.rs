//! A node's sockets. They are bound before anything else starts, so that a port conflict is detected immediately.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::num::NonZero;
use std::path::PathBuf;

use anyhow::anyhow;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tracing::{info, warn};
use tribune_nacos::GRPC_PORT_OFFSET;
use tribune_net::Listener;

use super::unix_socket::{self, UnixSocketFile};
use crate::config::settings::Settings;
use crate::membership::AdvertisedAddresses;

/// Listen backlog, sized for a burst of clients after a restart.
pub(crate) const BACKLOG: i32 = 4096;

/// Minimum number of UDP sockets per DNS address, so that one thread can read while another answers.
const DNS_SOCKETS_MIN: usize = 2;

/// Number of ports tried when the OS chooses a port whose companion, for UDP or gRPC, is already in use.
const PORT_PAIRS_TRIED: usize = 16;

/// A node's sockets, except those for gossip.
pub(crate) struct BoundSockets {
    pub(crate) http: Vec<Listener>,
    pub(crate) https: Vec<Listener>,
    pub(crate) operator: Option<Listener>,
    pub(crate) socket_files: Vec<UnixSocketFile>,
    pub(crate) dns: Vec<tribune_dns::DnsSockets>,
    pub(crate) dns_tls: Vec<Listener>,
    pub(crate) dns_https: Vec<Listener>,
    pub(crate) nacos: Vec<NacosListeners>,
    pub(crate) xds: Vec<Listener>,
    pub(crate) xds_tls: Vec<Listener>,
    pub(crate) metrics: Option<Listener>,
    /// RPCs from the datacenter's other nodes. Servers only.
    pub(crate) rpc: Option<TcpListener>,
    /// Calls from other datacenters. Servers only.
    pub(crate) wan: Option<TcpListener>,
    pub(crate) advertised: AdvertisedAddresses,
}

/// The two Nacos ports of one address.
pub(crate) struct NacosListeners {
    pub(crate) http: Listener,
    pub(crate) grpc: Listener,
}

/// The addresses at which this node serves clients, with automatically chosen ports resolved.
#[derive(Clone)]
pub(crate) struct ServedAddresses {
    pub(crate) http: Vec<SocketAddr>,
    pub(crate) https: Vec<SocketAddr>,
    pub(crate) dns: Vec<SocketAddr>,
    pub(crate) nacos: Vec<SocketAddr>,
    /// Those without TLS first.
    pub(crate) xds: Vec<SocketAddr>,
}

impl BoundSockets {
    pub(crate) fn served_addresses(&self) -> ServedAddresses {
        let of_listeners = |all: &[Listener]| all.iter().filter_map(|it| it.local_addr().ok()).collect();
        ServedAddresses {
            http: of_listeners(&self.http),
            https: of_listeners(&self.https),
            dns: self.dns.iter().filter_map(|it| it.local_addr().ok()).collect(),
            nacos: self.nacos.iter().filter_map(|it| it.http.local_addr().ok()).collect(),
            xds: self.xds.iter().chain(&self.xds_tls).filter_map(|it| it.local_addr().ok()).collect(),
        }
    }
}

/// A UDP and a TCP socket with the same port.
pub(crate) type GossipSockets = (std::net::UdpSocket, std::net::TcpListener);

/// Binds all sockets. `with_wan` enables the port for other datacenters. Client-facing sockets are registered with the
/// `requests` runtime.
pub(crate) fn bind_all(
    settings: &Settings,
    with_wan: bool,
    requests: &Handle,
) -> anyhow::Result<(BoundSockets, GossipSockets)> {
    let network = &settings.network;
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let per_address = cores.max(DNS_SOCKETS_MIN);
    let mut socket_files = Vec::new();
    let mut listeners = |service, key, addresses: &[SocketAddr], paths: &[PathBuf]| {
        let open = |address, only_v6| listen_tcp(service, key, address, only_v6).map(Listener::from);
        let mut listeners = bind_each(addresses, open, Listener::local_addr)?;
        for path in paths {
            let (listener, file) = unix_socket::listen(path, &network.unix_sockets)?;
            listeners.push(listener.into());
            socket_files.push(file);
        }
        anyhow::Ok(listeners)
    };

    let bind_dns = |address, only_v6| {
        let sockets = tribune_dns::DnsSockets::bind_families(address, per_address, only_v6);
        sockets.map_err(|source| bind_error("DNS", address, "ports.dns", source))
    };
    let for_requests = requests.enter();
    let http = listeners("HTTP", "ports.http", &network.http, &network.http_sockets)?;
    let https = listeners("HTTPS", "ports.https", &network.https, &network.https_sockets)?;
    let dns = bind_each(&network.dns, bind_dns, tribune_dns::DnsSockets::local_addr)?;
    let dns_tls = listeners("DNS over TLS", "ports.dns_tls", &network.dns_tls, &[])?;
    let dns_https = listeners("DNS over HTTPS", "ports.dns_https", &network.dns_https, &[])?;
    let nacos = bind_each(&network.nacos, bind_nacos, |listeners| listeners.http.local_addr())?;
    let xds = match listeners("xDS", "ports.xds", &network.xds, &[]) {
        Err(error) if network.is_xds_optional => {
            info!(%error, "not serving xDS");
            Vec::new()
        }
        bound => bound?,
    };

    let xds_tls = listeners("xDS over TLS", "ports.xds_tls", &network.xds_tls, &[])?;
    drop(for_requests);
    let is_server = settings.cluster.is_server();
    let rpc = is_server.then(|| listen_tcp("server RPC", "ports.server", network.rpc, false)).transpose()?;
    let wan = if is_server && with_wan { network.wan } else { None };
    let wan = wan.map(|address| listen_tcp("WAN traffic", "ports.serf_wan", address, false)).transpose()?;
    let lan = bind_gossip(network.lan)?;
    // Last, because this port yields to all others.
    let metrics = network.metrics.map(|address| bind_metrics(address, requests)).transpose()?;
    // After the ports, so that a second agent with the same ones fails before it replaces the file.
    let (operator, operator_file) = {
        let _for_requests = requests.enter();
        settings.operator_socket_path().and_then(|path| unix_socket::listen_for_operator(&path)).unzip()
    };
    socket_files.extend(operator_file);
    let wan_bind_port = wan.as_ref().and_then(|socket| socket.local_addr().ok()).map(|address| address.port());
    let advertised = AdvertisedAddresses {
        rpc: rpc.as_ref().and_then(|socket| advertised_address(network.advertise, socket)),
        lan: SocketAddr::new(network.advertise, lan.1.local_addr().map_or(network.lan.port(), |it| it.port())),
        wan: wan_bind_port
            .map(|port| SocketAddr::new(network.advertise_wan, network.advertise_wan_port.unwrap_or(port))),
        wan_bind_port,
        metrics_port: metrics.as_ref().and_then(|socket| socket.local_addr().ok()).map(|address| address.port()),
    };
    Ok((
        BoundSockets {
            http,
            https,
            operator,
            socket_files,
            dns,
            dns_tls,
            dns_https,
            nacos,
            xds,
            xds_tls,
            metrics,
            rpc,
            wan,
            advertised,
        },
        lan,
    ))
}

/// Binds the addresses of one client interface. `bind` is told whether to leave IPv4 to the other sockets.
///
/// As in Consul, either wildcard alone covers both IP versions: `::` accepts IPv4, and `0.0.0.0` is accompanied by `::`
/// if the host has IPv6.
fn bind_each<T>(
    addresses: &[SocketAddr],
    bind: impl Fn(SocketAddr, bool) -> anyhow::Result<T>,
    local_addr: impl Fn(&T) -> io::Result<SocketAddr>,
) -> anyhow::Result<Vec<T>> {
    let has_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);
    let mut bound = addresses.iter().map(|&address| bind(address, has_ipv4)).collect::<Result<Vec<_>, _>>()?;
    let wildcard = addresses.iter().position(|address| address.ip().is_unspecified());
    if let Some(at) = wildcard
        && addresses.iter().all(SocketAddr::is_ipv4)
    {
        let port = local_addr(&bound[at])?.port();
        bound.extend(bind((Ipv6Addr::UNSPECIFIED, port).into(), true).ok());
    }
    Ok(bound)
}

fn advertised_address(ip: IpAddr, socket: &TcpListener) -> Option<SocketAddr> {
    Some(SocketAddr::new(ip, socket.local_addr().ok()?.port()))
}

fn bind_gossip(address: SocketAddr) -> anyhow::Result<GossipSockets> {
    let refused = |source| bind_error("LAN gossip", address, "ports.serf_lan", source);
    let mut tries = if address.port() == 0 { PORT_PAIRS_TRIED } else { 1 };
    loop {
        tries -= 1;
        let tcp: std::net::TcpListener = open_tcp_socket(address, false).map_err(refused)?.into();
        let port = tcp.local_addr().map_err(refused)?.port();
        match std::net::UdpSocket::bind(SocketAddr::new(address.ip(), port)) {
            Ok(udp) => return Ok((udp, tcp)),
            Err(source) if tries == 0 => return Err(refused(source)),
            Err(_) => {}
        }
    }
}

/// Falls back to a free port. Scrapers discover the port, so a conflict is no reason to keep the agent from starting.
fn bind_metrics(address: SocketAddr, requests: &Handle) -> anyhow::Result<Listener> {
    let _for_requests = requests.enter();
    let listener = listen_tcp("metrics", "ports.metrics", address, false).or_else(|error| {
        warn!(%error, "failed to listen on ports.metrics; serving metrics on a free port instead, which a firewall may \
                       block");
        listen_tcp("metrics", "ports.metrics", SocketAddr::new(address.ip(), 0), false)
    })?;
    Ok(listener.into())
}

fn bind_nacos(address: SocketAddr, only_v6: bool) -> anyhow::Result<NacosListeners> {
    let mut tries = if address.port() == 0 { PORT_PAIRS_TRIED } else { 1 };
    loop {
        tries -= 1;
        let http = listen_tcp("Nacos", "ports.nacos", address, only_v6)?;
        let port = http.local_addr()?.port().checked_add(GRPC_PORT_OFFSET);
        let port = port.ok_or_else(|| anyhow!("found no free pair of ports for Nacos; set ports.nacos to a number"));
        match port
            .and_then(|port| listen_tcp("Nacos gRPC", "ports.nacos", SocketAddr::new(address.ip(), port), only_v6))
        {
            Ok(grpc) => return Ok(NacosListeners { http: http.into(), grpc: grpc.into() }),
            Err(error) if tries == 0 => return Err(error),
            Err(_) => {}
        }
    }
}

fn listen_tcp(service: &str, key: &str, address: SocketAddr, only_v6: bool) -> anyhow::Result<TcpListener> {
    let listener = open_tcp_socket(address, only_v6).and_then(|socket| TcpListener::from_std(socket.into()));
    listener.map_err(|source| bind_error(service, address, key, source))
}

fn open_tcp_socket(address: SocketAddr, only_v6: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // Connections of the previous process that are still closing must not block the port.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(only_v6)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}

fn bind_error(service: &str, address: SocketAddr, key: &str, source: io::Error) -> anyhow::Error {
    let advice = match source.kind() {
        io::ErrorKind::AddrInUse => "another process is listening there: stop it or set another port",
        io::ErrorKind::AddrNotAvailable => "this host has no such address: set bind_addr, client_addr or addresses",
        io::ErrorKind::PermissionDenied => "ports below 1024 require the CAP_NET_BIND_SERVICE capability",
        _ => "set another address or port",
    };
    anyhow!("cannot listen on {address} for {service} (key {key}): {source}; {advice}")
}
