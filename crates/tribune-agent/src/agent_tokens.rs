//! The tokens that this agent uses itself: those of the configuration, and those that were set through the API, which
//! count instead. With `acl.enable_token_persistence` the latter are kept in the data directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::{info, warn};
use tribune_core::acl::TokenSecret;

use crate::data_dir::write_atomically;
use crate::settings::Settings;

/// The file in the data directory, with Consul's name and form: names of tokens with their secrets.
const FILE_NAME: &str = "acl-tokens.json";

/// The key in that file that holds the checksum of the others. Older versions ignore it.
const CHECKSUM_KEY: &str = "checksum";

/// For the agent's user only.
const FILE_MODE: u32 = 0o600;

/// What a token is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AgentTokenPurpose {
    /// Requests and registrations without a token.
    Default,
    /// The agent's own work: its node in the catalog, its coordinate.
    Agent,
    /// Works on this agent only, and without any server.
    AgentRecovery,
    /// Copying from the primary datacenter.
    Replication,
    /// Answers by DNS.
    Dns,
    /// Services and checks that the configuration defines.
    ConfigFileServiceRegistration,
}

impl AgentTokenPurpose {
    /// All of them.
    pub const ALL: [Self; 6] = [
        Self::Default,
        Self::Agent,
        Self::AgentRecovery,
        Self::Replication,
        Self::Dns,
        Self::ConfigFileServiceRegistration,
    ];

    /// The one that the API calls so; older names count, too.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let old = match name {
            "acl_token" => Some(Self::Default),
            "acl_agent_token" => Some(Self::Agent),
            "agent_master" | "acl_agent_master_token" => Some(Self::AgentRecovery),
            "acl_replication_token" => Some(Self::Replication),
            _ => None,
        };
        old.or_else(|| Self::ALL.into_iter().find(|kind| kind.name() == name))
    }

    /// Its name in the API and in the file.
    pub(crate) fn name(self) -> &'static str {
        self.key().trim_start_matches("acl.tokens.")
    }

    /// Its key in the configuration.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Default => "acl.tokens.default",
            Self::Agent => "acl.tokens.agent",
            Self::AgentRecovery => "acl.tokens.agent_recovery",
            Self::Replication => "acl.tokens.replication",
            Self::Dns => "acl.tokens.dns",
            Self::ConfigFileServiceRegistration => "acl.tokens.config_file_service_registration",
        }
    }

    /// What is said of its key.
    pub(crate) fn about(self) -> &'static str {
        match self {
            Self::Default => "token of requests and registrations that come without one",
            Self::Agent => "token for the agent's own work; else `default`",
            Self::AgentRecovery => "token that works on this agent only, and without any server",
            Self::Replication => "token to copy from the primary datacenter with",
            Self::Dns => "token for answers by DNS; else `default`",
            Self::ConfigFileServiceRegistration => "token for services and checks of the configuration; else `default`",
        }
    }
}

/// The tokens of an agent, by what they are for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentTokenSet(BTreeMap<AgentTokenPurpose, TokenSecret>);

impl AgentTokenSet {
    /// The token that is set for exactly this.
    pub fn get(&self, kind: AgentTokenPurpose) -> Option<&TokenSecret> {
        self.0.get(&kind)
    }

    /// The token for this; where none is set for it, `default` does the agent's own work too. Without any that is the
    /// anonymous one.
    pub(crate) fn for_use(&self, kind: AgentTokenPurpose) -> TokenSecret {
        self.get(kind).or_else(|| self.get(AgentTokenPurpose::Default)).cloned().unwrap_or(TokenSecret::ANONYMOUS)
    }

    pub(crate) fn set(&mut self, kind: AgentTokenPurpose, secret: Option<TokenSecret>) {
        match secret {
            Some(secret) => drop(self.0.insert(kind, secret)),
            None => drop(self.0.remove(&kind)),
        }
    }
}

/// The tokens in force, which change while the agent runs.
pub(crate) struct AgentTokenStore {
    in_force: ArcSwap<AgentTokenSet>,
    sources: Mutex<TokenSources>,
    /// Where tokens are kept that are set through the API; `None` when they are not.
    file: Option<PathBuf>,
    changed: watch::Sender<()>,
}

struct TokenSources {
    configured: AgentTokenSet,
    /// Set through the API; `None` for one that was removed.
    set: BTreeMap<AgentTokenPurpose, Option<TokenSecret>>,
}

impl TokenSources {
    fn merge(&self) -> AgentTokenSet {
        let mut merged = self.configured.clone();
        for (kind, secret) in &self.set {
            merged.set(*kind, secret.clone());
        }
        merged
    }

