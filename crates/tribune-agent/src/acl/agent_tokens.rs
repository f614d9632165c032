//! The agent's own ACL tokens. A token that is set through the API overrides the configured one, until another is
//! configured. It is persisted in the data directory, unless `acl.enable_token_persistence` is off.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::info;
use tribune_core::acl::TokenSecret;

use crate::config::settings::{AgentTokenPurpose, AgentTokenSet, Settings};
use crate::data_dir::{AGENT_TOKENS_FILE, write_atomically};

/// The key in that file that holds the checksum of the others. Consul ignores it.
const CHECKSUM_KEY: &str = "checksum";

/// Precedes a token's name in the key that has the checksum of the configured token that it overrides.
const OVERRIDES_PREFIX: &str = "overrides.";

/// Accessible only to the agent's user.
const FILE_MODE: u32 = 0o600;

/// The effective tokens, which can change at runtime.
pub(crate) struct AgentTokenStore {
    in_force: ArcSwap<AgentTokenSet>,
    sources: Mutex<TokenSources>,
    /// File that persists tokens set through the API. `None` if persistence is disabled.
    file: Option<PathBuf>,
    changed: watch::Sender<()>,
    /// The token that an enrolled host derives from its key.
    host: Option<TokenSecret>,
    /// The agent token that Consul's agent has persisted, if this host is enrolled and so does not adopt it.
    of_consul_agent: Mutex<Option<TokenSecret>>,
}

struct TokenSources {
    configured: AgentTokenSet,
    /// Set through the API; `None` for one that was removed.
    set: BTreeMap<AgentTokenPurpose, Option<TokenSecret>>,
    /// The token from `acl.login`, and whether there will be one.
    login: Option<TokenSecret>,
    logs_in: bool,
    /// Whether that token also serves DNS.
    login_serves_dns: bool,
}

/// A token in the file.
struct PersistedToken {
    secret: TokenSecret,
    /// The checksum of the token that was configured when it was written, or empty if there was none. Consul's files
    /// do not have it.
    overrides: Option<String>,
}

impl PersistedToken {
    /// Returns whether `configured` was put into the configuration after this token was written.
    fn is_superseded_by(&self, configured: &TokenSecret) -> bool {
        self.overrides.as_ref().is_some_and(|overridden| *overridden != token_checksum(configured))
    }
}

impl TokenSources {
    fn merge(&self) -> AgentTokenSet {
        let mut merged = self.configured.clone();
        for (kind, secret) in &self.set {
            merged.set(*kind, secret.clone());
        }
        // Never the default token, which would give the agent's permissions to every caller without a token.
        let dns = self.login_serves_dns.then_some(AgentTokenPurpose::Dns);
        for kind in [AgentTokenPurpose::Agent].into_iter().chain(dns) {
            merged.set(kind, merged.get(kind).or(self.login.as_ref()).cloned());
        }
        merged
    }

    /// Serializes the contents of the token file.
    fn to_json(&self) -> anyhow::Result<String> {
        let mut written = BTreeMap::new();
        for (kind, secret) in &self.set {
            let Some(secret) = secret else { continue };
            written.insert(kind.name().to_owned(), secret.expose_secret().to_owned());
            let overridden = self.configured.get(*kind).map(token_checksum).unwrap_or_default();
            written.insert(format!("{OVERRIDES_PREFIX}{}", kind.name()), overridden);
        }
        written.insert(CHECKSUM_KEY.to_owned(), checksum(&written));
        Ok(serde_json::to_string(&written)?)
    }
}

impl AgentTokenStore {
    /// Loads the configured tokens and, if `data_dir` is given, the persisted ones. Fails if the file is unreadable:
    /// without those tokens, the servers would deny the agent, and the agent would serve callers that should be denied.
    pub(crate) fn open(configured: AgentTokenSet, data_dir: Option<&Path>) -> anyhow::Result<Self> {
        let file = data_dir.map(|dir| dir.join(AGENT_TOKENS_FILE));
        let advice = "failed to load the tokens set through the API (remove the file, restart, and set them again)";
        let persisted = file.as_deref().map(read_file).transpose().context(advice)?.unwrap_or_default();

        let mut set = BTreeMap::new();
        let mut is_file_outdated = false;
        for (kind, token) in persisted {
            match configured.get(kind) {
                Some(secret) if token.is_superseded_by(secret) => {
                    info!(token = kind.name(), "using the configured token, which is newer than the persisted one");
                    is_file_outdated = true;
                    continue;
                }
                Some(_) => info!(token = kind.name(), "using the persisted token instead of the configured one"),
                None => {}
            }
            set.insert(kind, Some(token.secret));
        }

        let sources = TokenSources { configured, set, login: None, logs_in: false, login_serves_dns: true };
        let store = Self {
            in_force: ArcSwap::from_pointee(sources.merge()),
            sources: Mutex::new(sources),
            file,
            changed: watch::Sender::new(()),
            host: None,
            of_consul_agent: Mutex::default(),
        };
        if is_file_outdated {
            store.persist(&store.sources.lock())?;
        }
        Ok(store)
    }

