//! Consul security settings that Tribune cannot enforce. They fail startup, because an operator who missed a warning
//! would rely on a protection that does not exist.

use serde_json::Value;

use super::Config;

/// Whether a value turns the protection on.
type EnablesProtection = fn(&Value) -> bool;

const IS_TRUE: EnablesProtection = |value| *value == true;
const IS_NAMED: EnablesProtection = |value| *value != "" && *value != "default";
const HAS_ENTRIES: EnablesProtection = |value| value.to_string().contains(':');

const SEPARATE: &str = "all agents share one pool and one catalog; use separate datacenters or serf_lan_allowed_cidrs";
const CONFIGURE: &str = "the agent would not receive its security settings; configure acl, encrypt and TLS directly";
const NO_INTENTIONS: &str = "there is no service mesh, so no connection would be denied";

/// Each key, with what the operator must know before removing it.
const UNENFORCED_KEYS: &[(&str, EnablesProtection, &str)] = &[
    ("acl.msp_disable_bootstrap", IS_TRUE, "set acl.tokens.initial_management, which rules out a later bootstrap"),
    ("audit.enabled", IS_TRUE, "no audit log is written"),
    ("auto_config.enabled", IS_TRUE, CONFIGURE),
    ("cloud.resource_id", IS_NAMED, CONFIGURE),
    ("config_entries.bootstrap", |value| value.to_string().contains("\"service-intentions\""), NO_INTENTIONS),
    ("default_intention_policy", |value| *value == "deny", NO_INTENTIONS),
    ("partition", IS_NAMED, SEPARATE),
    ("segment", IS_NAMED, SEPARATE),
    ("segments", HAS_ENTRIES, SEPARATE),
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
                self.refuse(key, &format!("cannot be enforced by this version, remove it: {advice}"));
            }
        }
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