    /// What the file holds.
    fn to_json(&self) -> anyhow::Result<String> {
        let set = self.set.iter().filter_map(|(kind, secret)| Some((kind.name(), secret.as_ref()?.expose_secret())));
        let mut written: BTreeMap<_, _> = set.map(|(name, secret)| (name.to_owned(), secret.to_owned())).collect();
        written.insert(CHECKSUM_KEY.to_owned(), checksum(&written));
        Ok(serde_json::to_string(&written)?)
    }
}

impl AgentTokenStore {
    /// The configured tokens, and those that were kept in `data_dir`, if there they are to be kept. An agent that went on
    /// without them would be refused by its servers, and would serve others who should be refused.
    pub(crate) fn open(configured: AgentTokenSet, data_dir: Option<&Path>) -> anyhow::Result<Self> {
        let file = data_dir.map(|folder| folder.join(FILE_NAME));
        let set = file.as_deref().map(read_file).transpose().context(
            "the tokens that were set through the API are lost: remove the file, start again, and set them again",
        )?;
        let set = set.unwrap_or_default();
        for kind in set.keys().filter(|kind| configured.get(**kind).is_some()) {
            warn!(
                token = kind.name(),
                "token present in both the configuration and persisted token store, using the persisted token"
            );
        }
        let sources = TokenSources { configured, set };
        Ok(Self {
            in_force: ArcSwap::from_pointee(sources.merge()),
            sources: Mutex::new(sources),
            file,
            changed: watch::Sender::new(()),
        })
    }

    /// The same as a node's settings want it.
    pub(crate) fn with_settings(settings: &Settings) -> anyhow::Result<Self> {
        let data_dir = settings.data_dir.as_deref().filter(|_| settings.acl.persists_tokens);
        Self::open(settings.acl.tokens.clone(), data_dir)
    }

    /// The tokens in force.
    pub(crate) fn load(&self) -> Guard<Arc<AgentTokenSet>> {
        self.in_force.load()
    }

