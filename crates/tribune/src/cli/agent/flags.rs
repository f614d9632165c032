//! The flags of `tribune agent`. Each sets a configuration key and overrides the files.

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use tribune_agent::config::{ConfigEnvironment, ConfigSource, ConfigSources, ConfiguredPort};
use tribune_api::hcl::{ConfigFormat, ConfigNode, ConfigValue, SourceLocation};

use crate::cli::flag::config_format_parser;

/// Runs a server or client agent, with health checks, the HTTP API and DNS.
#[derive(Debug)]
pub(in super::super) struct AgentArguments(pub(in super::super) ConfigSources);

/// A flag that sets a configuration key.
struct ConfigFlag {
    name: &'static str,
    key: &'static str,
    takes: FlagValueKind,
    help: &'static str,
}

/// The kind of value that a flag takes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FlagValueKind {
    /// A string.
    Text,
    /// Nothing, or `=true` or `=false`.
    Switch,
    /// An integer.
    Number,
    /// An integer, or `auto`.
    Port,
    /// A string. Can be repeated.
    Texts,
    /// `key:value`. Can be repeated.
    Pair,
}

use FlagValueKind::{Number, Pair, Port, Switch, Text, Texts};

const fn flag(name: &'static str, key: &'static str, takes: FlagValueKind, help: &'static str) -> ConfigFlag {
    ConfigFlag { name, key, takes, help }
}

const FLAGS: &[ConfigFlag] = &[
    flag("advertise", "advertise_addr", Text, "Address advertised to other nodes"),
    flag("advertise-wan", "advertise_addr_wan", Text, "Address advertised to other datacenters"),
    flag(
        "allow-write-http-from",
        "http_config.allow_write_http_from",
        Texts,
        "Network from which the HTTP API accepts writes; may be repeated",
    ),
    flag("alt-domain", "alt_domain", Text, "Second DNS domain"),
    flag("auto-reload-config", "auto_reload_config", Switch, "Reload configuration files when they change"),
    flag("bind", "bind_addr", Text, "Address for traffic between nodes"),
    flag("bootstrap", "bootstrap", Switch, "Bootstrap a single-server datacenter"),
    flag("bootstrap-expect", "bootstrap_expect", Number, "Bootstrap once this many servers have joined"),
    flag("check_output_max_size", "check_output_max_size", Number, "Maximum size of a check's stored output, in bytes"),
    flag("client", "client_addr", Text, "Space-separated addresses on which to serve HTTP and DNS"),
    flag("data-dir", "data_dir", Text, "Directory for persistent state"),
    flag("datacenter", "datacenter", Text, "Name of the datacenter"),
    flag("default-query-time", "default_query_time", Text, "Default wait time of a blocking query"),
    flag("disable-host-node-id", "disable_host_node_id", Switch, "Generate a random node ID (always the case)"),
    flag("disable-keyring-file", "disable_keyring_file", Switch, "Do not save gossip keys to a file"),
    flag("dns-port", "ports.dns", Port, "DNS port; -1 or 0 disables DNS"),
    flag("domain", "domain", Text, "DNS domain"),
    flag("enable-local-script-checks", "enable_local_script_checks", Switch, "Allow script checks from local files"),
    flag("enable-script-checks", "enable_script_checks", Switch, "Allow script checks from files and the HTTP API"),
    flag("encrypt", "encrypt", Text, "Gossip encryption key"),
    flag("grpc-port", "ports.grpc", Number, "Accepted for compatibility with Consul; has no effect"),
    flag("grpc-tls-port", "ports.grpc_tls", Number, "Accepted for compatibility with Consul; has no effect"),
    flag("http-port", "ports.http", Port, "HTTP port; -1 or 0 disables HTTP"),
    flag("https-port", "ports.https", Port, "HTTPS port"),
    flag("join", "start_join", Texts, "Same as -retry-join"),
    flag("join-wan", "start_join_wan", Texts, "Same as -retry-join-wan"),
    flag("log-file", "log_file", Text, "Also write logs to this file"),
    flag("log-json", "log_json", Switch, "Write logs as JSON"),
    flag("log-level", "log_level", Text, "Log level: trace, debug, info, warn or error"),
    flag("log-rotate-bytes", "log_rotate_bytes", Number, "Rotate the log file after this many bytes"),
    flag("log-rotate-duration", "log_rotate_duration", Text, "Rotate the log file after this time"),
    flag("log-rotate-max-files", "log_rotate_max_files", Number, "Number of rotated log files to keep"),
    flag("max-query-time", "max_query_time", Text, "Maximum wait time of a blocking query"),
    flag("node", "node_name", Text, "Name of this node"),
    flag("node-id", "node_id", Text, "UUID of this node"),
    flag("node-meta", "node_meta", Pair, "Metadata of this node, key:value; may be repeated"),
    flag("non-voting-server", "non_voting_server", Switch, "Run as a non-voting server"),
    flag("pid-file", "pid_file", Text, "File to write the process ID to"),
    flag("primary-gateway", "primary_gateways", Texts, "Accepted for compatibility with Consul; has no effect"),
    flag("protocol", "protocol", Number, "Accepted for compatibility with Consul; has no effect"),
    flag("raft-protocol", "raft_protocol", Number, "Accepted for compatibility with Consul; has no effect"),
    flag("read-replica", "read_replica", Switch, "Run as a non-voting server"),
    flag("recursor", "recursors", Texts, "Upstream DNS server for names outside the domain; may be repeated"),
    flag("rejoin", "rejoin_after_leave", Switch, "Rejoin the cluster after a previous leave"),
    flag("retry-interval", "retry_interval", Text, "Interval between join attempts"),
    flag("retry-interval-wan", "retry_interval_wan", Text, "Interval between WAN join attempts"),
    flag("retry-join", "retry_join", Texts, "Address to join, retrying on failure; may be repeated"),
    flag("retry-join-wan", "retry_join_wan", Texts, "Address in another datacenter to join, retrying on failure"),
    flag("retry-max", "retry_max", Number, "Maximum number of join attempts"),
    flag("retry-max-wan", "retry_max_wan", Number, "Maximum number of WAN join attempts"),
    flag("segment", "segment", Text, "Network segment of Consul Enterprise; not supported, so it must be empty"),
    flag("serf-lan-allowed-cidrs", "serf_lan_allowed_cidrs", Texts, "Network from which LAN gossip is accepted"),
    flag("serf-lan-bind", "serf_lan", Text, "Bind address for LAN gossip"),
    flag("serf-lan-port", "ports.serf_lan", Port, "LAN gossip port"),
    flag("serf-wan-allowed-cidrs", "serf_wan_allowed_cidrs", Texts, "Network allowed on the WAN port"),
    flag("serf-wan-bind", "serf_wan", Text, "Bind address of the WAN port"),
    flag("serf-wan-port", "ports.serf_wan", Port, "WAN port; -1 or 0 disables federation"),
    flag("server", "server", Switch, "Run as a server"),
    flag("server-port", "ports.server", Port, "Server RPC port"),
    flag("syslog", "enable_syslog", Switch, "Write logs to syslog"),
    flag("ui", "ui", Switch, "Serve the web UI"),
    flag("ui-content-path", "ui_content_path", Text, "URL path of the web UI"),
    flag("ui-dir", "ui_dir", Text, "Accepted for compatibility with Consul; has no effect"),
    flag(
        "unauthenticated-networks",
        "unauthenticated_networks",
        Texts,
        "Network whose hosts are all trusted as nodes, without TLS or a gossip key; may be repeated",
    ),
];

