//! The text of the files that `-from-consul` adds to the configuration. Pure.
//!
//! Until the end of the migration, Tribune serves clients exactly where Consul does, so that it exposes nothing new.

use std::path::PathBuf;

use anyhow::Context as _;
use tribune_core::acl::DefaultPolicy;
use tribune_net::TlsVersion;

use super::consul_agent::InstalledConsul;
use super::redirect_rules::{CONSUL_API_PORT, CONSUL_DNS_PORT, RedirectedPort};
use super::{ConfigFileText, FLAGS_FILE, HTTPS_FILE, OPEN_ACLS_FILE, PORTS_FILE, TAKEOVER_CONFIG_FILE};
use crate::config::consul_files::without_cluster_keys;
use crate::config::hcl_text::{quote, quote_path, to_hcl};
use crate::setup::host_config::migrated_ports_text;

impl InstalledConsul {
    /// Returns the files. The one that marks the host as converted comes first, so that a removal finds all others.
    pub(super) fn config_files(&self) -> anyhow::Result<Vec<ConfigFileText>> {
        let files = [
            (TAKEOVER_CONFIG_FILE, self.takeover_text()?),
            (PORTS_FILE, self.ports_text()),
            (HTTPS_FILE, self.https_text()),
            (OPEN_ACLS_FILE, self.open_acls_text()),
            (FLAGS_FILE, self.flags_text()?),
        ];
        let written = files.into_iter().filter(|(_, text)| !text.is_empty());
        Ok(written.map(|(name, text)| ConfigFileText::new(name, text)).collect())
    }

    fn ports_text(&self) -> String {
        let [http, dns] = [&self.rules.http, &self.rules.dns].map(|port| port_value(port.as_ref(), |it| it.usual));
        let mut text = migrated_ports_text();
        text += &format!("\n# Clients keep Consul's ports.\nports {{\n  http = {http}\n  dns  = {dns}\n}}\n");
        if let Some(https) = &self.rules.https {
            text += &format!(
                "\n# HTTPS is served where Consul served it. The empty address stands for client_addr.\n\
                 ports {{\n  https = {}\n}}\naddresses {{\n  https = \"\"\n}}\n",
                https.usual
            );
        }
        if self.settings.acl.enabled {
            text += "\n# As in Consul, DNS shows only what the DNS token, the default token or the anonymous one may \
                     read.\nacl {\n  enable_host_token_for_dns = false\n}\n";
        }
        text
    }

    fn https_text(&self) -> String {
        let tls = &self.settings.tls;
        let (Some(_), Some(files)) = (&self.rules.https, &tls.https_files) else { return String::new() };
        let mut keys = self.path_keys(&[("cert_file", &files.cert_file), ("key_file", &files.key_file)], "    ");
        if tls.verify_incoming_https {
            keys += &self.path_keys(&[("ca_file", &files.ca_file), ("ca_path", &files.ca_path)], "    ");
            keys += "    verify_incoming = true\n";
        }
        if files.min_version == TlsVersion::V1_3 {
            keys += "    tls_min_version = \"TLSv1_3\"\n";
        }
        if !files.cipher_suites.is_empty() {
            keys += &format!("    tls_cipher_suites = {}\n", quote(&files.cipher_suites.join(",")));
        }
        if keys.is_empty() {
            return keys;
        }
        format!(
            "# HTTPS has Consul's settings, so its clients keep their root. You renew a certificate that is named \
             here.\n# Without cert_file and key_file, Tribune issues and renews one, with the root in ca.pem.\n\
             tls {{\n  https {{\n{keys}  }}\n}}\n"
        )
    }

    fn open_acls_text(&self) -> String {
        let settings = &self.settings;
        if settings.acl.enabled && settings.acl.default_policy == DefaultPolicy::Deny {
            return String::new();
        }
        let mut text = "# Consul allowed requests without a token, so Tribune does too. When all applications have \
                        tokens, delete this file\n# and restart the agent, servers first.\n\
                        acl {\n  default_policy = \"allow\"\n}\n\n\
                        # Until then, nothing is served to more hosts than Consul's API was.\n\
                        addresses {\n  https = \"\"\n}\n"
            .to_owned();
        let network = &settings.network;
        // The metrics port listens on every address, and asks for no certificate.
        let https = if settings.tls.verify_incoming_https { &[][..] } else { &network.https };
        if !network.http.iter().chain(https).any(|address| address.ip().is_unspecified()) {
            text += "ports {\n  metrics = -1\n}\n";
        }
        text
    }

    fn takeover_text(&self) -> anyhow::Result<String> {
        let rules = &self.rules;
        let api = rules.api().and_then(RedirectedPort::local_address).context("Consul has no API")?;
        let scheme = if rules.http.is_some() { "http" } else { "https" };
        let paths: Vec<_> = self.config_paths.iter().map(|path| quote_path(path)).collect();
        let mut keys = format!("  http = \"{scheme}://{api}:{CONSUL_API_PORT}\"\n");
        if let Some(address) = rules.dns().and_then(RedirectedPort::local_address) {
            keys += &format!("  dns = \"{address}:{CONSUL_DNS_PORT}\"\n");
        }
        keys += &format!("  data_dir = {}\n  config = [{}]\n", quote_path(&self.data_dir), paths.join(", "));
        if let (None, Some(files)) = (&rules.http, &self.settings.tls.https_files) {
            keys += &self.path_keys(&[("ca_file", &files.ca_file)], "  ");
            if self.settings.tls.verify_incoming_https {
                keys += &self.path_keys(&[("cert_file", &files.cert_file), ("key_file", &files.key_file)], "  ");
            }
        }

        let [http, https, dns] = [&rules.http, &rules.https, &rules.dns].map(|it| port_value(it.as_ref(), |it| it.own));
        Ok(format!(
            "# Tribune stands in front of Consul's agent, and reads its files. `tribune takeover clean-up` ends that.\n\
             takeover {{\n{keys}}}\n\n\
             # Rules for nftables send Consul's clients here.\n\
             ports {{\n  http  = {http}\n  https = {https}\n  dns   = {dns}\n}}\n"
        ))
    }

    fn flags_text(&self) -> anyhow::Result<String> {
        let mut keys = String::new();
        for source in self.sources.read_command_line() {
            keys += &to_hcl(&without_cluster_keys(source?));
        }
        Ok(if keys.is_empty() { keys } else { format!("# These were flags of Consul's command line.\n{keys}") })
    }

    fn path_keys(&self, paths: &[(&str, &Option<PathBuf>)], indent: &str) -> String {
        let mut text = String::new();
        for (key, path) in paths {
            if let Some(path) = path {
                text += &format!("{indent}{key} = {}\n", quote_path(&self.working_dir.join(path)));
            }
        }
        text
    }
}

/// Returns the value of a key in `ports`, which disables a listener that Consul does not have.
fn port_value(port: Option<&RedirectedPort>, number: fn(&RedirectedPort) -> u16) -> i32 {
    port.map_or(-1, |port| number(port).into())
}
