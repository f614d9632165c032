//! The rule that a port for other nodes either authenticates them, or is open only to networks that the operator trusts.
//!
//! ACLs do not cover these ports: whoever is accepted as a server receives all keys and tokens. The WAN port needs no
//! rule, because it opens only with mutual TLS.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net};
use tribune_dns::private_networks;
use tribune_gossip::{AllowedNetworks, EncryptionStage};

use super::network::read_networks;
use super::stored_keyring::has_gossip_key;
use super::{HostAddresses, Settings};
use crate::config::Config;
use crate::host_port::parse_literal_address;

const KEY: &str = "unauthenticated_networks";

/// Returns the networks from which the RPC and gossip ports accept traffic.
pub(super) fn read_unauthenticated_networks(config: &mut Config) -> AllowedNetworks {
    let description = "networks whose hosts are all trusted as nodes, without TLS or a gossip key; the RPC and gossip \
                       ports then accept only these and loopback";
    let mut networks = read_networks(config, KEY, description);
    if !networks.is_empty() {
        networks.push(Ipv4Net::new_assert(Ipv4Addr::LOCALHOST, 8).into());
        networks.push(IpAddr::V6(Ipv6Addr::LOCALHOST).into());
    }
    AllowedNetworks::new(KEY, networks)
}

/// Rejects a configuration that opens a node port to hosts that prove nothing and are in no listed network.
pub(super) fn check_node_ports(config: &mut Config, settings: &Settings) {
    let network = &settings.network;
    if !network.node_networks.is_unrestricted() {
        let refusal = network.node_networks.refusal(network.advertise);
        if let Some(reason) = refusal {
            config.refuse(KEY, &format!("must contain the address of this agent: {reason}"));
        }
        return;
    }
    if settings.is_dev || will_enroll(config, settings) {
        return;
    }

    let mut exposures = Vec::new();
    if settings.cluster.is_server() && is_reachable(network.rpc) && !settings.tls.trust.requires_certificate() {
        exposures.push(format!(
            "the RPC port {} requires no certificate, so any host could read and change all data, even with ACLs",
            network.rpc
        ));
    }
    let requires_key = has_gossip_key(settings) && settings.cluster.encryption_stage == EncryptionStage::Enforced;
    if is_reachable(network.lan) && !requires_key {
        exposures.push(format!("the gossip port {} requires no key, so any host could join", network.lan));
    }
    if exposures.is_empty() {
        return;
    }

    // The RPC port follows `bind_addr`, and so does the gossip port unless it has its own key.
    let key = if is_reachable(network.rpc) { "bind_addr" } else { "serf_lan" };
    let networks = suggest_networks(settings, &HostAddresses::read());
    let reason = format!(
        "is not a loopback address, but other nodes are not authenticated: {}.\n\
         Set up this host with `tribune init` or `tribune join`, which configure mutual TLS and a gossip key. For a \
         single host, set {key} = \"127.0.0.1\". To trust every host in the networks of your agents instead, list \
         them with -unauthenticated-networks, or add this line:\n\
         {KEY} = {networks:?}",
        exposures.join(", and "),
    );
    if network.awaited_address.is_some() {
        // The agent reads its configuration again when it has its address, and can then name its network.
        config.fail_validation(key, &reason);
    } else {
        config.refuse(key, &reason);
    }
}

/// Returns whether the agent gets its TLS settings and its gossip key from an invitation before it listens.
fn will_enroll(config: &Config, settings: &Settings) -> bool {
    let has_unread_file = config.text_only && config.peek::<String>("invitation_file").is_some_and(|it| !it.is_empty());
    settings.tls.files.is_none() && (settings.invitation.is_some() || has_unread_file)
}

