//! The agent's startup banner, in the format that tools written for Consul parse.

use std::fmt::Write as _;
use std::net::SocketAddr;

use tribune_nacos::GRPC_PORT_OFFSET;

use crate::config::settings::Settings;
use crate::daemon::Daemon;
use crate::version;

/// Returns the text printed to standard output after `==> Starting …`.
pub fn startup_banner(settings: &Settings, daemon: &Daemon) -> String {
    let network = &settings.network;
    let client: Vec<String> = network.client.iter().map(ToString::to_string).collect();
    let reach = &daemon.node.advertised;
    let wan = reach.wan_bind_port.map_or(-1, i32::from);
    let is_server = settings.cluster.is_server();
    let bootstraps_alone = settings.cluster.bootstraps_alone() && !settings.is_dev;
    let segment = if is_server { "<all>" } else { "<default>" };
    let encrypted = settings.cluster.gossip_key.is_some();
    let secured = daemon.node.security.uses_tls();
    let auto_encrypt = settings.tls.trust.issues_certificates() || settings.tls.trust.awaits_certificate();
    let lines = [
        ("Version", format!("'{}'", version::TRIBUNE)),
        ("Node ID", format!("'{}'", daemon.node_id())),
        ("Node name", format!("'{}'", settings.identity.name)),
        ("Datacenter", format!("'{}' (Segment: '{segment}')", settings.datacenter)),
        ("Server", format!("{is_server} (Bootstrap: {bootstraps_alone})")),
        (
            "Client Addr",
            format!(
                "[{}] (HTTP: {}, HTTPS: {}, gRPC: -1, DNS: {})",
                client.join(" "),
                first_port(&daemon.http_addresses),
                first_port(&daemon.https_addresses),
                first_port(&daemon.dns_addresses)
            ),
        ),
        ("Cluster Addr", format!("{} (LAN: {}, WAN: {wan})", network.advertise, reach.lan.port())),
        (
            "Encrypt",
            format!(
                "Gossip: {encrypted}, TLS-Outgoing: {secured}, TLS-Incoming: {secured}, Auto-Encrypt-TLS: {auto_encrypt}"
            ),
        ),
    ];

    let nacos = daemon.node.served.nacos.first().map(|http| {
        ("Nacos Addr", format!("{} (HTTP: {}, gRPC: {})", http.ip(), http.port(), http.port() + GRPC_PORT_OFFSET))
    });
    let mut text = String::new();
    let xds = daemon.node.served.xds.first().map(|address| ("xDS Addr", address.to_string()));
    for (name, value) in lines.into_iter().chain(nacos).chain(xds) {
        let _ = writeln!(text, "{name:>18}: {value}");
    }
    text.push_str("\n==> Log data will now stream in as it occurs:\n\n");
    text
}

/// Returns the bound port, which the OS may have chosen, or -1 if the listener is disabled.
fn first_port(addresses: &[SocketAddr]) -> i32 {
    addresses.first().map_or(-1, |address| i32::from(address.port()))
}