impl clap::Args for AgentArguments {
    fn augment_args(command: Command) -> Command {
        let files =
            |name: &'static str, help: &'static str| Arg::new(name).long(name).action(ArgAction::Append).help(help);
        let command = command
            .about("Runs a server or client agent, with health checks, the HTTP API and DNS")
            .arg(
                Arg::new("dev")
                    .long("dev")
                    .action(ArgAction::SetTrue)
                    .help("Development mode: one server on 127.0.0.1, in memory unless it has a data directory"),
            )
            // Only the entry point of the container image passes this.
            .arg(Arg::new("default-data-dir").long("default-data-dir").hide(true))
            .arg(files("config-file", "Configuration file in HCL or JSON; may be repeated").value_name("FILE"))
            .arg(files("config-dir", "Directory of *.hcl and *.json files; may be repeated").value_name("DIRECTORY"))
            .arg(files("hcl", "Inline configuration in HCL; may be repeated").value_name("TEXT"))
            .arg(
                Arg::new("config-format")
                    .long("config-format")
                    .value_parser(config_format_parser())
                    .help("Format of all configuration files, regardless of their extension"),
            );
        // Startup scripts append flags to their caller's, so the last occurrence wins.
        let command = command.args_override_self(true);
        FLAGS.iter().fold(command, |command, flag| command.arg(flag.to_clap_argument()))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for AgentArguments {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let default_data_dir = matches.get_one::<String>("default-data-dir").cloned();
        Ok(Self(ConfigSources {
            default_data_dir: if matches.contains_id("data-dir") { None } else { default_data_dir },
            files: collect_sources(matches),
            environment: ConfigEnvironment::of_process(),
            format: matches.get_one::<ConfigFormat>("config-format").copied(),
            flags: FLAGS.iter().flat_map(|flag| flag.read_value(matches)).collect(),
            is_dev: matches.get_flag("dev"),
            ..ConfigSources::default()
        }))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Returns files and directories in command-line order across both flags, followed by the `-hcl` fragments.
fn collect_sources(matches: &ArgMatches) -> Vec<ConfigSource> {
    let named = |flag: &str| -> Vec<(usize, String)> {
        let texts = matches.get_many::<String>(flag).into_iter().flatten().cloned();
        matches.indices_of(flag).into_iter().flatten().zip(texts).collect()
    };
    let mut paths = named("config-file");
    paths.extend(named("config-dir"));
    paths.sort_unstable_by_key(|(at, _)| *at);
    let paths = paths.into_iter().map(|(_, path)| ConfigSource::Path(PathBuf::from(path)));
    paths.chain(named("hcl").into_iter().map(|(_, text)| ConfigSource::Fragment(text))).collect()
}

fn parse_port(text: &str) -> Result<ConfigValue, &'static str> {
    match text.parse::<i64>() {
        Ok(number) => Ok(ConfigValue::Number(number.into())),
        Err(_) if text == ConfiguredPort::AUTO => Ok(ConfigValue::Text(text.to_owned())),
        Err(_) => Err("expected a port number or `auto`"),
    }
}

impl ConfigFlag {
    fn to_clap_argument(&self) -> Arg {
        let plain = Arg::new(self.name).long(self.name);
        let argument = match self.takes {
            Switch => plain.action(ArgAction::SetTrue),
            Number => plain.value_parser(clap::value_parser!(i64)).allow_negative_numbers(true).value_name("NUMBER"),
            Port => plain.value_parser(parse_port).allow_negative_numbers(true).value_name("PORT"),
            Text => plain.value_name("TEXT"),
            Texts => plain.action(ArgAction::Append).value_name("TEXT"),
            Pair => plain.action(ArgAction::Append).value_name("KEY:VALUE"),
        };
        argument.help(self.help)
    }

    /// Returns the key and its value, if the flag was given.
    fn read_value(&self, matches: &ArgMatches) -> Option<(String, ConfigNode)> {
        if matches.value_source(self.name) != Some(ValueSource::CommandLine) {
            return None;
        }
        let location = SourceLocation::of_flag(self.name);
        let node = |value| ConfigNode { location: location.clone(), value };
        let texts = || matches.get_many::<String>(self.name).into_iter().flatten();
        let value = match self.takes {
            Switch => ConfigValue::Bool(matches.get_flag(self.name)),
            Number => ConfigValue::Number((*matches.get_one::<i64>(self.name)?).into()),
            Port => matches.get_one::<ConfigValue>(self.name)?.clone(),
            Text => ConfigValue::Text(matches.get_one::<String>(self.name)?.clone()),
            Texts => ConfigValue::List(texts().map(|text| node(ConfigValue::Text(text.clone()))).collect()),
            Pair => ConfigValue::Map(
                texts()
                    .map(|text| {
                        let (key, value) = text.split_once(':').unwrap_or((text, ""));
                        (key.to_owned(), node(ConfigValue::Text(value.to_owned())))
                    })
                    .collect(),
            ),
        };
        Some((self.key.to_owned(), ConfigNode { location, value }))
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};
    use tribune_agent::config::settings::Settings;

    use super::*;
    use crate::cli::flag::with_go_rules;
    fn sources(words: &str) -> ConfigSources {
        let command = with_go_rules(AgentArguments::augment_args(Command::new("agent")));
        let matches = command.try_get_matches_from(words.split(' ')).unwrap();
        AgentArguments::from_arg_matches(&matches).unwrap().0
    }

    #[test]
    fn every_flag_sets_a_key_that_exists() {
        for flag in FLAGS {
            let value = match flag.takes {
                Switch => "=true",
                Number | Port => "=3",
                Text | Texts | Pair => "=10s",
            };
            let read = Settings::read_keys_only(&sources(&format!("agent --{}{value}", flag.name)));
            assert!(read.is_ok(), "{} sets {}", flag.name, flag.key);
        }
    }

    #[test]
    fn flags_become_keys() {
        let line = "agent --dev --http-port -1 --node-meta rack:a:1 --node-meta zone:b --recursor 1.1.1.1";
        let (settings, _) = Settings::read(&sources(line)).unwrap();
        assert!(settings.is_dev);
        let is_server = |line| Settings::read_keys_only(&sources(line)).unwrap().0.cluster.is_server();
        assert!(is_server("agent --hcl server=true") && !is_server("agent --hcl server=true --server=false"));
        let meta = &settings.identity.meta;
        assert_eq!((meta["rack"].as_str(), meta["zone"].as_str()), ("a:1", "b"));
        assert_eq!(settings.dns.recursors, ["1.1.1.1:53".parse().unwrap()]);
        assert_eq!(settings.network.http, []);
    }

    #[test]
    fn last_repeated_flag_wins() {
        let line = "agent --client 127.0.0.1 --http-port 1 --recursor 1.1.1.1 --client 0.0.0.0 --http-port 2 --recursor 9.9.9.9";
        let (settings, _) = Settings::read_keys_only(&sources(line)).unwrap();
        assert_eq!(settings.network.http, ["0.0.0.0:2".parse().unwrap()]);
        assert_eq!(settings.dns.recursors, ["1.1.1.1:53", "9.9.9.9:53"].map(|address| address.parse().unwrap()));
    }

    #[test]
    fn files_and_directories_keep_their_order() {
        let named = sources("agent --config-dir d --hcl a=1 --config-file f --config-dir e").files;
        let paths: Vec<String> = named
            .iter()
            .map(|source| match source {
                ConfigSource::Path(path) => path.display().to_string(),
                ConfigSource::Fragment(text) => text.clone(),
            })
            .collect();
        assert_eq!(paths, ["d", "f", "e", "a=1"]);
    }
}