    /// Changes whenever a token does.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Sets a token, or removes it, once it is on disk if that is wanted. Blocks on the disk.
    pub(crate) fn set(&self, kind: AgentTokenPurpose, secret: Option<TokenSecret>) -> anyhow::Result<()> {
        let mut sources = self.sources.lock();
        let before = sources.set.insert(kind, secret);
        if let Some(file) = &self.file
            && let Err(error) = sources.to_json().and_then(|text| write_atomically(file, &text, FILE_MODE))
        {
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

    /// Takes over the tokens of a configuration that was read again. What it says now of a token counts instead of what
    /// was set through the API, unless that is kept.
    pub(crate) fn reconfigure(&self, configured: AgentTokenSet) {
        let mut sources = self.sources.lock();
        for kind in self.overruled(&sources, &configured) {
            warn!(
                token = kind.name(),
                "the configuration names another token now, but the one that was set through the API is kept and goes on \
                 counting: set the new one with tribune acl set-agent-token too"
            );
        }
        if self.file.is_none() {
            let old = std::mem::take(&mut sources.configured);
            sources.set.retain(|kind, _| old.get(*kind) == configured.get(*kind));
        }
        sources.configured = configured;
        self.apply(&sources);
    }

    /// The tokens whose change in the configuration has no effect, since others are kept.
    fn overruled(&self, sources: &TokenSources, configured: &AgentTokenSet) -> Vec<AgentTokenPurpose> {
        let is_overruled = |kind: &AgentTokenPurpose| {
            let (old, new) = (sources.configured.get(*kind), configured.get(*kind));
            old != new && sources.set.get(kind).is_some_and(|kept| kept.as_ref() != new)
        };
        let kept = sources.set.keys().filter(|_| self.file.is_some());
        kept.copied().filter(is_overruled).collect()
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

fn read_file(file: &Path) -> anyhow::Result<BTreeMap<AgentTokenPurpose, Option<TokenSecret>>> {
    let text = match std::fs::read_to_string(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        read => read.with_context(|| format!("{} cannot be read", file.display()))?,
    };
    // What does not fit is not quoted: it may be a secret.
    let mut written: BTreeMap<String, String> =
        serde_json::from_str(&text).map_err(|_| anyhow::anyhow!("{} is no map of texts", file.display()))?;
    // Files of older versions have no checksum.
    if written.remove(CHECKSUM_KEY).is_some_and(|stored| stored != checksum(&written)) {
        anyhow::bail!("{} is damaged: its checksum does not match", file.display());
    }
    let known = written.into_iter().filter(|(_, secret)| !secret.is_empty());
    Ok(known
        .filter_map(|(name, secret)| Some((AgentTokenPurpose::parse(&name)?, Some(TokenSecret::new(secret)))))
        .collect())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::AgentTokenPurpose::{Agent, AgentRecovery, Default as ForRequests, Dns};
    use super::*;

    fn tokens(written: &[(AgentTokenPurpose, &str)]) -> AgentTokenSet {
        AgentTokenSet(written.iter().map(|(kind, secret)| (*kind, TokenSecret::new(*secret))).collect())
    }

    fn in_use(store: &AgentTokenStore, kind: AgentTokenPurpose) -> String {
        store.load().for_use(kind).expose_secret().to_owned()
    }

    #[test]
    fn the_default_does_what_no_other_token_is_for() {
        let store = AgentTokenStore::open(tokens(&[(Agent, "a")]), None).unwrap();
        assert_eq!([Agent, Dns].map(|kind| in_use(&store, kind)), ["a", "anonymous"]);
        store.set(ForRequests, Some(TokenSecret::new("d"))).unwrap();
        assert_eq!([Agent, Dns].map(|kind| in_use(&store, kind)), ["a", "d"]);
        store.set(Agent, None).unwrap();
        assert_eq!(in_use(&store, Agent), "d");
    }

    #[test]
    fn what_is_set_survives_a_restart_if_that_is_wanted() {
        let folder = tempfile::tempdir().unwrap();
        let try_open = || AgentTokenStore::open(tokens(&[(ForRequests, "configured")]), Some(folder.path()));
        let open = || try_open().unwrap();
        open().set(ForRequests, Some(TokenSecret::new("set"))).unwrap();
        assert_eq!(in_use(&open(), ForRequests), "set");
        let file = folder.path().join(FILE_NAME);
        assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        let written = std::fs::read_to_string(&file).unwrap();
        assert!(written.contains(r#""default":"set""#), "{written}");
        std::fs::write(&file, written.replace("set", "sat")).unwrap();
        assert!(format!("{:#}", try_open().err().unwrap()).contains("checksum"));
        std::fs::write(&file, r#"{"agent_master":"of an older version"}"#).unwrap();
        assert_eq!(in_use(&open(), AgentRecovery), "of an older version");
        std::fs::write(&file, "{\"default\":\"s3cret").unwrap();
        let error = format!("{:#}", try_open().err().unwrap());
        assert!(error.contains(FILE_NAME) && error.contains("remove the file") && !error.contains("s3cret"), "{error}");
        std::fs::remove_file(&file).unwrap();
        open().set(ForRequests, None).unwrap();
        assert_eq!(in_use(&open(), ForRequests), "configured");
    }

    #[test]
    fn a_reload_applies_what_was_changed_in_the_configuration() {
        let store = AgentTokenStore::open(tokens(&[(ForRequests, "1"), (Dns, "1")]), None).unwrap();
        store.set(ForRequests, Some(TokenSecret::new("set"))).unwrap();
        store.set(Dns, Some(TokenSecret::new("set"))).unwrap();
        let mut changes = store.subscribe();
        store.reconfigure(tokens(&[(ForRequests, "2"), (Dns, "1")]));
        assert_eq!([ForRequests, Dns].map(|kind| in_use(&store, kind)), ["2", "set"]);
        assert!(changes.has_changed().unwrap());
        changes.mark_unchanged();
        store.reconfigure(tokens(&[(ForRequests, "2"), (Dns, "1")]));
        assert!(!changes.has_changed().unwrap());
    }

    #[test]
    fn a_reload_tells_which_changes_have_no_effect_since_another_token_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let configured = tokens(&[(ForRequests, "1"), (Agent, "1"), (Dns, "1")]);
        let overruled = |data_dir, new: &[(AgentTokenPurpose, &str)]| {
            let store = AgentTokenStore::open(configured.clone(), data_dir).unwrap();
            store.set(ForRequests, Some(TokenSecret::new("kept"))).unwrap();
            store.set(Dns, Some(TokenSecret::new("kept"))).unwrap();
            let sources = store.sources.lock();
            store.overruled(&sources, &tokens(new))
        };
        let changed = [(ForRequests, "2"), (Agent, "2"), (Dns, "1")];
        assert_eq!(overruled(Some(folder.path()), &changed), [ForRequests]);
        assert_eq!(overruled(Some(folder.path()), &[(ForRequests, "kept"), (Dns, "1")]), []);
        assert_eq!(overruled(None, &changed), []);
    }

    #[test]
    fn tokens_are_known_by_their_old_names_too() {
        for (name, kind) in [("default", ForRequests), ("acl_token", ForRequests), ("agent_master", AgentRecovery)] {
            assert_eq!(AgentTokenPurpose::parse(name), Some(kind));
        }
        assert_eq!(AgentTokenPurpose::parse("initial_management"), None);
    }
}