fn is_reachable(address: SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

/// Returns the networks of this agent and of its join addresses. A public address stands alone, because a rented
/// server shares its subnet with strangers.
fn suggest_networks(settings: &Settings, host: &HostAddresses) -> Vec<String> {
    if settings.network.awaited_address.is_some() {
        return vec!["ADDRESS/BITS".to_owned()];
    }
    let mut addresses = vec![settings.network.advertise];
    for entry in &settings.cluster.lan.retry_join {
        addresses.extend(parse_literal_address(entry, 0).map(|address| address.ip()));
    }

    let mut networks = BTreeSet::new();
    for address in addresses {
        let is_private = private_networks().iter().any(|network| network.contains(&address));
        match host.network_containing(address) {
            Some(network) if is_private => networks.insert(network),
            _ => networks.insert(IpNet::from(address)),
        };
    }
    networks.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigSource, ConfigSources};

    const GOSSIP_KEY: &str = r#"encrypt = "AQEBAQEBAQEBAQEBAQEBAQ==""#;
    const CERTIFICATE: &str = r#"ca_file = "ca" cert_file = "cert" key_file = "key""#;

    fn read(text: &str) -> Result<Settings, String> {
        let host = r#"data_dir = "/x" advertise_addr = "192.0.2.1""#;
        let files = [host, text].map(|text| ConfigSource::Fragment(text.to_owned())).into();
        let read = Settings::read(&ConfigSources { files, text_only: true, ..ConfigSources::default() });
        read.map(|(settings, _)| settings).map_err(|error| error.to_string())
    }

    #[test]
    fn each_port_without_authentication_is_named() {
        let deny = r#"acl { enabled = true default_policy = "deny" }"#;
        for (text, expected) in [
            (String::new(), &["gossip port"][..]),
            (GOSSIP_KEY.to_owned(), &[]),
            (format!("{GOSSIP_KEY} encrypt_verify_incoming = false"), &["gossip port"]),
            (r#"invitation_file = "/invitation""#.to_owned(), &[]),
            (format!("server = true {deny}"), &["RPC port", "gossip port"]),
            (format!("server = true {GOSSIP_KEY}"), &["RPC port"]),
            (format!("server = true {CERTIFICATE}"), &["gossip port"]),
            (format!("server = true {CERTIFICATE} {GOSSIP_KEY}"), &[]),
            (format!("server = true {CERTIFICATE} {GOSSIP_KEY} verify_incoming = false"), &["RPC port"]),
            (format!(r#"server = true {GOSSIP_KEY} serf_lan_allowed_cidrs = ["192.0.2.0/24"]"#), &["RPC port"]),
            (r#"server = true bind_addr = "127.0.0.1""#.to_owned(), &[]),
            (r#"server = true bind_addr = "::1""#.to_owned(), &[]),
            (r#"server = true bind_addr = "127.0.0.1" serf_lan = "0.0.0.0""#.to_owned(), &["gossip port"]),
            ("server = true unauthenticated_networks = []".to_owned(), &["RPC port", "gossip port"]),
        ] {
            let error = read(&text).err().unwrap_or_default();
            let named: Vec<&str> = ["RPC port", "gossip port"].into_iter().filter(|it| error.contains(it)).collect();
            assert_eq!(named, expected, "{text}: {error}");
            assert_eq!(error.contains("`tribune init`"), !error.is_empty(), "{text}: {error}");
        }
    }

    #[test]
    fn the_suggested_line_admits_only_its_networks_and_loopback() {
        let text = r#"server = true retry_join = ["192.0.2.2:8301", "server.example"]"#;
        let error = read(text).unwrap_err();
        let line = error.lines().last().unwrap();
        assert_eq!(line, r#"unauthenticated_networks = ["192.0.2.1/32", "192.0.2.2/32"]"#);

        let network = read(&format!("{text} {line}")).unwrap().network;
        for (address, is_admitted) in [("192.0.2.2", true), ("127.0.0.9", true), ("::1", true), ("192.0.2.3", false)] {
            assert_eq!(network.node_networks.admits(address.parse().unwrap()), is_admitted, "{address}");
            assert_eq!(network.lan_networks.admits(address.parse().unwrap()), is_admitted, "{address}");
        }
    }

    #[test]
    fn the_key_that_opens_the_port_is_named() {
        let error = read(r#"bind_addr = "127.0.0.1" serf_lan = "0.0.0.0""#).unwrap_err();
        assert!(error.contains(r#"set serf_lan = "127.0.0.1""#) && !error.contains("bind_addr"), "{error}");
    }

    #[test]
    fn the_networks_must_contain_this_agent() {
        let error = read(r#"unauthenticated_networks = ["10.0.0.0/8"]"#).unwrap_err();
        assert!(error.contains("192.0.2.1 is outside unauthenticated_networks"), "{error}");
    }
}
