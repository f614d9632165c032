//! The `takeover` block: the Consul agent that this agent stands in front of, and the datacenters that still run Consul.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Context as _;
use http::Uri;
use tribune_api::decode::{DecodeError, ObjectDecoder};
use tribune_api::hcl::{ConfigNode, ConfigValue};
use tribune_client::ClientTls;
use tribune_core::DatacenterName;
use tribune_core::acl::TokenSecret;

use super::acl::read_token;
use super::{NetworkSettings, naming};
use crate::config::Config;
use crate::config::consul_files::{CONSUL_AGENT_TOKEN_KEY, CONSUL_CONFIG_KEY};

const HTTP: &str = "takeover.http";
const DNS: &str = "takeover.dns";
const DATA_DIR: &str = "takeover.data_dir";
const DATACENTER: &str = "takeover.datacenter";

const IS_OWN_ADDRESS: &str = "is this agent's own address: move Consul's agent to another port";

/// The settings of a migration from Consul.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TakeoverSettings {
    /// The Consul agent on this host.
    pub agent: Option<ConsulAgentSettings>,
    /// The other datacenters that still run Consul.
    pub datacenters: BTreeMap<DatacenterName, ConsulApiSettings>,
    /// Consul's configuration files and directories, which this agent reads too.
    pub config_paths: Vec<PathBuf>,
    /// What an enrolled host sends to Consul in place of its own token.
    pub agent_token: Option<TokenSecret>,
}

/// The Consul agent on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsulAgentSettings {
    /// Its HTTP API, at exactly one URL.
    pub api: ConsulApiSettings,
    /// Its DNS server. `None` if this agent serves no DNS.
    pub dns: Option<SocketAddr>,
    /// Its data directory.
    pub data_dir: PathBuf,
}

/// How to reach Consul's HTTP API. Empty strings are unset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsulApiSettings {
    /// The agents, each with a scheme and without a path.
    pub urls: Vec<Uri>,
    /// The CA certificates. The default is the host's trust store.
    pub ca_file: String,
    /// The client certificate.
    pub cert_file: String,
    /// Its key.
    pub key_file: String,
    /// The name in Consul's certificate, if it is not the host in the URL.
    pub server_name: String,
}

impl TakeoverSettings {
    /// Returns how to reach the API of the Consul agent on this host, and its URL.
    pub fn own_consul(&self) -> Option<(&ConsulApiSettings, &Uri)> {
        let api = &self.agent.as_ref()?.api;
        Some((api, api.urls.first()?))
    }
}

impl ConsulApiSettings {
    /// Reads the certificates for a connection to `url`.
    pub fn read_tls(&self, url: &Uri) -> anyhow::Result<ClientTls> {
        let read = |path: &String| {
            if path.is_empty() {
                return anyhow::Ok(None);
            }
            let text = tribune_os::read_text_file(path, tribune_os::PEM_FILE_BYTES_MAX);
            Ok(Some(text.with_context(|| format!("cannot read {path}"))?.into_bytes()))
        };
        Ok(ClientTls {
            authorities: read(&self.ca_file)?.into_iter().collect(),
            certificate: read(&self.cert_file)?,
            key: read(&self.key_file)?,
            server_name: Some(self.server_name.clone()).filter(|name| !name.is_empty()),
            // Plain HTTP must work on a host without a trust store.
            skip_verify: url.scheme_str() == Some("http"),
        })
    }
}

