//! Resolved settings: defaults applied, addresses resolved and values cross-checked. Every configuration key is read
//! here and nowhere else.
//!
//! Startup and running components read only these settings, never the raw configuration.

mod acl;
mod address;
mod alerts;
mod checks;
mod cluster;
mod config_entries;
mod definitions;
mod dns;
mod enrolled_host;
mod external_checks;
mod federation;
mod http;
mod identity;
mod invitation;
mod logging;
pub mod naming;
mod network;
mod node_ports;
mod operator_socket;
mod own_certificate;
mod raft;
mod rates;
mod reload;
mod stored_keyring;
mod takeover;
mod tls;
mod tokens;
mod trust;
mod ui;
mod unix_sockets;
mod watches;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use tribune_api::invitation::InvitationCode;
use tribune_api::{EntrySettings, OriginAgent};
use tribune_core::config_entry::ConfigEntry;
use tribune_core::{DatacenterName, autopilot};
use tribune_http::DatacenterApiConfig;
use tribune_local::{CheckSettings, FileDefinitions};
use tribune_net::AcceptorLimits;
use tribune_raft::RaftSettings;

use crate::config::written_keys::WrittenKeys;
use crate::config::{Config, ConfigError, ConfigSources, Diagnostic};
use crate::logging::LoggingSettings;
use crate::telemetry::TelemetrySettings;
use crate::watch::WatchDefinition;

pub use acl::{AclSettings, KubernetesAclSettings, LoginSettings};
pub(crate) use address::{HostAddresses, KeptAddress};
pub use alerts::{AlertFormat, AlertSettings, WebhookSettings};
pub use cluster::{BootstrapMode, ClusterSettings, JoinSettings, NodeRole};
pub use definitions::{WrittenDefinitions, read_written_definitions};
pub(crate) use external_checks::ExternalCheckSettings;
pub use federation::WanSettings;
pub use http::HttpSettings;
pub use identity::IdentitySettings;
pub use network::NetworkSettings;
pub use operator_socket::OperatorSocketSettings;
pub use rates::{RateSettings, RequestRate};
pub use takeover::{ConsulAgentSettings, ConsulApiSettings, TakeoverSettings};
pub use tls::TlsSettings;
pub(crate) use tls::{CERTIFICATE_NAMES_MAX, CERTIFICATE_TTL};
pub use tokens::{AgentTokenPurpose, AgentTokenSet};
pub use trust::{AgentCertificates, NodeTrust, PeerCheck};
pub use unix_sockets::UnixSocketSettings;

