//! The configuration file that `tribune init` and `tribune join` write.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tribune_core::DatacenterName;
use tribune_core::acl::AclId;

use crate::data_dir::OPERATOR_SOCKET_FILE;
use crate::host_port::split_host_port;
use crate::operator_socket::DEFAULT_OPERATOR_SOCKET;

/// Where the packaged agent's files are written: by `init` and `join`, or by the agent if it enrolls by itself.
const PACKAGE_CONFIG_DIRS: [&str; 2] = ["/etc/tribune.d", "/var/lib/tribune/enrollment"];

/// The start of the file, by which `tribune reset` recognizes it. It is part of the format, so it cannot be reworded.
pub(super) const GENERATED_MARK: &str = "# Written for ";

/// What follows the origin in that line. It is part of the format too.
pub(super) const HEADER_END: &str = ". To change a key";

const SERVER_KEYS: &str = r#"
# This server signs and renews its own certificate, and those of client agents, with the CA in its data directory.
auto_encrypt {
  builtin_ca = true
}

# HTTP and DNS are served to this host only. HTTPS and the web UI are served to the network.
addresses {
  https = "0.0.0.0"
}
ports {
  https   = 8501
  metrics = 8303
}
ui_config {
  enabled = true
}
"#;

const CLIENT_KEYS: &str = r#"
# Metrics are served to the network over HTTPS, and need a token. The API and DNS are served to this host only.
ports {
  metrics = 8303
}
"#;

/// The ports for RPC, gossip and other datacenters in a datacenter that has come from Consul, which had the usual ones.
/// Invitations, firewalls and hosts that are off rely on them, so they never move.
pub(super) const MIGRATED_PORTS: [u16; 3] = [18_300, 18_301, 18_302];

/// The values of the file.
pub(super) struct HostConfig {
    pub(super) invitation: Option<AclId>,
    /// Identifies the backup from which this server was restored, so that the command can be repeated.
    pub(super) backup: Option<String>,
    pub(super) datacenter: DatacenterName,
    pub(super) primary_datacenter: DatacenterName,
    pub(super) domain: String,
    pub(super) is_server: bool,
    /// False for a client host whose servers have the operator's certificates.
    pub(super) has_builtin_ca: bool,
    pub(super) node: Option<String>,
    pub(super) advertise: Option<String>,
    pub(super) data_dir: Option<PathBuf>,
    pub(super) ca_file: PathBuf,
    pub(super) servers: Vec<SocketAddr>,
    /// The DNS names in a host's invitation, each as `host:port` of the RPC port.
    pub(super) server_names: Vec<String>,
    pub(super) gossip_key: String,
    /// Whether the datacenter's nodes use [`MIGRATED_PORTS`].
    pub(super) has_migrated_ports: bool,
}

impl HostConfig {
    pub(super) fn to_hcl(&self) -> String {
        let origin = self.invitation.as_ref().map_or("`tribune init`".to_owned(), invitation_origin);
        let origin = self.backup.clone().unwrap_or(origin);
        let header = format!("{GENERATED_MARK}{origin}{HEADER_END}, set it in another file, which overrides this one.");
        let role = if self.is_server { SERVER_KEYS.to_owned() } else { self.client_keys() };
        let ports = if self.has_migrated_ports { format!("\n{}", migrated_ports_text()) } else { String::new() };
        format!("{header}\n\n{}{role}{ports}\n{}", self.identity_keys(), self.security_keys())
    }

    fn client_keys(&self) -> String {
        let comment = "# The servers issue and renew this agent's certificate.";
        let block = format!("auto_encrypt {{\n  tls        = true\n  builtin_ca = {}\n}}", self.has_builtin_ca);
        format!("\n{comment}\n{block}\n{CLIENT_KEYS}")
    }