    /// Opens the store according to the node's settings. The token of its `host` is used like that of a login.
    pub(crate) fn with_settings(settings: &Settings, host: Option<TokenSecret>) -> anyhow::Result<Self> {
        let data_dir = if settings.acl.persists_tokens { settings.data_dir.as_deref() } else { None };
        let mut store = Self::open(settings.acl.tokens.clone(), data_dir)?;
        store.sources.get_mut().logs_in = settings.acl.login.is_some();
        if let Some(secret) = &host {
            store.sources.get_mut().login_serves_dns = settings.acl.uses_host_token_for_dns;
            store.set_login_token(secret.clone());
        }
        Ok(Self { host, ..store })
    }

    /// Returns whether the token for DNS and xDS is still to come from the first login. A lookup without it would
    /// wrongly find nothing.
    pub(crate) fn awaits_login(&self) -> bool {
        self.load().get(AgentTokenPurpose::Dns).is_none() && self.sources.lock().logs_in
    }

    /// Uses the token of a login as the agent and DNS token, unless those are set.
    pub(crate) fn set_login_token(&self, secret: TokenSecret) {
        let mut sources = self.sources.lock();
        sources.login = Some(secret);
        self.apply(&sources);
    }

    /// Returns the effective tokens.
    pub(crate) fn load(&self) -> Guard<Arc<AgentTokenSet>> {
        self.in_force.load()
    }

    /// Returns the secret of this host's operator. Servers accept it only if the host is enrolled.
    pub(crate) fn operator_secret(&self) -> Option<TokenSecret> {
        self.host.as_ref().or(self.load().get(AgentTokenPurpose::Agent)).map(TokenSecret::to_operator)
    }

    /// Returns the token of this host, if it is enrolled.
    pub(crate) fn host_secret(&self) -> Option<&TokenSecret> {
        self.host.as_ref()
    }

    /// Returns what stands for `secret` in a request to Consul, which knows neither this host nor its operator.
    pub(crate) fn in_consul(&self, secret: &TokenSecret) -> Option<TokenSecret> {
        if secret.is_of_host() { self.of_consul_agent.lock().clone() } else { Some(secret.clone()) }
    }

    /// Returns a receiver that is notified whenever a token changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Sets or removes a token, persisting it first if persistence is enabled. Blocks on disk I/O.
    pub(crate) fn set(&self, kind: AgentTokenPurpose, secret: Option<TokenSecret>) -> anyhow::Result<()> {
        let mut sources = self.sources.lock();
        let before = sources.set.insert(kind, secret);
        if let Err(error) = self.persist(&sources) {
            match before {
                Some(before) => sources.set.insert(kind, before),
                None => sources.set.remove(&kind),
            };
            return Err(error);
        }
        self.apply(&sources);
        info!(token = kind.name(), "Updated agent's ACL token");
        Ok(())
    }

    /// Sets the tokens that a Consul agent has persisted in `data_dir`. An enrolled host keeps its own in place of
    /// the agent token, which would outlive its expulsion. Blocks on disk I/O.
    pub(crate) fn adopt(&self, data_dir: &Path) -> anyhow::Result<()> {
        for (kind, token) in self.read_consul_file(data_dir)? {
            if self.file.is_some() && self.load().get(kind) != Some(&token.secret) {
                self.set(kind, Some(token.secret))?;
            }
        }
        Ok(())
    }

    /// Notes the agent token for [`Self::in_consul`] without adopting any, which an agent that starts after the switch
    /// must not. Blocks on disk I/O.
    pub(crate) fn note_consul_token(&self, data_dir: &Path) -> anyhow::Result<()> {
        self.read_consul_file(data_dir).map(drop)
    }

