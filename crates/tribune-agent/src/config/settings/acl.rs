//! ACL settings: whether ACLs are enabled, the default policy, and the agent's tokens.

use std::path::PathBuf;
use std::time::Duration;

use tribune_client::AgentAddress;
use tribune_core::acl::{DefaultPolicy, POD_TOKEN_FILE, TokenSecret, is_identity_name};
use tribune_rpc::DownPolicy;

use super::{AgentTokenPurpose, AgentTokenSet};
use crate::config::{Config, SecretText};

/// The ACL settings of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct AclSettings {
    /// Whether requests are authorized at all.
    pub enabled: bool,
    /// The decision when no rule matches.
    pub default_policy: DefaultPolicy,
    /// The policy that a client agent applies while no server is reachable.
    pub down_policy: DownPolicy,
    /// How long a client agent caches a resolved token.
    pub token_ttl: Duration,
    /// Whether listing keys requires `list` access.
    pub requires_key_list: bool,
    /// Whether tokens that are set through the API survive a restart.
    pub persists_tokens: bool,
    /// Whether an enrolled host without a DNS token uses its own, instead of the default token.
    pub uses_host_token_for_dns: bool,
    /// Whether global tokens are replicated from the primary datacenter.
    pub replicates_tokens: bool,
    /// Secret of the management token that the leader creates if ACLs are not bootstrapped yet.
    pub initial_management: Option<TokenSecret>,
    /// The tokens of this agent.
    pub tokens: AgentTokenSet,
    /// How the agent obtains a token from an auth method.
    pub login: Option<LoginSettings>,
    /// The ACL objects that the leader maintains for the Helm chart.
    pub kubernetes: Option<KubernetesAclSettings>,
}

/// The settings of `acl.login`.
#[derive(Debug, Clone, PartialEq)]
pub struct LoginSettings {
    /// The auth method.
    pub method: String,
    /// The file with the credential, which is read again for each login.
    pub bearer_token_file: PathBuf,
    /// The HTTPS address of the servers, or `None` to log in through this agent.
    pub address: Option<AgentAddress>,
}

/// The settings of `acl.kubernetes`. A service account is a namespace and a name.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct KubernetesAclSettings {
    /// The service account of client agents.
    pub agent_account: Option<(String, String)>,
    /// The service account of the sync.
    pub sync_account: Option<(String, String)>,
    /// The node that the sync writes.
    pub sync_node: String,
    /// The secret of the DNS token.
    pub dns_token: Option<TokenSecret>,
}

/// Deprecated keys and their replacements.
const DEPRECATED_KEYS: [(&str, &str); 12] = [
    ("acl_default_policy", "acl.default_policy"),
    ("acl_down_policy", "acl.down_policy"),
    ("acl_ttl", "acl.token_ttl"),
    ("acl_token", "acl.tokens.default"),
    ("acl_agent_token", "acl.tokens.agent"),
    ("acl_agent_master_token", "acl.tokens.agent_recovery"),
    ("acl_master_token", "acl.tokens.initial_management"),
    ("acl_replication_token", "acl.tokens.replication"),
    ("enable_acl_replication", "acl.enable_token_replication"),
    ("acl_enable_key_list_policy", "acl.enable_key_list_policy"),
    ("acl.tokens.agent_master", "acl.tokens.agent_recovery"),
    ("acl.tokens.master", "acl.tokens.initial_management"),
];