/// The complete settings of a node.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Whether the node runs in development mode (`-dev`).
    pub is_dev: bool,
    /// The node's name, ID and metadata.
    pub identity: IdentitySettings,
    /// The node's datacenter.
    pub datacenter: DatacenterName,
    /// The primary datacenter of the federation.
    pub primary_datacenter: DatacenterName,
    /// ACL settings and the agent's tokens.
    pub acl: AclSettings,
    /// Directory for persistent state. `None` keeps all state in memory.
    pub data_dir: Option<PathBuf>,
    /// The data directory of the Consul agent that this one replaces, if there is one.
    pub consul_data_dir: Option<PathBuf>,
    /// The migration from a running Consul.
    pub takeover: TakeoverSettings,
    /// The node's role and membership in its datacenter and the federation.
    pub cluster: ClusterSettings,
    /// A server's relations with other datacenters.
    pub federation: WanSettings,
    /// The invitation with which this host or its datacenter joins. After an enrollment, only that of a client.
    pub invitation: Option<InvitationCode>,
    /// Listen and advertise addresses.
    pub network: NetworkSettings,
    /// TLS settings.
    pub tls: TlsSettings,
    /// Whether signals make the node leave its datacenter.
    pub leaving: LeaveSettings,
    /// Connection limits for clients.
    pub client_limits: AcceptorLimits,
    /// Connection limits for other nodes.
    pub node_limits: AcceptorLimits,
    /// Limits on request rates.
    pub rates: RateSettings,
    /// HTTP access rules and response headers.
    pub http: HttpSettings,
    /// Base path of the web UI, with leading and trailing slash. `None` if the UI is disabled.
    pub ui_path: Option<String>,
    /// Lifetime of a web UI login.
    pub ui_session_ttl: Duration,
    /// Settings of the datacenter-level API endpoints.
    pub api: DatacenterApiConfig,
    /// The reloadable settings for requests that enter at this agent; [`Settings::origin`] adds the others.
    pub entry: EntrySettings,
    /// DNS server settings.
    pub dns: tribune_dns::Config,
    /// All configured recursors if any of them is a hostname that must be resolved. Otherwise empty.
    pub named_recursors: Vec<String>,
    /// The TTLs of service records as configured, for `/v1/agent/self`.
    pub service_ttls: BTreeMap<String, Duration>,
    /// Settings for running and syncing checks.
    pub checks: CheckSettings,
    /// The checks that the leader runs for nodes without an agent.
    pub(crate) external_checks: ExternalCheckSettings,
    /// Destinations of alerts.
    pub alerts: AlertSettings,
    /// Raft settings.
    pub raft: RaftSettings,
    /// How long nodes of a restored snapshot stay in the catalog while their agents have not rejoined.
    pub restored_node_timeout: Duration,
    /// How long the mass-failure guard keeps a failed node in service; zero disables the guard.
    pub mass_failure_timeout: Duration,
    /// Whether this server keeps a provisional catalog while it has no leader.
    pub provisional_catalog: bool,
    /// Initial configuration of Autopilot.
    pub autopilot: autopilot::Config,
    /// Configuration entries that a new leader creates unless they exist.
    pub config_entries: Vec<ConfigEntry>,
    /// Metrics.
    pub telemetry: TelemetrySettings,
    /// Logging settings.
    pub logging: LoggingSettings,
    /// File that holds the process id while the agent runs.
    pub pid_file: Option<PathBuf>,
    /// With `auto_reload_config`, the time at which the files were first read.
    pub(crate) auto_reload_since: Option<std::time::SystemTime>,
    /// Services and checks defined in configuration files.
    pub definitions: FileDefinitions,
    /// Configured watches and their handlers.
    pub(crate) watches: Vec<WatchDefinition>,
    /// Errors of the services, checks and watches that were skipped as invalid.
    pub(crate) left_out: Vec<Diagnostic>,
    /// The values of the keys that are in effect, with which a reload compares the new ones.
    pub(crate) written: WrittenKeys,
    /// The changed keys that the last reload could not apply, each with what to do about it.
    pub(crate) unapplied: BTreeMap<String, String>,
}

/// Whether a signal makes the node leave its datacenter.
#[derive(Debug, Clone, Copy)]
pub struct LeaveSettings {
    /// On SIGTERM.
    pub on_terminate: bool,
    /// On SIGINT.
    pub on_interrupt: bool,
}

impl Settings {
    /// Reads all sources and applies defaults. The returned diagnostics are warnings.
    pub fn read(sources: &ConfigSources) -> Result<(Self, Vec<Diagnostic>), ConfigError> {
        let mut config = sources.read();
        let mut settings = Self::resolve(&mut config);
        settings.tls.certificate_problem = own_certificate::check_own_certificate(&mut config, &settings);
        invitation::check_invitation(&mut config, &settings);
        enrolled_host::check_enrolled_host(&mut config, &settings);
        stored_keyring::check_gossip_key(&mut config, &settings);
        node_ports::check_node_ports(&mut config, &settings);
        config.refuse_unverified_xds(&settings);
        Ok((settings, config.finish()?))
    }

    /// Like [`Settings::read`], but only checks the names and types of keys. The settings may be inconsistent or name
    /// files that do not exist.
    pub fn read_keys_only(sources: &ConfigSources) -> Result<(Self, Vec<Diagnostic>), ConfigError> {
        let mut config = sources.read();
        let settings = Self::resolve(&mut config);
        Ok((settings, config.check_keys()?))
    }

    /// Returns whether this is the cluster's domain, ignoring case and a trailing dot.
    pub(crate) fn has_domain(&self, domain: &str) -> bool {
        self.dns.zone.domain.to_string().trim_matches('.').eq_ignore_ascii_case(domain.trim_matches('.'))
    }

