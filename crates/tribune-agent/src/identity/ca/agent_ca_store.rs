//! Keeps the CA for the HTTPS certificates of client agents (`auto_encrypt`) the same on all servers.
//!
//! The key is not in the Raft log or in snapshots. Each server stores it in a file and copies it from the other servers
//! over mutual TLS. A server uses a CA only when a majority of the voters has it, and the leader generates one only
//! when a majority has none, so a CA that is in use survives leader changes. If a leader fails before its new CA was
//! copied, its successor generates another, and the newer one wins.
//!
//! Version 0.1 imported Consul's CA in a live migration. Such a CA prevails over a generated one until it expires.

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::anyhow;
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use tribune_net::{AgentCa, NodeTransport as _};
use tribune_raft::ServerInfo;
use tribune_rpc::NodeCall;

use crate::data_dir::{CA_FILE, read_ca_file, write_atomically};
use crate::local_server::LocalServer;
use crate::membership::IMPORTED_CA_END_TAG;

/// Accessible only to the agent's user.
const FILE_MODE: u32 = 0o600;

/// How often servers are compared until a majority has the same CA, and from then on.
const UNSETTLED_INTERVAL: Duration = Duration::from_millis(500);
const SETTLED_INTERVAL: Duration = Duration::from_secs(30);

/// How long another server may take to respond.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// One server's copy of the CA.
#[derive(Default)]
pub(crate) struct AgentCaStore {
    /// `None` keeps the CA in memory.
    file: Option<PathBuf>,
    stored: Mutex<Option<AgentCa>>,
    active: watch::Sender<Option<AgentCa>>,
    pub(crate) is_builtin: bool,
}

impl AgentCaStore {
    /// Reads the CA from a data directory. Fails if the file is damaged.
    pub(crate) fn open(data_dir: Option<&PathBuf>) -> anyhow::Result<Self> {
        let stored = data_dir.map(|data_dir| read_ca_file(data_dir)).transpose();
        let stored =
            stored.map_err(|error| anyhow!("{error:#}; remove it, and the CA is copied from another server"))?;
        let file = data_dir.map(|data_dir| data_dir.join(CA_FILE));
        Ok(Self { file, stored: Mutex::new(stored.flatten()), ..Self::default() })
    }

    /// Creates the store of the built-in CA, which only publishes it. See `rotation.rs`.
    pub(crate) fn builtin(active: watch::Sender<Option<AgentCa>>) -> Self {
        Self { active, is_builtin: true, ..Self::default() }
    }

    /// The CA that this server has on disk, for other servers.
    pub(crate) fn stored(&self) -> Option<AgentCa> {
        self.stored.lock().clone().filter(AgentCa::is_usable)
    }

    /// The CA to issue and publish, once a majority of the voters is known to have it.
    pub(crate) fn active(&self) -> watch::Receiver<Option<AgentCa>> {
        self.active.subscribe()
    }

    /// Compares the CA with that of the other servers for as long as this server runs.
    pub(crate) async fn run(&self, server: &LocalServer) {
        loop {
            let pause = match self.synchronize(server).await {
                Ok(true) => SETTLED_INTERVAL,
                Ok(false) => UNSETTLED_INTERVAL,
                Err(error) => {
                    warn!(error = format!("{error:#}"), "failed to store the auto_encrypt CA");
                    SETTLED_INTERVAL
                }
            };
            // The tag stays after the replacement, so that `tribune status` reports that too.
            if let Some(end) = self.imported_ca_end() {
                server.announce_tag(IMPORTED_CA_END_TAG, Some(end.to_string())).await;
            }
            sleep(pause).await;
        }
    }

    /// Returns whether this server has a CA that was imported from Consul.
    pub(crate) fn has_imported_ca(&self) -> bool {
        self.imported_ca_end().is_some()
    }

    fn imported_ca_end(&self) -> Option<u64> {
        let ca = self.stored().filter(|ca| ca.import_index().is_some())?;
        Some(ca.usable_until()?.duration_since(UNIX_EPOCH).ok()?.as_secs())
    }