    /// Returns the tokens in Consul's file that this agent may adopt.
    fn read_consul_file(&self, data_dir: &Path) -> anyhow::Result<BTreeMap<AgentTokenPurpose, PersistedToken>> {
        let mut persisted = read_file(&data_dir.join(AGENT_TOKENS_FILE))?;
        if self.host.is_some() {
            *self.of_consul_agent.lock() = persisted.remove(&AgentTokenPurpose::Agent).map(|token| token.secret);
        }
        Ok(persisted)
    }

    /// Applies the tokens of a reloaded configuration. A new one replaces the token that was set through the API. Blocks
    /// on disk I/O.
    pub(crate) fn reconfigure(&self, configured: AgentTokenSet) -> anyhow::Result<()> {
        let mut sources = self.sources.lock();
        let previous = std::mem::replace(&mut sources.configured, configured.clone());
        let count_before = sources.set.len();
        // An operator may remove a token from the files because the API has replaced it.
        sources.set.retain(|kind, _| configured.get(*kind).is_none_or(|new| previous.get(*kind) == Some(new)));
        self.apply(&sources);
        if sources.set.len() < count_before {
            self.persist(&sources)?;
        }
        Ok(())
    }

    fn persist(&self, sources: &TokenSources) -> anyhow::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        write_atomically(file, sources.to_json()?, FILE_MODE)
    }

    fn apply(&self, sources: &TokenSources) {
        let merged = sources.merge();
        if **self.in_force.load() != merged {
            self.in_force.store(Arc::new(merged));
            self.changed.send_replace(());
        }
    }
}

fn checksum(tokens: &BTreeMap<String, String>) -> String {
    let text: String = tokens.iter().map(|(name, secret)| format!("{name}={secret}\n")).collect();
    format!("{:08x}", crc32fast::hash(text.as_bytes()))
}

fn token_checksum(secret: &TokenSecret) -> String {
    format!("{:08x}", crc32fast::hash(secret.expose_secret().as_bytes()))
}

