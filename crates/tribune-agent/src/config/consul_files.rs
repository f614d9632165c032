//! Consul's own configuration, as a host that was set up with `-from-consul` reads it (`takeover.config`).
//!
//! Both agents follow the same files during a migration, so that a changed service needs one edit. Tribune's cluster is
//! a separate one with its own trust, so it leaves out every key about Consul's.

use tribune_api::hcl::{ConfigNode, ConfigValue};

use super::sources::nest_at_path;

/// The key that names Consul's files and directories.
pub(crate) const CONSUL_CONFIG_KEY: &str = "takeover.config";

/// The key that gets Consul's agent token, which Tribune uses only there.
pub(crate) const CONSUL_AGENT_TOKEN_KEY: &str = "takeover.agent_token";

/// Space-separated keys and sections. The setup writes those that still matter to files of its own.
const KEYS_OF_CONSUL: [&str; 6] = [
    // The identity, with which the host has enrolled.
    "datacenter primary_datacenter acl_datacenter domain server node_name data_dir",
    // How Consul's cluster forms. An agent that leaves at a restart would also lose its sessions.
    "bootstrap bootstrap_expect retry_join retry_join_wan start_join start_join_wan retry_max retry_max_wan \
     primary_gateways rejoin_after_leave leave_on_terminate skip_leave_on_interrupt server_rejoin_age_max",
    // How its nodes trust each other.
    "encrypt encrypt_verify_incoming encrypt_verify_outgoing disable_keyring_file auto_encrypt.tls \
     auto_encrypt.allow_tls tls ca_file ca_path cert_file key_file verify_incoming verify_incoming_rpc \
     verify_incoming_https verify_outgoing verify_server_hostname tls_min_version tls_cipher_suites \
     tls_prefer_server_cipher_suites",
    // An enrolled host always has ACLs, and a token of its own.
    "acl.enabled acl.default_policy acl_default_policy acl.enable_token_persistence acl.tokens.agent acl_agent_token \
     acl.tokens.initial_management acl.tokens.master acl_master_token",
    // What two processes cannot share.
    "ports pid_file log_file log_rotate_bytes log_rotate_duration log_rotate_max_files",
    // Consul has no such keys, so its files must not change how this agent treats it.
    "takeover operator_socket",
];

/// The keys that only the migration needs. The token has `acl:write`, and datacenters now replicate without one.
const KEYS_OF_MIGRATION: &str = "acl.tokens.replication acl_replication_token";

/// Returns one of Consul's files without the keys about Consul's cluster.
pub(crate) fn without_cluster_keys(mut file: ConfigNode) -> ConfigNode {
    let keys: Vec<_> = KEYS_OF_CONSUL.iter().flat_map(|group| group.split(' ')).collect();
    remove_keys(&mut file, "", &keys);
    file
}

/// Returns what this agent reads of one of Consul's files. Consul runs its watches, so each handler would run twice.
pub(super) fn shared_keys(file: ConfigNode) -> ConfigNode {
    let mut file = without_cluster_keys(file);
    remove_keys(&mut file, "", &["watches"]);
    file
}

/// Returns a source that sets [`CONSUL_AGENT_TOKEN_KEY`], if one of Consul's files has an agent token.
pub(super) fn agent_token_source(file: &ConfigNode) -> Option<ConfigNode> {
    let token = file.find("acl.tokens.agent").pop().or_else(|| file.find("acl_agent_token").pop())?;
    Some(nest_at_path(CONSUL_AGENT_TOKEN_KEY, token.clone()))
}

/// Returns what a host keeps of one of Consul's files after the migration.
pub(crate) fn lasting_keys(file: ConfigNode) -> ConfigNode {
    let mut file = without_cluster_keys(file);
    remove_keys(&mut file, "", &Vec::from_iter(KEYS_OF_MIGRATION.split(' ')));
    file
}

/// `section` is the block's path with a trailing dot, or empty. Sections that end up empty are removed too.
fn remove_keys(block: &mut ConfigNode, section: &str, keys: &[&str]) {
    match &mut block.value {
        ConfigValue::List(items) => items.iter_mut().for_each(|item| remove_keys(item, section, keys)),
        ConfigValue::Map(entries) => entries.retain_mut(|(name, node)| {
            let path = format!("{section}{}", name.to_ascii_lowercase());
            if keys.contains(&path.as_str()) {
                return false;
            }
            let inner = format!("{path}.");
            if !keys.iter().any(|key| key.starts_with(&inner)) {
                return true;
            }
            remove_keys(node, &inner, keys);
            node.value.block_entries().is_none_or(|entries| !entries.is_empty())
        }),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tribune_api::hcl::{ConfigFormat, parse};

    use super::*;
    use crate::config::ConfigSources;
    use crate::config::settings::Settings;

    #[test]
    fn keys_are_removed_in_every_spelling() {
        for text in [
            r#"Encrypt = "a" ui = true acl { enabled = true Tokens { agent = "a" default = "d" } } tls { x = 1 }"#,
            r#"{"ui": true, "acl.enabled": true, "acl": [{"tokens": [{"master": "m"}]}], "acl": {"Tokens": {"default": "d"}}}"#,
        ] {
            let kept = without_cluster_keys(parse(text, "test", ConfigFormat::Hcl).unwrap());
            assert_eq!(kept.to_json(), json!({"ui": true, "acl": {"Tokens": {"default": "d"}}}), "{text}");
        }
    }

    #[test]
    fn replication_token_ends_with_the_migration_and_watches_begin() {
        let text = r#"acl { tokens { replication = "r" } } watches = [{ type = "nodes" }]"#;
        let file = parse(text, "test", ConfigFormat::Hcl).unwrap();
        assert_eq!(shared_keys(file.clone()).to_json(), json!({"acl": {"tokens": {"replication": "r"}}}));
        assert_eq!(lasting_keys(file).to_json(), json!({"watches": [{"type": "nodes"}]}));
    }

    #[test]
    fn every_listed_key_exists() {
        let mut config = ConfigSources::default().read();
        Settings::resolve(&mut config);
        for key in KEYS_OF_CONSUL.iter().chain([&KEYS_OF_MIGRATION]).flat_map(|group| group.split(' ')) {
            let section = format!("{key}.");
            assert!(config.keys.keys().any(|known| known == key || known.starts_with(&section)), "{key}");
        }
    }
}