    /// Describes this agent as the origin of the requests that it receives.
    pub fn origin(&self) -> OriginAgent {
        let translates_addresses = self.cluster.translate_wan_addrs;
        let settings = EntrySettings { translates_addresses, is_pretty: self.is_dev, ..self.entry };
        OriginAgent { node: self.identity.name.clone(), datacenter: self.datacenter.clone(), settings, writer: None }
    }

    /// Returns the name, default and description of every key that has an effect.
    pub fn describe_keys() -> Vec<[String; 3]> {
        let mut config = ConfigSources::default().read();
        Self::resolve(&mut config);
        config.describe_keys()
    }

    /// Reads every key. The result is valid only if `config` has recorded no errors.
    pub(crate) fn resolve(config: &mut Config) -> Self {
        config.refuse_unenforced();
        let identity = identity::resolve_identity(config);
        let (datacenter, primary_datacenter) = identity::resolve_datacenters(config);
        let acl = acl::resolve_acl(config);
        let cluster = cluster::resolve_cluster(config);
        let is_server = cluster.is_server();
        let mut network = network::resolve_network(config, is_server);
        let (mut dns, named_recursors) = dns::resolve_dns(config, &datacenter, cluster.translate_wan_addrs);
        dns.zone.node = Some(identity.name.folded());
        dns.zone.preference = dns::resolve_zone_preference(config, identity.zone());

        let http = http::resolve_http(config);
        let [client_limits, node_limits] = http::resolve_connections(config);
        let rates = rates::resolve_rates(config, is_server);
        let pid_file = config.get("pid_file", None::<String>, "file that holds the process ID while the agent runs");
        let domain = dns.zone.domain.to_string();
        let tls = tls::TlsResolver { config, datacenter: &datacenter, domain: &domain, is_server }
            .resolve(!network.https.is_empty() || !network.https_sockets.is_empty());
        if tls.https_files.is_none() {
            network.https.clear();
            network.https_sockets.clear();
            network::refuse_tls_ports(config, &network);
        }

        let checks = checks::resolve_checks(config, &network, &http);
        let takeover = takeover::resolve_takeover(config, &datacenter, &network, is_server);
        let takeover_dir = takeover.agent.as_ref().map(|agent| agent.data_dir.clone());
        let (data_dir, consul_data_dir) = crate::data_dir::locate(resolve_data_dir(config), takeover_dir);
        Self {
            is_dev: config.is_dev,
            data_dir,
            consul_data_dir,
            takeover,
            ui_path: ui::resolve_ui(config),
            ui_session_ttl: ui::resolve_session_ttl(config),
            leaving: resolve_leaving(config),
            api: DatacenterApiConfig {
                requires_key_list: acl.enabled && acl.requires_key_list,
                acl_down_policy: acl.down_policy.as_str().to_owned(),
                ..http::resolve_api(config, &datacenter)
            },
            entry: http::resolve_entry(config),
            federation: federation::resolve_federation(config, &datacenter, is_server),
            invitation: invitation::resolve_invitation(config),
            external_checks: external_checks::resolve_external_checks(config, &cluster, &checks),
            checks,
            alerts: alerts::resolve_alerts(config, is_server),
            raft: raft::resolve_raft(config),
            restored_node_timeout: raft::resolve_restored_node_timeout(config),
            mass_failure_timeout: cluster::resolve_mass_failure_timeout(config),
            provisional_catalog: cluster::resolve_provisional_catalog(config),
            autopilot: raft::resolve_autopilot(config),
            config_entries: config_entries::resolve_config_entries(config),
            telemetry: logging::resolve_telemetry(config, &identity, datacenter.as_str()),
            logging: logging::resolve_logging(config),
            pid_file: pid_file.map(PathBuf::from),
            auto_reload_since: reload::resolve_auto_reload(config),
            definitions: definitions::read_definitions(config),
            watches: watches::resolve_watches(config),
            left_out: config.take_left_out(),
            identity,
            datacenter,
            primary_datacenter,
            acl,
            cluster,
            network,
            tls,
            client_limits,
            node_limits,
            rates,
            http,
            dns,
            named_recursors,
            service_ttls: config.peek("dns_config.service_ttl").unwrap_or_default(),
            unapplied: BTreeMap::new(),
            // Last, because a key is known only once it has been read.
            written: WrittenKeys::of(config),
        }
    }
}