fn read_file(file: &Path) -> anyhow::Result<BTreeMap<AgentTokenPurpose, PersistedToken>> {
    let text = match std::fs::read_to_string(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        read => read.with_context(|| format!("failed to read {}", file.display()))?,
    };
    // Omit the parse error, which may quote a secret.
    let mut written: BTreeMap<String, String> =
        serde_json::from_str(&text).map_err(|_| anyhow::anyhow!("{} is not a JSON map of strings", file.display()))?;
    // A file that was copied from Consul has no checksum.
    if written.remove(CHECKSUM_KEY).is_some_and(|stored| stored != checksum(&written)) {
        anyhow::bail!("{} is damaged: its checksum does not match", file.display());
    }

    let mut tokens = BTreeMap::new();
    for (name, secret) in &written {
        if let Some(kind) = AgentTokenPurpose::parse(name)
            && !secret.is_empty()
        {
            let overrides = written.get(&format!("{OVERRIDES_PREFIX}{name}")).cloned();
            tokens.insert(kind, PersistedToken { secret: TokenSecret::new(secret.as_str()), overrides });
        }
    }
    Ok(tokens)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::AgentTokenPurpose::{Agent, AgentRecovery, Default as ForRequests, Dns};
    use super::*;

    fn tokens(written: &[(AgentTokenPurpose, &str)]) -> AgentTokenSet {
        let mut tokens = AgentTokenSet::default();
        for (kind, secret) in written {
            tokens.set(*kind, Some(TokenSecret::new(*secret)));
        }
        tokens
    }

    fn in_use(store: &AgentTokenStore, kind: AgentTokenPurpose) -> String {
        store.load().for_use(kind).expose_secret().to_owned()
    }

    #[test]
    fn unset_tokens_fall_back_to_the_default_token() {
        let store = AgentTokenStore::open(tokens(&[(Agent, "a")]), None).unwrap();
        assert_eq!([Agent, Dns].map(|kind| in_use(&store, kind)), ["a", "anonymous"]);
        store.set(ForRequests, Some(TokenSecret::new("d"))).unwrap();
        assert_eq!([Agent, Dns].map(|kind| in_use(&store, kind)), ["a", "d"]);
        store.set(Agent, None).unwrap();
        assert_eq!(in_use(&store, Agent), "d");
    }

    #[test]
    fn persisted_tokens_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let try_open = || AgentTokenStore::open(tokens(&[(ForRequests, "configured")]), Some(dir.path()));
        let open = || try_open().unwrap();
        open().set(ForRequests, Some(TokenSecret::new("set"))).unwrap();
        assert_eq!(in_use(&open(), ForRequests), "set");

        let file = dir.path().join(AGENT_TOKENS_FILE);
        assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        let written = std::fs::read_to_string(&file).unwrap();
        assert!(written.contains(r#""default":"set""#), "{written}");

        std::fs::write(&file, written.replace("set", "sat")).unwrap();
        assert!(format!("{:#}", try_open().err().unwrap()).contains("checksum"));
        std::fs::write(&file, r#"{"agent_master":"from Consul"}"#).unwrap();
        assert_eq!(in_use(&open(), AgentRecovery), "from Consul");

        std::fs::write(&file, "{\"default\":\"s3cret").unwrap();
        let error = format!("{:#}", try_open().err().unwrap());
        assert!(
            error.contains(AGENT_TOKENS_FILE) && error.contains("remove the file") && !error.contains("s3cret"),
            "{error}"
        );
        std::fs::remove_file(&file).unwrap();
        open().set(ForRequests, None).unwrap();
        assert_eq!(in_use(&open(), ForRequests), "configured");
    }

    #[test]
    fn reload_applies_changed_tokens() {
        let store = AgentTokenStore::open(tokens(&[(ForRequests, "1"), (Dns, "1")]), None).unwrap();
        store.set(ForRequests, Some(TokenSecret::new("set"))).unwrap();
        store.set(Dns, Some(TokenSecret::new("set"))).unwrap();
        let mut changes = store.subscribe();
        store.reconfigure(tokens(&[(ForRequests, "2"), (Dns, "1")])).unwrap();
        assert_eq!([ForRequests, Dns].map(|kind| in_use(&store, kind)), ["2", "set"]);
        assert!(changes.has_changed().unwrap());
        changes.mark_unchanged();
        store.reconfigure(tokens(&[(ForRequests, "2"), (Dns, "1")])).unwrap();
        assert!(!changes.has_changed().unwrap());
    }

    #[test]
    fn a_newly_configured_token_replaces_a_persisted_one_for_good() {
        for is_reloaded in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let open = |configured| AgentTokenStore::open(configured, Some(dir.path())).unwrap();
            let old = tokens(&[(ForRequests, "1"), (Agent, "1"), (Dns, "1")]);
            let purposes = [ForRequests, Agent, Dns, AgentRecovery];
            let mut store = open(old.clone());
            for kind in purposes {
                store.set(kind, Some(TokenSecret::new("set"))).unwrap();
            }

            // One token is changed, one removed, one kept and one added.
            let new = tokens(&[(ForRequests, "2"), (Dns, "1"), (AgentRecovery, "2")]);
            if is_reloaded {
                store.reconfigure(new).unwrap();
            } else {
                store = open(new);
            }
            assert_eq!(purposes.map(|kind| in_use(&store, kind)), ["2", "set", "set", "2"]);
            assert_eq!(in_use(&open(old), ForRequests), "1");
        }
    }

    #[test]
    fn an_enrolled_host_uses_the_agent_token_of_consul_only_there() {
        let [own, consul] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        std::fs::write(consul.path().join(AGENT_TOKENS_FILE), r#"{"agent":"a","default":"d"}"#).unwrap();
        let host = TokenSecret::for_host([7; 16]);
        let store = AgentTokenStore::open(tokens(&[]), Some(own.path())).unwrap();
        let store = AgentTokenStore { host: Some(host.clone()), ..store };
        store.set_login_token(host.clone());
        assert_eq!(store.in_consul(&host), None);

        store.adopt(consul.path()).unwrap();
        assert_eq!([Agent, ForRequests].map(|kind| in_use(&store, kind)), [host.expose_secret(), "d"]);
        assert_eq!(store.in_consul(&host.to_operator()), Some(TokenSecret::new("a")));
    }

    #[test]
    fn legacy_token_names_are_accepted() {
        for (name, kind) in [("default", ForRequests), ("acl_token", ForRequests), ("agent_master", AgentRecovery)] {
            assert_eq!(AgentTokenPurpose::parse(name), Some(kind));
        }
        assert_eq!(AgentTokenPurpose::parse("initial_management"), None);
    }
}
