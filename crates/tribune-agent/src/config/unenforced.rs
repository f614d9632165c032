//! Consul's settings for security and consistency that Tribune cannot enforce. They fail startup, because an operator
//! who missed a warning would rely on a protection that does not exist.

use std::time::Duration;

use serde_json::Value;

use super::Config;
use super::settings::Settings;

/// Whether a value turns the protection on.
type EnablesProtection = fn(&Value) -> bool;

const IS_TRUE: EnablesProtection = |value| *value == true;
const IS_FALSE: EnablesProtection = |value| *value == false;
const IS_NAMED: EnablesProtection = |value| *value != "" && *value != "default";
const HAS_ENTRIES: EnablesProtection = |value| value.to_string().contains(':');

const SEPARATE: &str = "all agents share one pool and one catalog; use separate datacenters or serf_lan_allowed_cidrs";
const CONFIGURE: &str = "the agent would not receive its security settings; configure acl, encrypt and TLS directly";
const NO_INTENTIONS: &str = "there is no service mesh, so no connection would be denied";

/// The fixed limit of a request body.
const BODY_BYTES_MAX: u64 = 1 << 20;

/// Each key, with what the operator must know before removing it.
const UNENFORCED_KEYS: &[(&str, EnablesProtection, &str)] = &[
    ("acl.msp_disable_bootstrap", IS_TRUE, "set acl.tokens.initial_management, which rules out a later bootstrap"),
    ("audit.enabled", IS_TRUE, "no audit log is written"),
    ("auto_config.enabled", IS_TRUE, CONFIGURE),
    ("cloud.resource_id", IS_NAMED, CONFIGURE),
    ("config_entries.bootstrap", |value| value.to_string().contains("\"service-intentions\""), NO_INTENTIONS),
    ("default_intention_policy", |value| *value == "deny", NO_INTENTIONS),
    ("dns_config.allow_stale", IS_FALSE, "any server answers DNS queries; dns_config.max_stale limits its lag"),
    (
        "limits.http_max_request_body_size",
        |value| value.as_u64().is_some_and(|bytes| (1..BODY_BYTES_MAX).contains(&bytes)),
        "request bodies are limited to 1 MiB",
    ),
    ("partition", IS_NAMED, SEPARATE),
    ("segment", IS_NAMED, SEPARATE),
    ("segments", HAS_ENTRIES, SEPARATE),
];

/// Keys that limit a time, each with the longest value that counts as a limit. Operators set `server_rejoin_age_max`
/// above Consul's default of a week only to turn that check off.
const UNENFORCED_TIME_LIMITS: &[(&str, Duration, &str)] = &[
    ("dns_config.cache_max_age", Duration::MAX, "dns_config.max_stale limits the age of cached answers"),
    ("http_config.read_timeout", Duration::MAX, "a request body must grow by 64 kB in 10s, however long it takes"),
    ("http_config.write_timeout", Duration::MAX, "max_query_time limits waits, and a client may stop reading for 30s"),
    ("server_rejoin_age_max", Duration::from_hours(7 * 24), "a server rejoins its own cluster after any absence"),
];

impl Config {
    /// Rejects every protection that is enabled but would not be enforced.
    pub(crate) fn refuse_unenforced(&mut self) {
        for (key, enables_protection, advice) in UNENFORCED_KEYS {
            let values = self.find(key).into_iter().map(|node| match node.to_json() {
                // JSON that was converted from HCL wraps values in lists.
                Value::Array(mut items) if items.len() == 1 => items.remove(0),
                value => value,
            });
            let requests: Vec<bool> = values.map(|value| enables_protection(&value)).collect();
            // These keys are merged across files. For other keys the last file wins.
            let is_merged = ["config_entries.bootstrap", "segments"].contains(key);
            if requests.last() == Some(&true) || (is_merged && requests.contains(&true)) {
                self.refuse_protection(key, advice);
            }
        }
        for (key, longest, advice) in UNENFORCED_TIME_LIMITS {
            if self.peek::<Duration>(key).is_some_and(|limit| !limit.is_zero() && limit <= *longest) {
                self.refuse_protection(key, advice);
            }
        }
    }

    /// Rejects the key with which Consul protects its xDS port, if an xDS port of this agent asks for no certificate.
    pub(crate) fn refuse_unverified_xds(&mut self, settings: &Settings) {
        const KEY: &str = "tls.grpc.verify_incoming";
        let network = &settings.network;
        let serves_plaintext = !network.xds.is_empty() && !network.is_xds_optional;
        let serves_unverified = !network.xds_tls.is_empty() && !settings.tls.verify_incoming_https;
        if self.peek(KEY) == Some(true) && (serves_plaintext || serves_unverified) {
            self.refuse_protection(KEY, "serve xDS only on ports.xds_tls, and set tls.https.verify_incoming");
        }
    }

    fn refuse_protection(&mut self, key: &str, advice: &str) {
        self.refuse(key, &format!("cannot be enforced by this version, remove it: {advice}"));
    }
}

#[cfg(test)]
mod tests {
    use crate::config::settings::Settings;
    use crate::config::{ConfigSource, ConfigSources};

    #[test]
    fn unenforced_security_setting_prevents_startup_only_if_enabled() {
        let read = |text: String| {
            let files = vec![ConfigSource::Fragment(text)];
            Settings::read(&ConfigSources { files, is_dev: true, ..ConfigSources::default() }).map(drop)
        };
        for (text, on, off) in [
            ("acl { msp_disable_bootstrap = @ }", "true", "false"),
            ("audit { enabled = @ }", "true", "false"),
            ("auto_config { enabled = @ }", "true", "false"),
            ("cloud { resource_id = @ }", r#""a""#, r#""""#),
            ("config_entries { bootstrap = [{ Kind = @ }] }", r#""service-intentions""#, r#""proxy-defaults""#),
            ("default_intention_policy = @", r#""deny""#, r#""allow""#),
            ("dns_config { allow_stale = @ }", "false", "true"),
            ("dns_config { cache_max_age = @ }", r#""10s""#, r#""0s""#),
            ("http_config { read_timeout = @ }", r#""10s""#, r#""0s""#),
            ("http_config { write_timeout = @ }", r#""10s""#, r#""0s""#),
            ("limits { http_max_request_body_size = @ }", "1024", "2000000"),
            ("server_rejoin_age_max = @", r#""168h""#, r#""8760h""#),
            ("tls { grpc { verify_incoming = true } } ports { xds = @ }", "8504", "-1"),
            ("partition = @", r#""team""#, r#""default""#),
            ("segment = @", r#""alpha""#, r#""""#),
            ("segments = @", r#"[{ name = "alpha" }]"#, "[]"),
        ] {
            let refused = read(text.replace('@', on)).unwrap_err().to_string();
            assert!(refused.contains("cannot be enforced"), "{text}: {refused}");
            read(text.replace('@', off)).unwrap();
        }

        let entry =
            |kind| ConfigSource::Fragment(format!(r#"config_entries {{ bootstrap = [{{ Kind = "{kind}" }}] }}"#));
        let files = vec![entry("service-intentions"), entry("proxy-defaults")];
        assert!(Settings::read(&ConfigSources { files, is_dev: true, ..ConfigSources::default() }).is_err());
    }
}