fn resolve_data_dir(config: &mut Config) -> Option<PathBuf> {
    let description = "directory for persistent state; without it, -dev keeps its data in memory";
    let data_dir = config.get("data_dir", String::new(), description);
    if config.is_dev && data_dir.is_empty() {
        return None;
    }
    if data_dir.is_empty() {
        config.refuse("data_dir", "must be set to the directory for persistent state (or start with -dev)");
    }
    let data_dir = PathBuf::from(data_dir);
    if !config.text_only && data_dir.ancestors().any(|path| path.exists() && !path.is_dir()) {
        config.fail_validation("data_dir", "must be a directory, but it or a part of its path is a file");
    }
    Some(data_dir)
}

/// Leaving removes the node's services and ends its locks. A signal usually precedes a restart, so by default none does.
fn resolve_leaving(config: &mut Config) -> LeaveSettings {
    let on_terminate = config.get("leave_on_terminate", false, "leave the datacenter on SIGTERM");
    let stays_on_interrupt = config.get("skip_leave_on_interrupt", true, "do not leave the datacenter on SIGINT");
    LeaveSettings { on_terminate, on_interrupt: !stays_on_interrupt }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::time::Duration;

    use tribune_api::query_parameters::WaitLimits;

    use super::*;
    use crate::config::ConfigSource;
    use crate::telemetry::{MetricsSink, SinkProtocol};

    pub(super) fn resolve(text: &str, is_dev: bool) -> Result<(Settings, Vec<Diagnostic>), ConfigError> {
        let files = vec![ConfigSource::Fragment(text.to_owned())];
        Settings::read(&ConfigSources { files, is_dev, refuses_faults: true, ..ConfigSources::default() })
    }

    fn refuse(text: &str, expected: &str) {
        let refused = resolve(text, true).unwrap_err().to_string();
        assert!(refused.contains(expected), "{text}: {refused}");
    }

    #[test]
    fn wan_address_takes_an_optional_port() {
        for (text, host, port) in [
            ("192.0.2.1:18302", "192.0.2.1", Some(18_302)),
            ("[2001:db8::1]:443", "2001:db8::1", Some(443)),
            ("2001:db8::1:443", "2001:db8::1:443", None),
            ("wan.example.com:443", "wan.example.com", Some(443)),
        ] {
            let network = resolve(&format!("advertise_addr_wan = {text:?}"), true).unwrap().0.network;
            assert_eq!(network.tagged_addresses["wan"], host);
            assert_eq!(network.advertise_wan_port, port, "{text}");
        }
        for port in ["", "0", "65536", "https"] {
            refuse(&format!("advertise_addr_wan = \"192.0.2.1:{port}\""), "must have a port from 1 to 65535");
        }
    }

    #[test]
    fn dev_mode_has_working_defaults() {
        let (settings, warnings) = resolve("node_name = \"one\"", true).unwrap();
        assert_eq!(warnings, []);
        assert_eq!(settings.data_dir, None);
        assert_eq!(settings.network.http, ["127.0.0.1:8500".parse().unwrap()]);
        assert_eq!(settings.network.dns, ["127.0.0.1:8600".parse().unwrap()]);
        assert_eq!(settings.network.tagged_addresses["lan_ipv4"], "127.0.0.1");
        assert_eq!(settings.dns.zone.domain.to_string(), "consul.");
        assert_eq!(settings.logging.level, tracing::Level::DEBUG);
        let (settings, _) = resolve("log_level = \"ERR\"", true).unwrap();
        assert_eq!(settings.logging.level, tracing::Level::ERROR);
    }

    #[test]
    fn ui_settings_control_its_path_and_availability() {
        let path = |text: &str, is_dev| resolve(text, is_dev).unwrap().0.ui_path;
        let client = "data_dir = \"/x\" bind_addr = \"127.0.0.1\"";
        assert_eq!(path("", true).as_deref(), Some("/ui/"));
        assert_eq!(path("ui_config { enabled = false }", true), None);
        assert_eq!(path(client, false), None);
        assert_eq!(
            path(&format!("{client} ui = true ui_content_path = \"consul\""), false).as_deref(),
            Some("/consul/")
        );
        refuse("ui_config { content_path = \"/v1/kv\" }", "ui_config.content_path must be a path");
        refuse("ui_config { content_path = \"/\" }", "ui_config.content_path must be a path");
    }

    #[test]
    fn one_server_needs_a_data_dir() {
        let server = "server = true bootstrap_expect = 1 data_dir = \"/x\" bind_addr = \"127.1.2.3\"";
        let (settings, _) = resolve(server, false).unwrap();
        assert_eq!(settings.network.advertise.to_string(), "127.1.2.3");
        assert_eq!(settings.network.client, ["127.0.0.1".parse::<IpAddr>().unwrap()]);
        let reason = |text| resolve(text, false).unwrap_err().to_string();
        assert!(reason("server = true bootstrap_expect = 1").contains("data_dir must be set to the directory"));
        let both = reason("server = true data_dir = \"/x\" bootstrap = true\nbootstrap_expect = 3");
        assert!(both.contains("-hcl:2:1: bootstrap_expect and bootstrap are mutually exclusive"), "{both}");
        let client = reason("data_dir = \"/x\" bootstrap_expect = 3");
        assert!(client.contains("bootstrap_expect is for servers"), "{client}");
    }

    #[test]
    fn node_role_defaults_to_client() {
        let role = |text: &str| {
            resolve(&format!("data_dir = \"/x\" bind_addr = \"127.1.2.3\" {text}"), false).unwrap().0.cluster.role
        };
        let server = |bootstrap| NodeRole::Server { bootstrap, votes: true };
        assert_eq!(role(""), NodeRole::Client);
        assert_eq!(role("server = true"), server(BootstrapMode::JoinExisting));
        assert_eq!(role("server = true bootstrap_expect = 1"), server(BootstrapMode::Single));
        assert_eq!(role("server = true bootstrap = true"), server(BootstrapMode::Single));
        assert_eq!(role("server = true bootstrap_expect = 3"), server(BootstrapMode::Expect(3)));

        let replica = NodeRole::Server { bootstrap: BootstrapMode::JoinExisting, votes: false };
        assert_eq!(role("server = true read_replica = true"), replica);
        assert_eq!(role("server = true non_voting_server = true bootstrap_expect = 3"), replica);
        assert_eq!(role("server = true non_voting_server = true bootstrap = true"), server(BootstrapMode::Single));
        let (client, _) = resolve("data_dir = \"/x\" bind_addr = \"127.1.2.3\"", false).unwrap();
        assert!(!client.leaving.on_terminate && !client.leaving.on_interrupt);
    }

    #[test]
    fn only_a_voting_server_can_be_a_tie_breaker() {
        let read = |text: &str| resolve(&format!("data_dir = \"/x\" bind_addr = \"127.1.2.3\" {text}"), false);
        assert!(read("server = true tie_breaker = true").unwrap().0.cluster.is_tie_breaker);
        assert!(!read("tie_breaker = false").unwrap().0.cluster.is_tie_breaker);
        for (text, reason) in [("", "is for servers only"), ("server = true read_replica = true", "needs a vote")] {
            let error = read(&format!("tie_breaker = true {text}")).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn gossip_keys_are_checked_and_never_shown() {
        let (settings, _) = resolve("encrypt = \"cg8StVXbQJ0gPvMd9o7yrg==\"", true).unwrap();
        assert!(!format!("{settings:?}").contains("cg8StV"));
        refuse(
            "encrypt = \"c2hvcnQ=\"",
            "encrypt is not a valid gossip key: key size must be 16, 24 or 32 bytes, not 5",
        );
        refuse("encrypt = \"?\"", "encrypt is not a valid gossip key: the key is not valid base64");
    }

    /// Autoscaling groups should not wait for a host that is gone.
    #[test]
    fn short_reconnect_timeout_is_accepted_with_a_warning() {
        let (settings, warnings) = resolve("reconnect_timeout = \"15m\" retry_max = -1", true).unwrap();
        assert_eq!(settings.cluster.reconnect_timeout, Duration::from_secs(900));
        assert_eq!(settings.cluster.lan.retry_max, None);
        let [warning] = &warnings[..] else { panic!("{warnings:?}") };
        assert!(warning.text.contains("reconnect_timeout is less than 8h"), "{warning}");
    }

    #[test]
    fn ports_can_be_disabled_automatic_or_on_several_addresses() {
        let (settings, _) =
            resolve("ports { http = \"auto\" dns = 0 serf_wan = 0 } client_addr = \"127.0.0.1 ::1\"", true).unwrap();
        assert_eq!(settings.network.http, ["127.0.0.1:0".parse().unwrap(), "[::1]:0".parse().unwrap()]);
        assert_eq!((settings.network.dns, settings.network.wan), (Vec::new(), None));
        refuse("ports { server = 0 }", "ports.server cannot be disabled");
        refuse("ports { serf_lan = -1 }", "ports.serf_lan cannot be disabled");
    }

    #[test]
    fn a_zone_preference_needs_a_zone_and_its_minimum_needs_the_preference() {
        let preference = |text: &str| {
            let (settings, _) = resolve(text, true).unwrap();
            settings.dns.zone.preference.map(|it| format!("{} {}", it.zone, it.instances_min))
        };
        assert_eq!(preference("locality { zone = \"a\" }"), None);
        assert_eq!(preference("node_meta { zone = \"b\" } dns_config { prefer_zone = true }").unwrap(), "b 1");
        let both = "locality { zone = \"a\" } dns_config { prefer_zone = true prefer_zone_min_instances = 2 }";
        assert_eq!(preference(both).unwrap(), "a 2");

        refuse("dns_config { prefer_zone = true }", "set locality.zone or node_meta.zone");
        refuse("dns_config { prefer_zone_min_instances = 2 }", "has no effect without dns_config.prefer_zone");
    }

    #[test]
    fn advertised_addresses_are_validated() {
        refuse("advertise_addr = \"::\"", "advertise_addr must be an address that other nodes can reach, not ::");
        refuse("advertise_addr_wan = \"0.0.0.0\"", "advertise_addr_wan must be an address that other nodes can reach");
        refuse("advertise_addr_ipv4 = \"fd00::5\"", "advertise_addr_ipv4 must be an IPv4 address, not fd00::5");
        refuse("advertise_addr_wan_ipv6 = \"1.2.3.4\"", "advertise_addr_wan_ipv6 must be an IPv6 address");
        refuse("tagged_addresses { other = \"10.0.0.300\" }", "is not an IP address");
        let written = "tagged_addresses { other = \"web.example\" } recursors = [\"8.8.8.8 1.1.1.1:54\"]";
        let (settings, _) = resolve(written, true).unwrap();
        assert_eq!(settings.network.tagged_addresses["other"], "web.example");
        assert_eq!(settings.dns.recursors, ["8.8.8.8:53".parse().unwrap(), "1.1.1.1:54".parse().unwrap()]);
        assert_eq!(settings.named_recursors, Vec::<String>::new());
        let (settings, _) = resolve("recursors = [\"8.8.8.8\", \"dns.example:54\"]", true).unwrap();
        assert_eq!(settings.named_recursors, ["8.8.8.8", "dns.example:54"]);
    }

    #[test]
    fn empty_string_counts_as_unset() {
        let given = "data_dir = \"/x\" bind_addr = \"127.1.2.3\"";
        let with = |more: &str| resolve(&format!("{given} {more}"), false);
        let (plain, _) = with("").unwrap();
        let empty = "advertise_addr = \"\" advertise_addr_wan = \"\" serf_lan = \"\" serf_wan = \"\" client_addr = \"\" \
                     addresses { http = \"\" dns = \"\" } tagged_addresses { lan = \"\" } node_name = \"\" domain = \"\" \
                     log_level = \"\" primary_datacenter = \"\" recursors = [\"\"] retry_join = [\"\", \"a\"] \
                     start_join_wan = [\"\"] telemetry { prefix_filter = [\"\"] } unix_sockets { mode = \"\" user = \"\" } \
                     http_config { block_endpoints = [\"\"] }";
        let (settings, warnings) = with(empty).unwrap();
        assert_eq!(warnings, []);
        assert_eq!(settings.network, plain.network);
        assert_eq!(settings.identity.name, plain.identity.name);
        assert_eq!(settings.dns.zone.domain, plain.dns.zone.domain);
        assert_eq!(settings.primary_datacenter, plain.datacenter);
        assert_eq!((settings.dns.recursors, settings.http.block_endpoints), (Vec::new(), Vec::new()));
        assert_eq!((settings.cluster.lan.retry_join, settings.cluster.wan.retry_join), (vec!["a".into()], Vec::new()));
        for (key, reason) in [("bind_addr", "bind_addr cannot be empty"), ("datacenter", "datacenter cannot be empty")]
        {
            let refused = with(&format!("\n{key} = \"\"")).unwrap_err().to_string();
            assert!(refused.contains(reason), "{refused}");
        }
    }

    #[test]
    fn unix_sockets_are_for_http() {
        let socket = "\"unix:///run/consul/http.sock\"";
        let (settings, _) =
            resolve(&format!("addresses {{ http = {socket} }} unix_sockets {{ mode = \"660\" }}"), true).unwrap();
        assert_eq!(settings.network.http, []);
        assert_eq!(settings.network.http_sockets, [PathBuf::from("/run/consul/http.sock")]);
        assert_eq!(settings.network.unix_sockets.mode, Some(0o660));
        let (off, _) = resolve(&format!("addresses {{ http = {socket} }} ports {{ http = -1 }}"), true).unwrap();
        assert_eq!(off.network.http_sockets, Vec::<PathBuf>::new());
        refuse(&format!("client_addr = {socket}"), "only addresses.http and addresses.https accept");
        refuse(&format!("addresses {{ dns = {socket} }}"), "addresses.dns cannot be a Unix socket");
        refuse("unix_sockets { mode = \"rw\" }", "unix_sockets.mode must be up to three octal digits");
    }

    #[test]
    fn telemetry_keys_configure_sinks_and_filters() {
        let (settings, warnings) = resolve(
            "statsd_addr = \"old:1\" telemetry { statsite_address = \"\" dogstatsd_addr = \"dog\" dogstatsd_tags = [\"a:b\"] \
             prefix_filter = [\"x\", \"-consul.a\"] \"disable_compat_1.9\" = true }",
            true,
        )
        .unwrap();
        let sink = |protocol, address: &str| MetricsSink { protocol, address: address.to_owned() };
        let tagged = SinkProtocol::Dogstatsd(vec!["a:b".to_owned()]);
        assert_eq!(settings.telemetry.sinks, [sink(SinkProtocol::Statsd, "old:1"), sink(tagged, "dog")]);
        let excluded = crate::telemetry::MetricPrefixRule { prefix: "consul.a".to_owned(), is_included: false };
        assert_eq!(settings.telemetry.filter, [excluded]);
        assert!(warnings.iter().any(|warning| warning.text.contains("\"x\" is ignored")), "{warnings:?}");
    }

    #[test]
    fn invalid_settings_are_rejected_with_key_and_location() {
        refuse("\ndatacenter = \"d c\"", "-hcl:2:1: datacenter must consist of a-z, 0-9, _ and -, not \"d c\"");
        refuse("ports { http = 8600 }", "ports.dns must differ from ports.http");
        refuse("ports { nacos = 7500 }", "ports.nacos must differ from ports.http: both are 127.0.0.1:8500");
        refuse("ports { nacos = 64536 }", "ports.nacos must be at most 64535");
        refuse("log_level = \"loud\"", "log_level is invalid: unknown log level \"loud\"");
        refuse("client_addr = \"localhost\"", "client_addr \"localhost\" is not an IP address");
        refuse("recursors = [\"8.8.8.300\"]", "recursors must contain addresses");
        refuse("node_id = \"7\"", "node_id must be a UUID");
        refuse("node_meta { \"consul-x\" = \"1\" }", "reserved");
        refuse("domain = \"a b\"", "domain must be a DNS domain");
        refuse("http_config { allow_write_http_from = [\"x\"] }", "must contain networks");
        refuse("advertise_addr = \"0.0.0.0\"", "advertise_addr must be an address that other nodes can reach");
        refuse("service {\n port = 1 }", "-hcl:1:1: service \"without a name\": Missing service name");
        refuse(
            "\nservice { name = \"web\" check { ttl = \"1s\" interval = \"1s\" } }",
            "-hcl:2:1: service \"web\": Invalid check: Interval and TTL cannot both be specified",
        );
    }

    #[test]
    fn default_query_time_is_bounded_by_the_maximum() {
        let waits = |text: &str| resolve(text, true).map(|(settings, _)| settings.api.waits);
        assert_eq!(waits("").unwrap(), WaitLimits::default());
        let minute = Duration::from_secs(60);
        let both = waits("default_query_time = \"30s\" max_query_time = \"1m\"").unwrap();
        assert_eq!(both, WaitLimits { default: minute / 2, max: minute });
        // A maximum below the built-in default also lowers the default.
        assert_eq!(waits("max_query_time = \"1m\"").unwrap(), WaitLimits { default: minute, max: minute });
        refuse("default_query_time = \"2m\" max_query_time = \"1m\"", "default_query_time must not be longer");
        refuse("max_query_time = \"0s\"", "max_query_time must be greater than zero");
    }

    #[test]
    fn the_autopilot_has_consuls_defaults() {
        let autopilot = |text: &str| resolve(text, true).unwrap().0.autopilot;
        assert_eq!(autopilot(""), tribune_core::autopilot::Config::default());
        let written = autopilot("autopilot { cleanup_dead_servers = false, last_contact_threshold = \"1s\" }");
        assert!(!written.cleanup_dead_servers);
        assert_eq!(written.last_contact_threshold, Duration::from_secs(1));
        assert_eq!(written.max_trailing_logs, 250);
    }

    #[test]
    fn alerts_are_disabled_unless_configured() {
        let (settings, _) = resolve("", true).unwrap();
        assert_eq!(settings.alerts, AlertSettings::default());
        let text = "alerts { webhook = \"https://hooks.example/T0/secret\" log = true }";
        let (settings, warnings) = resolve(text, true).unwrap();
        assert_eq!(warnings, []);
        assert_eq!(settings.alerts.webhook.as_ref().unwrap().url, "https://hooks.example/T0/secret");
        assert!(settings.alerts.log);
        assert!(!format!("{settings:?}").contains("secret"), "the address of a webhook is a secret");
    }

    #[test]
    fn invalid_alert_settings_are_rejected_without_revealing_a_header() {
        for (text, expected) in [
            (r#"format = "xml""#, "alerts.format must be json, text or alertmanager"),
            (r#"headers { Authorization = "a\nsecret" }"#, "an invalid value for authorization"),
            (r#"headers { "Bearer secret" = "a" }"#, "an invalid name"),
            (r#"headers = "Authorization: secret""#, "alerts.headers must be a block"),
            (r#"headers { Content-Length = "1" }"#, "must not set content-length"),
        ] {
            let text = format!("alerts {{ webhook = \"http://a/\"\n {text} }}");
            let refused = resolve(&text, true).unwrap_err().to_string();
            assert!(refused.contains(expected) && !refused.contains("secret"), "{refused}");
        }
        refuse(r#"alerts { format = "text" }"#, "alerts.format needs alerts.webhook");
        let (settings, _) = resolve(r#"alerts { webhook = "http://a/" headers { X-Key = "secret" } }"#, true).unwrap();
        assert!(!format!("{settings:?}").contains("secret"));
    }

    #[test]
    fn invalid_webhook_is_rejected_without_revealing_its_url() {
        for url in ["hooks.example/secret", "ftp://hooks.example/secret", "https:///secret", "https://a b/secret"] {
            let refused = resolve(&format!("alerts {{\n webhook = {url:?} }}"), true).unwrap_err().to_string();
            assert!(refused.contains("-hcl:2:2: alerts.webhook must be an https:// or http:// URL"), "{refused}");
            assert!(!refused.contains("secret"), "{refused}");
        }
    }

    #[test]
    fn unusual_names_cause_a_warning() {
        let (_, warnings) = resolve("node_name = \"a_b\"", true).unwrap();
        assert!(warnings[0].text.contains("will not be discoverable via DNS"));
        let risky = "node_name = \"a\" enable_script_checks = true client_addr = \"0.0.0.0\"";
        assert!(resolve(risky, true).unwrap().1[0].text.contains("run programs on this host"));
    }
}