    fn identity_keys(&self) -> String {
        let quote = |text: &str| format!("{text:?}");
        let servers = self.join_addresses();
        let keys = [
            ("datacenter", Some(quote(self.datacenter.as_str()))),
            ("primary_datacenter", Some(quote(self.primary_datacenter.as_str()))),
            ("domain", Some(quote(&self.domain))),
            ("node_name", self.node.as_deref().map(quote)),
            ("advertise_addr", self.advertise.as_deref().map(quote)),
            ("data_dir", self.data_dir.as_ref().map(|dir| quote(&dir.to_string_lossy()))),
            ("server", Some(self.is_server.to_string())),
            ("retry_join", (!servers.is_empty()).then(|| format!("{servers:?}"))),
        ];
        keys.into_iter().filter_map(|(key, value)| Some(format!("{key:<18} = {}\n", value?))).collect()
    }

    /// Returns the gossip addresses of the servers, and their names with the same ports.
    fn join_addresses(&self) -> Vec<String> {
        let mut named = BTreeSet::new();
        for name in &self.server_names {
            let (host, _) = split_host_port(name);
            named.extend(self.servers.iter().map(|server| format!("{host}:{}", server.port())));
        }
        self.servers.iter().map(ToString::to_string).chain(named).collect()
    }

    fn security_keys(&self) -> String {
        let gossip_key = &self.gossip_key;
        let ca_file = self.ca_file.to_string_lossy();
        // Other agents on this machine must not take the socket that commands use by default.
        let is_packaged = PACKAGE_CONFIG_DIRS.iter().any(|dir| self.ca_file.parent() == Some(Path::new(dir)));
        let socket = if is_packaged { DEFAULT_OPERATOR_SOCKET } else { OPERATOR_SOCKET_FILE };
        format!(
            r#"telemetry {{
  prometheus_retention_time = "24h"
  disable_hostname          = true
}}

encrypt = {gossip_key:?}

tls {{
  defaults {{
    ca_file         = {ca_file:?}
    verify_outgoing = true
  }}
  internal_rpc {{
    verify_incoming        = true
    verify_server_hostname = true
  }}
}}

# Through this socket, root and the agent's user run commands without a token.
operator_socket {{
  path = {socket:?}
}}

# The agent needs no token here: the key in its data directory lets it write its node, and read the catalog for DNS.
acl {{
  enabled        = true
  default_policy = "deny"
}}
"#
        )
    }
}

/// Returns whether any of these RPC addresses is that of a server in a datacenter that has come from Consul.
pub(super) fn has_migrated_port(servers: &[String]) -> bool {
    let suffix = format!(":{}", MIGRATED_PORTS[0]);
    servers.iter().any(|address| address.ends_with(&suffix))
}

pub(super) fn migrated_ports_text() -> String {
    let [server, serf_lan, serf_wan] = MIGRATED_PORTS;
    format!(
        "# This datacenter has come from Consul, which had the usual ports for other nodes.\n\
         ports {{\n  server   = {server}\n  serf_lan = {serf_lan}\n  serf_wan = {serf_wan}\n}}\n"
    )
}

/// Returns how the header names an invitation.
pub(super) fn invitation_origin(id: &AclId) -> String {
    format!("invitation {id}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::{NodeTrust, Settings};
    use crate::config::{ConfigSource, ConfigSources};

    fn trust_of_client(has_builtin_ca: bool) -> NodeTrust {
        let datacenter = DatacenterName::new("dc1").unwrap();
        let config = HostConfig {
            invitation: None,
            backup: None,
            primary_datacenter: datacenter.clone(),
            datacenter,
            domain: "consul".to_owned(),
            is_server: false,
            has_builtin_ca,
            node: Some("web1".to_owned()),
            advertise: Some("127.0.0.1".to_owned()),
            data_dir: Some("/no/data".into()),
            ca_file: "/no/ca.pem".into(),
            servers: Vec::new(),
            server_names: Vec::new(),
            gossip_key: tribune_gossip::generate_key(),
            has_migrated_ports: false,
        };
        let files = vec![ConfigSource::Fragment(config.to_hcl())];
        let sources = ConfigSources { files, text_only: true, ..ConfigSources::default() };
        Settings::read(&sources).unwrap().0.tls.trust
    }

    #[test]
    fn client_configuration_records_the_kind_of_ca() {
        assert!(matches!(trust_of_client(true), NodeTrust::EnrolledClient { .. }));
        let external = trust_of_client(false);
        assert!(external.awaits_certificate() && !external.is_enrolled(), "{external:?}");
    }
}