pub(super) fn resolve_acl(config: &mut Config) -> AclSettings {
    for (old, key) in DEPRECATED_KEYS {
        config.replace_deprecated(old, key);
    }
    // Setting the legacy `acl_datacenter` key implies that ACLs are enabled.
    let enabled = config.is_written("acl_datacenter");
    let description = "authorize every request by its token; must be the same on all agents of a datacenter";
    let enabled = config.get("acl.enabled", enabled, description);
    let description = "decision when no rule matches: `allow` or `deny`";
    let default_policies = [DefaultPolicy::Allow, DefaultPolicy::Deny];
    let default_policy =
        read_policy(config, "acl.default_policy", "default", description, default_policies, DefaultPolicy::as_str);
    let description =
        "policy on a client agent while no server is reachable: `extend-cache`, `async-cache`, `deny` or `allow`";
    let down_policy = read_policy(config, "acl.down_policy", "down", description, DownPolicy::ALL, DownPolicy::as_str);
    let description = "how long a client agent uses a token without a server before `acl.down_policy` applies";
    let token_ttl = config.get("acl.token_ttl", Duration::from_secs(30), description);
    let description = "lowers `acl.token_ttl`, because policies and roles are cached together with their tokens";
    let others = ["acl.policy_ttl", "acl.role_ttl"].map(|key| config.get(key, None::<Duration>, description));
    let token_ttl = others.into_iter().flatten().fold(token_ttl, Duration::min);

    let description = "require `list` access on a prefix to list its keys";
    let requires_key_list = config.get("acl.enable_key_list_policy", false, description);
    if !enabled {
        for (key, restricts) in [
            ("acl.default_policy", default_policy == DefaultPolicy::Deny),
            ("acl.down_policy", down_policy == DownPolicy::Deny),
            ("acl.enable_key_list_policy", requires_key_list),
        ] {
            if restricts {
                report_unenforced(config, key);
            }
        }
    }

    let description = "keep the tokens that are set through the API in the data directory";
    let persists_tokens = config.get("acl.enable_token_persistence", true, description);
    let description = "on an enrolled host without `acl.tokens.dns`, DNS shows the whole catalog; if false, it shows \
                       what the default token may read, as in Consul";
    let uses_host_token_for_dns = config.get("acl.enable_host_token_for_dns", true, description);
    let description = "no effect: global tokens are always replicated from the primary datacenter";
    let replicates_tokens = config.get("acl.enable_token_replication", false, description);
    let description = "secret of the management token that the first leader creates";
    let initial_management = read_token(config, "acl.tokens.initial_management", description);
    let mut tokens = AgentTokenSet::default();
    for kind in AgentTokenPurpose::ALL {
        tokens.set(kind, read_token(config, kind.key(), kind.description()));
    }
    // A key is known only if it is read, so these are read even without ACLs.
    let login = resolve_login(config);

    AclSettings {
        enabled,
        default_policy,
        down_policy,
        token_ttl,
        requires_key_list,
        persists_tokens,
        uses_host_token_for_dns,
        replicates_tokens,
        initial_management,
        login: if enabled { login } else { None },
        kubernetes: resolve_kubernetes(config, &tokens),
        tokens,
    }
}

/// Reports a restriction in a configuration without ACLs. Only an operator who has turned them off knows that.
fn report_unenforced(config: &mut Config, key: &str) {
    if config.peek("acl.enabled") == Some(false) {
        config.warn(key, "denies nothing, because acl.enabled is false");
    } else {
        config.refuse(key, "denies nothing while ACLs are disabled: set acl.enabled = true, or remove it");
    }
}

fn resolve_login(config: &mut Config) -> Option<LoginSettings> {
    let description = "auth method from which the agent obtains its agent and DNS token";
    let method = config.get("acl.login.method", String::new(), description);
    let description = "file with the credential for the login";
    let bearer_token_file = config.get("acl.login.bearer_token_file", POD_TOKEN_FILE.to_owned(), description).into();
    let description = "https:// address of the servers, for an agent that needs the token to get its certificate";
    let address = config.get("acl.login.address", None::<String>, description).and_then(|text| {
        let address = if text.starts_with("https://") { text.parse().ok() } else { None };
        if address.is_none() {
            config.refuse("acl.login.address", "must be an address such as https://tribune.example.com:8501");
        }
        address
    });
    (!method.is_empty()).then_some(LoginSettings { method, bearer_token_file, address })
}

fn resolve_kubernetes(config: &mut Config, tokens: &AgentTokenSet) -> Option<KubernetesAclSettings> {
    let description = "have the leader maintain the auth method `kubernetes`, its policy and the DNS token; a new \
                       secondary also creates `acl.tokens.initial_management`, as a local token";
    let is_enabled = config.get("acl.kubernetes.enabled", false, description);
    let description = "`NAMESPACE/NAME` of the service account with which client agents log in";
    let agent_account = read_account(config, "acl.kubernetes.agent_account", description);
    let description = "`NAMESPACE/NAME` of the service account with which the sync logs in";
    let sync_account = read_account(config, "acl.kubernetes.sync_account", description);
    let sync_node = config.get("acl.kubernetes.sync_node", String::new(), "node that the sync may write");
    if sync_account.is_some() && !is_identity_name(&sync_node) {
        config.refuse("acl.kubernetes.sync_node", "must be a node name that contains only a-z, 0-9, _ and -");
    }
    let dns_token = tokens.get(AgentTokenPurpose::Dns).cloned();
    is_enabled.then_some(KubernetesAclSettings { agent_account, sync_account, sync_node, dns_token })
}

fn read_account(config: &mut Config, key: &str, description: &'static str) -> Option<(String, String)> {
    let text = config.get(key, None::<String>, description)?;
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
    let account = text.split_once('/').filter(|(namespace, name)| is_name(namespace) && is_name(name));
    if account.is_none() {
        config.refuse(key, &format!("must be NAMESPACE/NAME, not {text:?}"));
    }
    account.map(|(namespace, name)| (namespace.to_owned(), name.to_owned()))
}

