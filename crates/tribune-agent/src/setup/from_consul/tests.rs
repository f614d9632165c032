//! From Consul's files to the settings of an enrolled host, during the migration and after its clean-up.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;
use tribune_api::hcl::{ConfigNode, ConfigValue, SourceLocation};
use tribune_core::acl::{DefaultPolicy, TokenSecret};

use super::{ConvertedHost, InstalledConsul};
use crate::acl::agent_tokens::AgentTokenStore;
use crate::config::settings::{AgentTokenPurpose, Settings};
use crate::config::{ConfigSource, ConfigSources, list_dir};
use crate::setup::{FileOwner, HostSetup};

const SECURE: &str = r#"
    server = true, bootstrap_expect = 3, retry_join = ["10.0.0.1"], leave_on_terminate = true
    encrypt = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
    verify_incoming_rpc = true, ca_file = "consul.d/ca.pem", cert_file = "consul.d/a.pem", key_file = "consul.d/a.key"
    ports { https = 8443, dns = 53 }
    recursors = ["192.0.2.1"]
    acl { enabled = true, default_policy = "deny", tokens { agent = "a", default = "d", replication = "r" } }
"#;

struct ConsulMachine(TempDir);

impl ConsulMachine {
    fn with(config: &str) -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        for dir in ["consul.d", "consul", "tribune.d"] {
            fs::create_dir(machine.path(dir)).unwrap();
        }
        machine.write("consul.d/consul.hcl", &format!("data_dir = \"consul\" bind_addr = \"127.0.0.1\" {config}"));
        for name in ["ca.pem", "a.pem", "a.key"] {
            machine.write(&format!("consul.d/{name}"), name);
        }
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    /// Consul runs with `-node=one -ui -config-dir=consul.d`.
    fn read_consul(&self) -> anyhow::Result<InstalledConsul> {
        let flag = |key: &str, value| (key.to_owned(), ConfigNode { location: SourceLocation::of_flag(key), value });
        let flags = vec![flag("node_name", ConfigValue::Text("one".to_owned())), flag("ui", ConfigValue::Bool(true))];
        let sources = ConfigSources { flags, ..ConfigSources::of_paths(&["consul.d".into()]) };
        InstalledConsul::read(sources, self.0.path())
    }

    fn init(&self) -> ConvertedHost {
        let consul = self.read_consul().unwrap();
        let host = ConvertedHost::in_directory(&self.path("tribune.d"));
        host.write(&consul, owner().group).unwrap();
        let setup = HostSetup {
            sources: ConfigSources::of_paths(&list_dir(&self.path("tribune.d")).unwrap()),
            config_dir: self.path("tribune.d"),
            data_dir: Some(self.path("tribune")),
            default_data_dir: None,
            node: Some(consul.settings.identity.name.to_string()),
            advertise: None,
            owner: None,
            patience: Duration::ZERO,
            verifies: false,
            is_unattended: false,
            follows_other_primary: false,
            is_linked_to_inviter: false,
            running_inviter: None,
        };
        setup.init(&consul.settings.datacenter, &consul.domain()).unwrap();
        consul.provide_recovery_token(owner()).unwrap();
        host
    }

    fn settings(&self) -> Settings {
        let files = vec![ConfigSource::Path(self.path("tribune.d"))];
        Settings::read(&ConfigSources { files, text_only: true, ..ConfigSources::default() }).unwrap().0
    }

    fn names_in(&self, dir: &str) -> Vec<String> {
        let name = |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().to_owned();
        list_dir(&self.path(dir)).unwrap().iter().map(name).collect()
    }
}

fn owner() -> FileOwner {
    FileOwner { user: nix::unistd::geteuid().as_raw(), group: nix::unistd::getegid().as_raw() }
}

fn listeners(settings: &Settings) -> Vec<String> {
    let network = &settings.network;
    [&network.http, &network.https, &network.dns].into_iter().flatten().map(ToString::to_string).collect()
}