pub(super) fn resolve_takeover(
    config: &mut Config,
    own: &DatacenterName,
    network: &NetworkSettings,
    is_server: bool,
) -> TakeoverSettings {
    let agent = resolve_agent(config, network);
    let mut datacenters = BTreeMap::new();
    let description = "datacenters that still run Consul, by name: `http` (URLs), `ca_file`, `cert_file`, `key_file`, \
                       `tls_server_name`";
    for block in config.read_blocks(DATACENTER, description) {
        for (name, node) in block.value.block_entries().unwrap_or_default() {
            match naming::parse_datacenter(name).and_then(|name| Ok((name, read_datacenter(node)?))) {
                // All datacenters can then share one file.
                Ok((name, _)) if name == *own => {}
                Ok((name, api)) => drop(datacenters.insert(name, api)),
                Err(reason) => config.refuse_node(node, format!("{DATACENTER} {name:?}: {reason}")),
            }
        }
    }

    if !is_server && !datacenters.is_empty() {
        config.warn(DATACENTER, "has no effect on a client agent: set it on the servers");
    }
    let description = "Consul's configuration files and directories, which are read before the file that names them, \
                       without the keys for Consul's cluster, ports, TLS and watches";
    let config_paths: Vec<String> = config.get(CONSUL_CONFIG_KEY, Vec::new(), description);
    let config_paths = config_paths.into_iter().map(PathBuf::from).collect();
    let description = "agent token of Consul, with which an enrolled host writes its node there; defaults to the one in \
                       `takeover.config`";
    let agent_token = read_token(config, CONSUL_AGENT_TOKEN_KEY, description);
    TakeoverSettings { agent, datacenters, config_paths, agent_token }
}

fn resolve_agent(config: &mut Config, network: &NetworkSettings) -> Option<ConsulAgentSettings> {
    let mut text = |key, description| config.get(key, String::new(), description);
    let url =
        text(HTTP, "URL of the Consul agent on this host, which serves all requests until `tribune takeover run`");
    let dns = text(DNS, "`IP:port` of the Consul agent's DNS server");
    let data_dir = text(DATA_DIR, "the Consul agent's data directory, which is only read");
    let mut api = ConsulApiSettings {
        urls: Vec::new(),
        ca_file: text("takeover.ca_file", "CA certificates for an `https` URL in `takeover.http`"),
        cert_file: text("takeover.cert_file", "client certificate for `takeover.http`"),
        key_file: text("takeover.key_file", "key of `takeover.cert_file`"),
        server_name: text(
            "takeover.tls_server_name",
            "name in the Consul agent's certificate, if it is not the host in the URL",
        ),
    };

    if url.is_empty() {
        if !dns.is_empty() || !data_dir.is_empty() {
            config.refuse(HTTP, "must be set to the URL of the Consul agent on this host");
        }
        return None;
    }

    match parse_url(&url) {
        Ok(url) => {
            let target = url.authority().and_then(|it| it.as_str().replace("localhost", "127.0.0.1").parse().ok());
            if target.is_some_and(|target| is_own(&network.http, &target) || is_own(&network.https, &target)) {
                config.refuse(HTTP, IS_OWN_ADDRESS);
            }
            api.urls.push(url);
        }
        Err(reason) => config.refuse(HTTP, &reason),
    }

    let dns = resolve_consul_dns(config, &dns, network);
    if data_dir.is_empty() {
        config.refuse(DATA_DIR, "must be set to the data directory of the Consul agent on this host");
    }
    if !network.nacos.is_empty() {
        config.refuse(HTTP, "cannot be combined with ports.nacos: enable Nacos after the migration from Consul");
    }
    Some(ConsulAgentSettings { api, dns, data_dir: data_dir.into() })
}

/// Parses `takeover.dns`, which is required if this agent serves DNS.
fn resolve_consul_dns(config: &mut Config, text: &str, network: &NetworkSettings) -> Option<SocketAddr> {
    let dns: Option<SocketAddr> = text.parse().ok();
    match dns {
        Some(target) if is_own(&network.dns, &target) => config.refuse(DNS, IS_OWN_ADDRESS),
        None if !(network.dns.is_empty() && network.dns_tls.is_empty() && network.dns_https.is_empty()) => {
            config.refuse(DNS, "must be the address of Consul's DNS server, such as \"127.0.0.1:18600\"");
        }
        _ => {}
    }
    dns
}

/// Returns whether one of this agent's `listeners` would receive the traffic for `target`.
fn is_own(listeners: &[SocketAddr], target: &SocketAddr) -> bool {
    listeners.iter().any(|own| own.port() == target.port() && (own.ip() == target.ip() || own.ip().is_unspecified()))
}