/// Reads a key that accepts one of the `known` policies. The first is the default.
fn read_policy<T: Copy, const N: usize>(
    config: &mut Config,
    key: &str,
    name: &str,
    description: &'static str,
    known: [T; N],
    word: fn(T) -> &'static str,
) -> T {
    let written = config.get(key, word(known[0]).to_owned(), description);
    known.into_iter().find(|policy| word(*policy) == written).unwrap_or_else(|| {
        let words: Vec<&str> = known.into_iter().map(word).collect();
        config
            .refuse(key, &format!("is invalid: Unsupported {name} ACL policy: {written}; use {}", words.join(" or ")));
        known[0]
    })
}

pub(super) fn read_token(config: &mut Config, key: &str, description: &'static str) -> Option<TokenSecret> {
    let SecretText(text) = config.get(key, SecretText::default(), description);
    (!text.is_empty()).then(|| TokenSecret::new(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::Settings;
    use crate::config::{ConfigError, ConfigSource, ConfigSources};

    fn resolve(text: &str) -> Result<(AclSettings, Vec<String>), ConfigError> {
        let files = vec![ConfigSource::Fragment(format!("node_name = \"one\" {text}"))];
        let read = Settings::read(&ConfigSources { files, is_dev: true, ..ConfigSources::default() });
        read.map(|(settings, warnings)| (settings.acl, warnings.into_iter().map(|warning| warning.text).collect()))
    }

    #[test]
    fn acls_are_disabled_by_default() {
        let (acl, warnings) = resolve("").unwrap();
        assert!(!acl.enabled && warnings.is_empty());
        assert!(resolve("acl_datacenter = \"dc1\"").unwrap().0.enabled);
        assert!(!resolve("acl_datacenter = \"dc1\" acl { enabled = false }").unwrap().0.enabled);
    }

    #[test]
    fn a_restriction_needs_acls_unless_they_were_turned_off() {
        for text in [
            r#"acl { default_policy = "deny" }"#,
            r#"acl_default_policy = "deny""#,
            r#"acl { down_policy = "deny" }"#,
            "acl { enable_key_list_policy = true }",
        ] {
            let refused = resolve(text).unwrap_err().to_string();
            assert!(refused.contains("set acl.enabled = true"), "{text}: {refused}");
            resolve(&format!("{text} acl {{ enabled = true }}")).unwrap();
            let (_, warnings) = resolve(&format!("{text} acl {{ enabled = false }}")).unwrap();
            assert!(warnings.iter().any(|warning| warning.contains("denies nothing")), "{text}: {warnings:?}");
        }
    }

    #[test]
    fn deprecated_keys_apply_unless_their_replacements_are_set() {
        let (old, warnings) = resolve("acl_master_token = \"m\" acl_ttl = \"5s\" acl_down_policy = \"allow\"").unwrap();
        let (new, none) =
            resolve("acl { token_ttl = \"5s\" down_policy = \"allow\" tokens { initial_management = \"m\" } }")
                .unwrap();
        assert_eq!((old, none), (new, Vec::new()));
        assert_eq!(warnings.len(), 3, "{warnings:?}");
        let (both, _) =
            resolve("acl { enabled = true default_policy = \"deny\" } acl_default_policy = \"allow\"").unwrap();
        assert_eq!(both.default_policy, DefaultPolicy::Deny);
    }

    #[test]
    fn the_shortest_ttl_limits_the_token_cache() {
        let (acl, _) = resolve("acl { token_ttl = \"1h\" policy_ttl = \"5s\" role_ttl = \"9s\" }").unwrap();
        assert_eq!(acl.token_ttl, Duration::from_secs(5));
    }

    #[test]
    fn invalid_acl_settings_are_rejected() {
        for (text, reason) in [
            ("default_policy = \"maybe\"", "Unsupported default ACL policy: maybe; use allow or deny"),
            ("down_policy = \"maybe\"", "Unsupported down ACL policy: maybe"),
            ("token_ttl = \"soon\"", "acl.token_ttl must be a duration"),
            ("bogus = 1", "unknown key \"acl.bogus\""),
            ("tokens { agent = 7 }", "acl.tokens.agent must be a string, not a number"),
        ] {
            let refused = resolve(&format!("acl {{ {text} }}")).unwrap_err().to_string();
            assert!(refused.contains(reason), "{refused}");
        }
    }

    #[test]
    fn tokens_are_redacted() {
        let (acl, _) = resolve("acl { tokens { default = \"s3cret\" master = \"s3cret\" } }").unwrap();
        assert!(acl.initial_management.is_some() && !format!("{acl:?}").contains("s3cret"));
    }
}