    /// Returns whether a majority of the voters has the CA of this server.
    async fn synchronize(&self, server: &LocalServer) -> anyhow::Result<bool> {
        let own_id = server.own_info.id.as_str();
        let cluster = server.replica.cluster();
        let voters: Vec<&ServerInfo> = cluster.servers.iter().filter(|it| it.voter).map(|it| &it.server).collect();
        let others = voters.iter().filter(|voter| voter.id != own_id).map(|voter| fetch_ca(server, voter));
        let mut responses: Vec<Option<AgentCa>> = join_all(others).await.into_iter().flatten().collect();
        let own_votes = usize::from(voters.iter().any(|voter| voter.id == own_id));
        let is_majority = |other_votes: usize| other_votes + own_votes > voters.len() / 2;

        let stored = self.stored();
        let known = responses.iter().flatten().chain(&stored);
        let newest = match known.max_by_key(|ca| (ca.import_index(), ca.validity().ok(), &ca.id)) {
            Some(newest) => newest.clone(),
            None if cluster.is_leader && is_majority(responses.len()) => {
                AgentCa::generate(uuid::Uuid::new_v4().to_string())?
            }
            None => return Ok(false),
        };
        if stored.as_ref() != Some(&newest) {
            self.store(newest.clone()).await?;
        }

        responses.retain(|ca| ca.as_ref() == Some(&newest));
        let is_settled = is_majority(responses.len());
        if is_settled && self.active.borrow().as_ref() != Some(&newest) {
            self.active.send_replace(Some(newest));
        }
        Ok(is_settled)
    }

    async fn store(&self, ca: AgentCa) -> anyhow::Result<()> {
        if let Some(file) = self.file.clone() {
            let text = serde_json::to_string(&ca)?;
            tokio::task::spawn_blocking(move || write_atomically(&file, &text, FILE_MODE)).await??;
        }
        info!(id = ca.id, "stored the auto_encrypt CA");
        let root = ca.certificate.clone();
        let replaced = self.stored.lock().replace(ca);
        if replaced.is_some_and(|replaced| replaced.certificate != root) {
            warn!("the auto_encrypt CA has a new root: HTTPS clients of client agents need /v1/connect/ca/roots again");
        }
        Ok(())
    }
}

/// Returns the CA of another server, `Some(None)` if it has none, and `None` if that is unknown.
async fn fetch_ca(server: &LocalServer, other: &ServerInfo) -> Option<Option<AgentCa>> {
    let to = server.current_endpoint(other);
    let deadline = Instant::now() + FETCH_TIMEOUT;
    let response = server.rpc_client.post(&to, NodeCall::AgentCa.path(), Bytes::new(), deadline).await.ok()?;
    rmp_serde::from_slice::<Option<AgentCa>>(&response).ok().map(|ca| ca.filter(AgentCa::is_usable))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tribune_net::NodeClient;

    use super::*;
    use crate::local_server::server_addresses::ServerAddresses;
    use crate::supervisor::fixtures::{LoneLeader, SERVER_TAGS, TestLan, dc, eventually, server_info, while_running};

    async fn local_server(leader: &LoneLeader, lan: &mut TestLan) -> LocalServer {
        let pool = lan.start(1, SERVER_TAGS).await;
        LocalServer {
            replica: leader.replica.clone(),
            addresses: Arc::new(ServerAddresses::new(pool.clone())),
            pool,
            rpc_client: NodeClient::plain(),
            datacenter: dc("dc1"),
            own_info: server_info(1),
        }
    }

    fn active_id(store: &AgentCaStore) -> Option<String> {
        let active = store.active.borrow().clone();
        active.map(|ca| ca.id.clone())
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_generates_a_ca_once_and_keeps_it_across_restarts() {
        let leader = LoneLeader::start().await;
        let mut lan = TestLan::default();
        let server = local_server(&leader, &mut lan).await;
        let dir = tempfile::tempdir().unwrap();
        let mut ids = Vec::new();
        for _ in 0..2 {
            let store = AgentCaStore::open(Some(&dir.path().to_owned())).unwrap();
            while_running(store.run(&server), eventually("a CA is active", || active_id(&store).is_some())).await;
            ids.push(active_id(&store));
        }
        assert_eq!(ids[0], ids[1]);
        leader.stop().await;
    }
}
