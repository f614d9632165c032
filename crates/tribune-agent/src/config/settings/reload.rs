//! Defines which settings a reload applies. The decision is made per group of settings, not per key.

use std::time::SystemTime;

use super::Settings;
use crate::config::Config;

/// Returns the current time if later changes to files are to be applied automatically.
pub(super) fn resolve_auto_reload(config: &mut Config) -> Option<SystemTime> {
    let description = "reload when a configuration file, a certificate or a key changes";
    config.get("auto_reload_config", false, description).then(SystemTime::now)
}

impl Settings {
    /// Applies the reloadable settings of `new`. Returns the names of other changed settings, which need a restart.
    pub(crate) fn apply_reloadable(&mut self, new: Self) -> Vec<&'static str> {
        let unapplied = self.keys_needing_restart(&new);
        self.identity.meta = new.identity.meta;
        self.identity.locality = new.identity.locality;
        self.acl.tokens = new.acl.tokens;
        self.http = new.http;
        self.ui_session_ttl = new.ui_session_ttl;
        self.api = new.api;
        self.entry = new.entry;
        self.rates = new.rates;
        self.dns = new.dns;
        self.named_recursors = new.named_recursors;

        // Restore the fields derived from settings that need a restart.
        self.api.name.clone_from(&self.datacenter);
        self.api.requires_key_list = self.acl.enabled && self.acl.requires_key_list;
        self.dns.zone.datacenter.clone_from(&self.datacenter);
        self.dns.zone.node = Some(self.identity.name.folded());
        if self.tls.changes_files_only(&new.tls) {
            self.tls = new.tls;
        }

        self.telemetry = new.telemetry;
        self.logging.level = new.logging.level;
        self.definitions = new.definitions;
        self.watches = new.watches;
        self.left_out = new.left_out;
        self.leaving = new.leaving;
        unapplied
    }

    fn keys_needing_restart(&self, new: &Self) -> Vec<&'static str> {
        let pairs = [
            ("node_name", self.identity.name != new.identity.name),
            ("node_id", self.identity.id != new.identity.id),
            ("datacenter", self.datacenter != new.datacenter),
            ("data_dir", self.data_dir != new.data_dir),
            ("addresses and ports", self.network != new.network),
            (
                "connection and handshake limits",
                (&self.client_limits, &self.node_limits) != (&new.client_limits, &new.node_limits),
            ),
            ("cluster settings: server, joining, bootstrap, encrypt", self.cluster != new.cluster),
            ("TLS settings, except certificate files", !self.tls.changes_files_only(&new.tls)),
            ("config_entries", self.config_entries != new.config_entries),
            ("federation settings", self.federation.needs_restart_for(&new.federation)),
            ("takeover", self.takeover != new.takeover),
            ("autopilot", self.autopilot != new.autopilot),
            ("primary_datacenter", self.primary_datacenter != new.primary_datacenter),
            ("ACL settings, except acl.tokens", !self.acl.differs_in_tokens_only(&new.acl)),
            ("check settings", self.checks != new.checks),
            ("alerts", self.alerts != new.alerts),
            ("raft settings", self.raft != new.raft),
            ("ui_config.enabled and content_path", self.ui_path != new.ui_path),
            ("auto_reload_config", self.auto_reload_since.is_some() != new.auto_reload_since.is_some()),
            ("pid_file", self.pid_file != new.pid_file),
            ("mass_failure_timeout", self.mass_failure_timeout != new.mass_failure_timeout),
            ("provisional_catalog", self.provisional_catalog != new.provisional_catalog),
            ("restored_node_timeout", self.restored_node_timeout != new.restored_node_timeout),
            ("log_json and log_file", (self.logging.form, &self.logging.file) != (new.logging.form, &new.logging.file)),
            ("enable_syslog and syslog_facility", self.logging.syslog != new.logging.syslog),
        ];
        pairs.into_iter().filter(|(_, differs)| *differs).map(|(key, _)| key).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigSource, ConfigSources};

    #[test]
    fn a_change_that_is_not_applied_is_reported() {
        let read = |text: &str| {
            let sources = ConfigSources { files: vec![ConfigSource::Fragment(text.into())], ..Default::default() };
            Settings::read_keys_only(&sources).unwrap().0
        };
        for text in [
            "ui_config { enabled = true }",
            r#"pid_file = "pid""#,
            r#"mass_failure_timeout = "7m""#,
            "provisional_catalog = false",
            "auto_reload_config = true",
            r#"restored_node_timeout = "7m""#,
        ] {
            assert_eq!(read("").apply_reloadable(read(text)).len(), 1, "{text}");
        }
    }
}
