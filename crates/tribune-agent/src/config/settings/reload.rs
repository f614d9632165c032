//! Defines which settings a reload applies. A change to any other key is reported, so a new key needs no entry here.

use std::time::SystemTime;

use super::{AgentTokenPurpose, Settings};
use crate::config::Config;

/// The keys that [`Settings::apply_reloadable`] applies, besides tokens and TLS files. A trailing dot means a section.
const RELOADABLE_KEYS: &str = "alt_domain check check_ca_bundle checks default_query_time discovery_max_stale \
    dns_config. enable_agent_tls_for_checks external_checks. http_config.allow_write_http_from \
    http_config.allowed_hosts http_config.block_endpoints http_config.response_headers http_config.use_cache \
    leave_on_terminate limits.kv_max_value_size limits.request_limits. limits.rpc_max_burst limits.rpc_rate \
    limits.txn_max_req_len locality. log_level max_query_time node_meta recursors server_name service services \
    session_ttl_min skip_leave_on_interrupt takeover.agent_token telemetry. ui_config.session_ttl watches";

/// Returns the current time if later changes to files are to be applied automatically.
pub(super) fn resolve_auto_reload(config: &mut Config) -> Option<SystemTime> {
    let description = "reload when a configuration file, a certificate or a key changes";
    config.get("auto_reload_config", false, description).then(SystemTime::now)
}

impl Settings {
    /// Applies the reloadable settings of `new`, and lists its other changes in `unapplied`.
    pub(crate) fn apply_reloadable(&mut self, new: Self) {
        self.unapplied.clear();
        for key in self.written.changed_in(&new.written) {
            if self.can_apply(&key, &new) {
                self.written.adopt(&key, &new.written);
            } else {
                let advice = advice_for(&key).to_owned();
                self.unapplied.insert(key, advice);
            }
        }

        let domain = self.dns.zone.domain.clone();
        self.leaving = new.leaving;
        self.identity.meta = new.identity.meta;
        self.identity.locality = new.identity.locality;
        self.acl.tokens = new.acl.tokens;
        self.takeover.agent_token = new.takeover.agent_token;
        self.http = new.http;
        self.ui_session_ttl = new.ui_session_ttl;
        self.api = new.api;
        self.entry = new.entry;
        self.rates = new.rates;
        self.dns = new.dns;
        self.external_checks = new.external_checks;
        self.named_recursors = new.named_recursors;

        // Restore the fields derived from settings that need a restart.
        self.api.name.clone_from(&self.datacenter);
        self.api.requires_key_list = self.acl.enabled && self.acl.requires_key_list;
        self.api.acl_down_policy = self.acl.down_policy.as_str().to_owned();
        self.external_checks.rules.discard_output = self.checks.discard_output;
        self.dns.translate_wan_addrs = self.cluster.translate_wan_addrs;
        self.dns.zone.domain = domain;
        self.dns.zone.datacenter.clone_from(&self.datacenter);
        self.dns.zone.node = Some(self.identity.name.folded());
        if self.tls.changes_files_only(&new.tls) {
            self.tls = new.tls;
        }

        self.telemetry = new.telemetry;
        self.telemetry.node_name = self.identity.name.to_string();
        self.logging.level = new.logging.level;
        self.definitions = new.definitions;
        self.watches = new.watches;
        self.left_out = new.left_out;
    }

    fn can_apply(&self, key: &str, new: &Self) -> bool {
        let tls_key = if key.starts_with("tls.") { key.rsplit('.').next().unwrap_or(key) } else { key };
        if ["ca_file", "ca_path", "cert_file", "key_file"].contains(&tls_key) {
            return self.tls.changes_files_only(&new.tls);
        }
        match key {
            // These only matter at the start, and operators remove the secrets afterward.
            "invitation" | "invitation_file" | "acl.tokens.initial_management" => !new.written.contains(key),
            _ => {
                let is_token = AgentTokenPurpose::ALL.iter().any(|purpose| purpose.key() == key);
                is_token || RELOADABLE_KEYS.split(' ').any(|entry| covers(entry, key))
            }
        }
    }
}

fn covers(entry: &str, key: &str) -> bool {
    key == entry || (entry.ends_with('.') && key.starts_with(entry))
}

/// Returns how to apply a key. Some only provide the initial value of stored state, which a restart keeps.
fn advice_for(key: &str) -> &'static str {
    match key {
        "encrypt" => "change a stored keyring with tribune keyring, and restart the agent",
        "config_entries.bootstrap" => "change existing entries with tribune config write, and restart the agent",
        _ if covers("autopilot.", key) => "set it with tribune operator autopilot set-config, and restart the agent",
        _ => "restart the agent",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigSource, ConfigSources};

    fn read(text: &str) -> Settings {
        let sources = ConfigSources { files: vec![ConfigSource::Fragment(text.into())], ..Default::default() };
        Settings::read_keys_only(&sources).unwrap().0
    }

    fn reload(settings: &mut Settings, text: &str) -> Vec<String> {
        settings.apply_reloadable(read(text));
        settings.unapplied.keys().cloned().collect()
    }

    #[test]
    fn a_change_that_is_not_applied_is_reported_until_it_is_reverted() {
        for (text, key) in [
            ("ui_config { enabled = true }", "ui_config.enabled"),
            ("ui = true", "ui_config.enabled"),
            (r#"pid_file = "pid""#, "pid_file"),
            (r#"mass_failure_timeout = "7m""#, "mass_failure_timeout"),
            ("provisional_catalog = false", "provisional_catalog"),
            ("auto_reload_config = true", "auto_reload_config"),
            (r#"restored_node_timeout = "7m""#, "restored_node_timeout"),
            (r#"federation { max_stale = "7m" }"#, "federation.max_stale"),
            (r#"http_config { idle_timeout = "7m" }"#, "http_config.idle_timeout"),
            (r#"domain = "example""#, "domain"),
            (r#"retry_join = ["a"]"#, "retry_join"),
            (r#"tagged_addresses { a = "192.0.2.1" }"#, "tagged_addresses"),
            ("ports { https = 8501 }", "ports.https"),
        ] {
            let mut settings = read("");
            assert_eq!(reload(&mut settings, text), [key]);
            assert_eq!(reload(&mut settings, text), [key]);
            assert!(reload(&mut settings, "").is_empty(), "{text}");
            assert_eq!(reload(&mut read(text), ""), [key]);
        }
    }

    #[test]
    fn applied_keys_and_explicit_defaults_are_not_reported() {
        for text in [
            r#"log_level = "warn" acl { tokens { agent = "a" } }"#,
            r#"dns_config { soa { min_ttl = 3 } } service { name = "web" }"#,
            "leave_on_terminate = true",
            "server = false retry_join = [] ports { http = 8500 }",
        ] {
            assert_eq!(reload(&mut read(""), text), Vec::<String>::new(), "{text}");
        }
    }

    #[test]
    fn a_reported_key_has_no_partial_effect() {
        let mut settings = read("server = true");
        reload(&mut settings, r#"domain = "example" translate_wan_addrs = true"#);
        assert_eq!(settings.dns.zone.domain.to_string(), "consul.");
        assert!(!settings.dns.translate_wan_addrs && settings.cluster.is_server());
    }

    #[test]
    fn reloadable_keys_exist() {
        let keys = Settings::describe_keys();
        for entry in RELOADABLE_KEYS.split(' ') {
            assert!(keys.iter().any(|[key, ..]| covers(entry, key)), "{entry}");
        }
    }
}