#[test]
fn host_has_the_settings_of_consul_and_the_trust_of_init() {
    let machine = ConsulMachine::with(SECURE);
    machine.write("tribune.d/own.hcl", "log_level = \"debug\"");
    machine.write("consul.d/zz.json", r#"{"log_level": "error", "service": {"name": "web"}}"#);
    machine.init();

    let settings = machine.settings();
    assert!(settings.tls.trust.has_ca_key() && settings.cluster.lan.retry_join.is_empty());
    assert!(!settings.leaving.on_terminate);
    assert_eq!(listeners(&settings), ["127.0.0.1:28500", "127.0.0.1:28501", "127.0.0.1:28600"]);
    assert_eq!(settings.tls.https_files.unwrap().cert_file, Some(machine.path("consul.d/a.pem")));
    assert_eq!((settings.identity.name.as_str(), settings.network.rpc.port()), ("one", 18_300));
    assert_eq!(settings.logging.level, tracing::Level::DEBUG);
    assert_eq!(settings.dns.recursors.len(), 1);
    assert_eq!(settings.takeover.agent_token, Some(TokenSecret::new("a")));
    assert_eq!(settings.consul_data_dir, Some(machine.path("consul")));
}

#[test]
fn dns_shows_no_more_than_it_did_in_consul() {
    let machine = ConsulMachine::with(SECURE);
    machine.init();
    let store = AgentTokenStore::with_settings(&machine.settings(), Some(TokenSecret::new("host"))).unwrap();
    let tokens = [AgentTokenPurpose::Dns, AgentTokenPurpose::Agent].map(|purpose| store.load().for_use(purpose));
    assert_eq!(tokens, ["d", "host"].map(TokenSecret::new));
}

#[test]
fn clean_up_keeps_the_settings_and_needs_nothing_of_consul() {
    let machine = ConsulMachine::with(SECURE);
    let service = "# The shop.\nservice { name = \"web\" }\n";
    machine.write("consul.d/web.hcl", service);
    let host = machine.init();
    let before = machine.settings();
    host.stage_lasting_config(owner().group, |_| true).unwrap().install().unwrap();
    assert_eq!(machine.names_in("consul.d"), ["a.key", "a.pem", "ca.pem", "consul.hcl", "web.hcl"]);
    fs::remove_dir_all(machine.path("consul.d")).unwrap();

    let after = machine.settings();
    assert_eq!(listeners(&after), ["127.0.0.1:8500", "127.0.0.1:8443", "127.0.0.1:53"]);
    assert!(after.definitions == before.definitions && after.dns.recursors == before.dns.recursors);
    assert_eq!((after.takeover.agent, after.consul_data_dir), (None, None));
    let purposes = AgentTokenPurpose::ALL.into_iter().filter(|purpose| after.acl.tokens.get(*purpose).is_some());
    assert_eq!(Vec::from_iter(purposes), [AgentTokenPurpose::Default]);
    assert_eq!(fs::read_to_string(after.tls.https_files.unwrap().key_file.unwrap()).unwrap(), "a.key");
    assert_eq!(fs::read_to_string(machine.path("tribune.d/02-consul-web.hcl")).unwrap(), service);

    let files = machine.names_in("tribune.d");
    host.remove().unwrap();
    assert_eq!(machine.names_in("tribune.d"), files);
}

#[test]
fn certificate_that_stays_readable_is_renewed_where_it_was() {
    let machine = ConsulMachine::with(&SECURE.replace("consul.d/a.", "a."));
    machine.write("a.key", "key");
    let can_read = |file: &Path| file.ends_with("a.pem");
    let lasting = machine.init().stage_lasting_config(owner().group, can_read).unwrap();
    assert_eq!(lasting.copied_certificates, [(machine.path("a.key"), machine.path("tribune.d/consul-https-key.pem"))]);
}

#[test]
fn script_in_the_directory_of_consul_prevents_a_clean_up() {
    let machine = ConsulMachine::with(SECURE);
    let host = machine.init();
    let script = machine.path("consul.d/check.sh");
    machine.write("consul.d/check.hcl", &format!("check {{ name = \"a\", interval = \"1s\", args = [{script:?}] }}"));
    let error = host.stage_lasting_config(owner().group, |_| true).unwrap_err().to_string();
    assert!(error.contains("check.hcl names a file in"), "{error}");
}

#[test]
fn consul_without_acls_stays_open_but_only_to_the_same_hosts() {
    let machine = ConsulMachine::with("server = true");
    let host = machine.init();
    assert_eq!(listeners(&machine.settings()), ["127.0.0.1:28500", "127.0.0.1:28600"]);
    host.stage_lasting_config(owner().group, |_| true).unwrap().install().unwrap();
    let open = machine.settings();
    assert_eq!((open.acl.enabled, open.acl.default_policy, open.network.metrics), (true, DefaultPolicy::Allow, None));
    assert_eq!(listeners(&open), ["127.0.0.1:8500", "127.0.0.1:8501", "127.0.0.1:8600"]);

    fs::remove_file(machine.path("tribune.d/01-open-acls.hcl")).unwrap();
    let closed = machine.settings();
    assert_eq!(closed.acl.default_policy, DefaultPolicy::Deny);
    assert_eq!(listeners(&closed), ["127.0.0.1:8500", "0.0.0.0:8501", "127.0.0.1:8600"]);
}

#[test]
fn open_metrics_are_served_only_if_the_api_was_open_to_all() {
    let https = "client_addr = \"0.0.0.0\" ports { http = -1, https = 8501 } \
        ca_file = \"ca\" cert_file = \"cert\" key_file = \"key\"";
    for (config, is_served) in [(https, true), (&format!("{https} verify_incoming_https = true"), false)] {
        let machine = ConsulMachine::with(&format!("server = true {config}"));
        machine.init();
        assert_eq!(machine.settings().network.metrics.is_some(), is_served, "{config}");
    }
}

#[test]
fn removal_leaves_the_files_of_others() {
    let machine = ConsulMachine::with(SECURE);
    machine.write("tribune.d/own.hcl", "");
    let before = machine.names_in("consul.d");
    machine.init().remove().unwrap();
    assert_eq!(machine.names_in("consul.d"), before);
    assert_eq!(machine.names_in("tribune.d"), ["00-agent.hcl", "ca.pem", "management.token", "own.hcl"]);
}

#[test]
fn consul_that_cannot_be_migrated_live_is_refused_with_the_remedy() {
    let deny = "acl { enabled = true, default_policy = \"deny\" }";
    for (config, expected) in [
        ("addresses { http = \"unix:///run/consul.sock\" }", "/run/consul.sock"),
        ("ports { http = -1 }", "enable ports.http"),
        ("ports { http = 18500 }", "port 18500"),
        ("ports { serf_lan = 18301 }", "port 18301"),
        ("client_addr = \"::1\"", "no IPv4 address"),
        ("http_config { allow_write_http_from = [\"127.0.0.1/32\"] }", "add 127.85.0.0/16"),
        ("http_config { block_endpoints = [\"/v1/q\"] }", "remove /v1/q"),
        (deny, "agent token is in no file"),
        (&format!("server = true, primary_datacenter = \"dc0\", {deny}"), "replication token is in no file"),
    ] {
        let error = ConsulMachine::with(config).read_consul().unwrap_err().to_string();
        assert!(error.contains(expected), "{config}: {error}");
    }
}

#[test]
fn tokens_that_consul_ignores_do_not_come_back() {
    let machine = ConsulMachine::with(SECURE);
    machine.write("consul/acl-tokens.json", r#"{"default": "old"}"#);
    assert!(machine.read_consul().unwrap_err().to_string().contains("acl-tokens.json"));
}
