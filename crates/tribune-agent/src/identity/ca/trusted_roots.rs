//! The roots that a node trusts after its datacenter's CA has been rotated.
//!
//! The agent cannot write `ca_file`, so it keeps the CA's history in its data directory, and that replaces the root in
//! `ca_file`. Nodes announce their version in a gossip tag, which only tells others when to ask and how long to wait.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::{info, warn};
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_net::{CaHistory, CaVersion, TlsCredentials, authorities_to_pem};
use tribune_os::DEFAULT_MODE;

use crate::data_dir::{CA_HISTORY_FILE, ROTATED_ROOTS_FILE, write_atomically};

/// The gossip tag with a member's [`CaVersion`]. It is absent until the first rotation.
const CA_TAG: &str = "ca";

/// The latest history of the built-in CA that this node knows, and the credentials that follow it.
pub(crate) struct TrustedRoots {
    data_dir: Option<PathBuf>,
    credentials: Vec<TlsCredentials>,
    /// `None` until the first rotation.
    history: watch::Sender<Option<Arc<CaHistory>>>,
    /// Keeps the files and the credentials in the same order of changes.
    changing: Mutex<()>,
}

impl TrustedRoots {
    /// Applies the stored history, if there is one, to the credentials.
    pub(crate) fn load(data_dir: Option<&Path>, credentials: Vec<TlsCredentials>) -> anyhow::Result<Self> {
        let stored = data_dir.map(read_history).transpose()?.flatten();
        let data_dir = data_dir.map(Path::to_owned);
        let roots = Self { data_dir, credentials, history: watch::Sender::new(None), changing: Mutex::new(()) };
        if let Some(history) = stored {
            roots.activate(history)?;
        }
        Ok(roots)
    }

    pub(crate) fn history(&self) -> Option<Arc<CaHistory>> {
        self.history.borrow().clone()
    }

    pub(crate) fn version(&self) -> CaVersion {
        self.history().map(|history| history.version).unwrap_or_default()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Option<Arc<CaHistory>>> {
        self.history.subscribe()
    }

    /// Stores and activates a history from a verified server, unless a later one is known. Blocks on the disk.
    pub(crate) fn adopt(&self, history: CaHistory) -> anyhow::Result<()> {
        let _changing = self.changing.lock();
        if history.version.generation == 0 || self.history().is_some_and(|known| !history.supersedes(&known)) {
            return Ok(());
        }
        if let Some(data_dir) = &self.data_dir {
            let roots = authorities_to_pem(&history.trusted_roots());
            write_atomically(&data_dir.join(ROTATED_ROOTS_FILE), roots, DEFAULT_MODE)?;
            write_atomically(&data_dir.join(CA_HISTORY_FILE), serde_json::to_vec(&history)?, DEFAULT_MODE)?;
        }
        let CaVersion { oldest_trusted, generation } = history.version;
        self.activate(history)?;
        info!(generation, oldest_trusted, "changed the trusted roots of the datacenter's CA");
        Ok(())
    }

    /// Returns whether the credentials have a certificate from another root than the current one.
    pub(crate) fn is_outdated(&self, credentials: &TlsCredentials) -> bool {
        let Some(history) = self.history() else { return false };
        credentials.own_certificate().is_some_and(|own| !history.is_issuer_of(&own.cert[0]))
    }

    /// Returns whether a member that claims to be a server announces a later version than this node has.
    pub(crate) fn lags_behind_servers(&self, pool: &GossipPool) -> bool {
        let own = self.version();
        let members = pool.members();
        members.servers().iter().any(|server| server.status == MemberStatus::Alive && announced_version(server) > own)
    }

    /// Updates this node's tag, once its certificate is from the current root. `announced` is the tag's value.
    pub(crate) async fn announce(&self, pool: &GossipPool, announced: &mut CaVersion) {
        let version = self.version();
        if version == *announced || self.credentials.first().is_some_and(|rpc| self.is_outdated(rpc)) {
            return;
        }
        *announced = version;
        let value = format!("{}-{}", version.oldest_trusted, version.generation);
        if let Err(error) = pool.set_tag(CA_TAG, Some(value)).await {
            warn!(%error, tag = CA_TAG, "failed to update a gossip tag");
        }
    }

    fn activate(&self, history: CaHistory) -> anyhow::Result<()> {
        for credentials in &self.credentials {
            credentials.follow_ca(&history)?;
        }
        self.history.send_replace(Some(Arc::new(history)));
        Ok(())
    }
}

/// Returns the version that a member claims to have.
pub(crate) fn announced_version(member: &GossipMember) -> CaVersion {
    let parse = || {
        let (oldest_trusted, generation) = member.tags.get(CA_TAG)?.split_once('-')?;
        Some(CaVersion { oldest_trusted: oldest_trusted.parse().ok()?, generation: generation.parse().ok()? })
    };
    parse().unwrap_or_default()
}

/// Reads the history in a data directory. A damaged file is an error, because `ca_file` may have a retired root.
pub(crate) fn read_history(data_dir: &Path) -> anyhow::Result<Option<CaHistory>> {
    let file = data_dir.join(CA_HISTORY_FILE);
    let read = || anyhow::Ok(serde_json::from_slice::<CaHistory>(&std::fs::read(&file)?)?);
    let advice = || format!("{} cannot be read; copy it from another host of this datacenter", file.display());
    file.exists().then(read).transpose().with_context(advice)
}