fn read_datacenter(node: &ConfigNode) -> Result<ConsulApiSettings, String> {
    let block = match &node.value {
        ConfigValue::List(items) if items.len() == 1 => &items[0],
        _ => node,
    };
    let read = || -> Result<_, DecodeError> {
        let mut fields = ObjectDecoder::new(block.to_json())?;
        let urls = fields.take_texts(&["http"])?;
        let api = ConsulApiSettings {
            urls: Vec::new(),
            ca_file: fields.take_text(&["ca_file"])?,
            cert_file: fields.take_text(&["cert_file"])?,
            key_file: fields.take_text(&["key_file"])?,
            server_name: fields.take_text(&["tls_server_name"])?,
        };
        fields.finish((urls, api))
    };
    let (urls, api) = read().map_err(|error| error.to_string().replace("json: ", ""))?;
    if urls.is_empty() {
        return Err("http must list the URL of at least one of its agents".to_owned());
    }
    let urls = urls.iter().map(|url| parse_url(url).map_err(|reason| format!("http {reason}")));
    Ok(ConsulApiSettings { urls: urls.collect::<Result<_, _>>()?, ..api })
}

fn parse_url(text: &str) -> Result<Uri, String> {
    let full = if text.contains("://") { text.to_owned() } else { format!("http://{text}") };
    let is_usable = |url: &Uri| {
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.authority().is_some_and(|authority| !authority.as_str().contains('@'))
            && url.path_and_query().is_none_or(|path| path == "/")
    };
    full.parse().ok().filter(is_usable).ok_or_else(|| "must be a URL such as \"http://127.0.0.1:18500\"".to_owned())
}

#[cfg(test)]
mod tests {
    use crate::config::settings::tests::resolve;

    const BASE: &str = "server = true data_dir = \"/x\" bind_addr = \"127.1.2.3\"";

    #[test]
    fn the_agent_and_the_other_datacenters_are_read() {
        let block = r#"takeover {
            http = "127.0.0.1:18500" dns = "[::1]:18600" data_dir = "/x"
            datacenter "dc1" { http = ["a:1"] }
            datacenter "dc2" { http = ["https://a:8501", "b:8500"] ca_file = "/ca" }
        }"#;
        let (settings, _) = resolve(&format!("{BASE} {block}"), false).unwrap();
        assert_eq!(settings.takeover.agent.unwrap().api.urls, ["http://127.0.0.1:18500/"]);
        assert_eq!(settings.data_dir.unwrap().to_str(), Some("/x/tribune"));
        let [(name, api)] = &Vec::from_iter(settings.takeover.datacenters)[..] else { panic!() };
        assert_eq!((name.as_str(), api.urls.len(), api.ca_file.as_str()), ("dc2", 2, "/ca"));
    }

    #[test]
    fn incomplete_and_looping_blocks_are_rejected() {
        for (block, expected) in [
            (r#"http = "127.0.0.1:8500" dns = "127.0.0.1:1" data_dir = "/c""#, "takeover.http is this agent's own"),
            (r#"http = "127.0.0.1:1" dns = "127.0.0.1:8600" data_dir = "/c""#, "takeover.dns is this agent's own"),
            (r#"http = "127.0.0.1:1" data_dir = "/c""#, "takeover.dns must be"),
            (r#"http = "127.0.0.1:1" dns = "127.0.0.1:1""#, "takeover.data_dir must be"),
            (r#"http = "http://a/v1" dns = "127.0.0.1:1" data_dir = "/c""#, "takeover.http must be a URL"),
            (r#"data_dir = "/c""#, "takeover.http must be set"),
            (r#"datacenter "dc2" { }"#, "at least one"),
            (r#"datacenter "dc2" { http = ["a"] ca = "x" }"#, "unknown field \"ca\""),
        ] {
            let error = resolve(&format!("{BASE} takeover {{ {block} }}"), false).map(drop).unwrap_err().to_string();
            assert!(error.contains(expected), "{block}: {error}");
        }
    }
}
