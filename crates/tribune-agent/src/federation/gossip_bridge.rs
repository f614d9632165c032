//! Federation with servers of versions that have no links. They know only the members of the WAN gossip pool, so that
//! pool runs while such servers exist, and its older members are copied into the directory.
//!
//! ```text
//!             saved members, an older server in the directory, a join, or a gossip request
//!  stopped ─────────────────────────────────────────────────────────────────────────────▶ running
//!     ▲                              no older server for a minute                            │
//!     ╰──────────────────────────────────────────────────────────────────────────────────────╯
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use tribune_core::federation::{DatacenterEntry, LinkState, WanServer, WanServerStatus};
use tribune_core::{DatacenterName, FeatureLevel};
use tribune_gossip::{Config, GossipMember, GossipPool, MemberStatus};
use tribune_remote::Links;

use super::cache_files::{read_up_to, remove_file};
use super::description::{observe_server, record_observation};
use super::gossip_transport::WanGossipTransport;
use crate::membership;

/// Time without an older server after which the pool stops.
const IDLE_TIME: Duration = Duration::from_secs(60);
/// Interval between attempts to join the servers that the pool or the directory lacks.
const JOIN_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time to wait for the pool to start.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which changes are collected.
const BATCH_TIME: Duration = Duration::from_millis(50);
/// Maximum size of the pool's state file, in bytes.
const STATE_FILE_BYTES_MAX: u64 = 4 << 20;

/// Runs the WAN gossip pool on demand.
pub(crate) struct GossipBridge {
    config: Config,
    transport: Arc<WanGossipTransport>,
    links: Links,
    pool: watch::Sender<Option<GossipPool>>,
    wanted: Notify,
    /// What was last copied into the directory, by member name.
    imported: Mutex<BTreeMap<String, WanServer>>,
}

impl GossipBridge {
    pub(super) fn new(config: Config, transport: WanGossipTransport) -> Self {
        let links = transport.links.clone();
        let transport = Arc::new(transport);
        Self {
            config,
            transport,
            links,
            pool: watch::Sender::new(None),
            wanted: Notify::new(),
            imported: Mutex::default(),
        }
    }

    /// Returns the pool, if it is running.
    pub(super) fn pool(&self) -> Option<GossipPool> {
        self.pool.borrow().clone()
    }

    /// Returns the pool for a request from a server of `caller`, or the reason the request is not served.
    pub(crate) async fn pool_for(&self, caller: &DatacenterName) -> Result<GossipPool, String> {
        self.transport.check_peer(caller)?;
        // Upgraded servers stop their pools at different times, and must not restart each other's.
        let is_upgraded = self.links.entry(caller).is_some_and(|entry| entry.is_member() && !entry.needs_gossip());
        match is_upgraded {
            true => self.pool().ok_or_else(|| "this server no longer takes part in WAN gossip".to_owned()),
            false => self.require_pool().await,
        }
    }

    /// Joins the pool through an older server.
    pub(super) async fn join(&self, address: SocketAddr) -> Result<(), String> {
        let pool = self.require_pool().await?;
        if let Some((_, why)) = pool.join(&[address]).await.failures.pop() {
            return Err(why);
        }
        self.import_members(&pool);
        Ok(())
    }

    /// Leaves the pool, if it is running.
    pub(super) async fn leave(&self) {
        if let Some(pool) = self.pool() {
            pool.leave().await;
        }
    }

    async fn require_pool(&self) -> Result<GossipPool, String> {
        if let Some(pool) = self.pool() {
            return Ok(pool);
        }
        self.wanted.notify_one();
        let _ = timeout(START_TIMEOUT, self.pool.subscribe().wait_for(Option::is_some)).await.map(drop);
        self.pool().ok_or_else(|| "WAN gossip has not started; see the log of the server".to_owned())
    }

    /// Starts and stops the pool as needed, until `stop`.
    pub(super) async fn run(&self, stop: CancellationToken) {
        let state_file = self.config.state_file.clone();
        let reading = tokio::task::spawn_blocking(move || saved_datacenters(&state_file?));
        let mut saved = reading.await.ok().flatten().unwrap_or_default();
        while !saved.is_empty() || stop.run_until_cancelled(self.wait_until_needed()).await.is_some() {
            let saved = std::mem::take(&mut saved);
            let (pool, tasks) = match tribune_gossip::start_wan_pool(self.config.clone(), self.transport.clone()).await
            {
                Ok(started) => started,
                Err(error) => {
                    warn!(%error, "failed to start WAN gossip for servers of an older version");
                    stop.run_until_cancelled(sleep(IDLE_TIME)).await;
                    continue;
                }
            };
            info!("started WAN gossip for servers of an older version");
            self.pool.send_replace(Some(pool.clone()));
            // Discard requests made during the start, which would otherwise restart the pool after it stops.
            self.wanted.notified().now_or_never();
            let serving = async {
                tokio::select! {
                    () = self.follow_members(&pool) => {}
                    () = self.join_until_idle(&pool, &saved) => {}
                }
                info!("no server of an older version remains; stopping WAN gossip");
                pool.leave().await;
            };
            let is_idle = stop.run_until_cancelled(serving).await.is_some();
            self.pool.send_replace(None);
            tasks.stop().await;
            if let Some(file) = self.config.state_file.clone().filter(|_| is_idle) {
                let _ = tokio::task::spawn_blocking(move || remove_file(&file)).await;
            }
        }
    }

    async fn wait_until_needed(&self) {
        let mut changes = self.links.changes();
        while self.older_addresses().is_empty() {
            tokio::select! {
                () = self.wanted.notified() => return,
                _ = changes.changed() => sleep(BATCH_TIME).await,
            }
        }
    }

    /// Returns the addresses of the older servers in the directory.
    fn older_addresses(&self) -> Vec<SocketAddr> {
        let entries = self.links.status().datacenters.into_iter().map(|status| status.entry);
        let entries = entries.filter(|entry| entry.needs_gossip() && self.transport.check_peer(&entry.name).is_ok());
        let servers = entries.flat_map(|entry| entry.servers.into_values());
        servers.filter(|it| it.needs_gossip && it.status != WanServerStatus::Left).map(|it| it.address).collect()
    }

    async fn follow_members(&self, pool: &GossipPool) {
        let mut members = pool.changes();
        let mut links = self.links.changes();
        loop {
            self.import_members(pool);
            tokio::select! {
                Ok(()) = members.changed() => {}
                _ = links.changed() => {}
            }
            sleep(BATCH_TIME).await;
        }
    }

    /// Copies the older members of other datacenters into the directory. Local servers are known from LAN gossip.
    fn import_members(&self, pool: &GossipPool) {
        let members = pool.members();
        let mut imported = self.imported.lock();
        imported.retain(|name, _| members.iter().any(|member| member.name == *name));
        for member in members.iter().filter(|member| is_older(member) && member.datacenter != self.transport.own) {
            let Some(name) = member.name.strip_suffix(&format!(".{}", member.datacenter)) else { continue };
            let name = SmolStr::new(name);
            let observed = observe_server(member, member.address);
            let entry = self.links.entry(&member.datacenter);
            let is_known = entry.is_some_and(|entry| entry.is_removed || entry.servers.contains_key(&name));
            if is_known && imported.get(&member.name) == Some(&observed) {
                continue;
            }
            if self.links.edit_servers(&member.datacenter, |entry| import_server(entry, &name, observed.clone())) {
                imported.insert(member.name.clone(), observed);
            }
        }
    }

    /// Joins what the pool and the directory know only from each other. Returns once the pool is no longer needed.
    /// `saved` names the datacenters that were members before this server started.
    async fn join_until_idle(&self, pool: &GossipPool, saved: &BTreeSet<DatacenterName>) {
        let started = Instant::now();
        let mut last_needed = Instant::now();
        while last_needed.elapsed() < IDLE_TIME {
            let older = self.older_addresses();
            let members = pool.members();
            let is_unknown = |datacenter: &DatacenterName| self.links.entry(datacenter).is_none();
            let alive: Vec<_> = members.iter().filter(|member| member.status == MemberStatus::Alive).collect();
            // Datacenters that were upgraded at the same time have met only in gossip.
            let unlinked = alive.iter().filter(|it| !is_older(it) && it.datacenter != self.transport.own);
            let unlinked: Vec<_> = unlinked.filter(|it| is_unknown(&it.datacenter)).map(|it| it.address).collect();
            let awaits_saved = started.elapsed() < self.config.reconnect_timeout && saved.iter().any(is_unknown);
            if !older.is_empty() || awaits_saved {
                last_needed = Instant::now();
            }
            let mut missing = older.clone();
            missing.retain(|address| alive.iter().all(|member| member.address != *address));
            if !older.is_empty() && alive.len() <= 1 {
                missing.extend(self.neighbor_addresses().into_iter().filter(|address| !older.contains(address)));
            }
            let linking = join_all(unlinked.iter().map(|address| self.links.join(*address)));
            let (outcome, _) = tokio::join!(pool.join(&missing), linking);
            if !outcome.failures.is_empty() {
                debug!(failures = ?outcome.failures, "failed to join servers through WAN gossip");
            }
            // Saved members come back within moments of the start.
            sleep(started.elapsed().clamp(JOIN_INTERVAL / 10, JOIN_INTERVAL)).await;
        }
    }

    /// Returns a server of each directly linked datacenter, for a server that cannot reach the older ones itself.
    fn neighbor_addresses(&self) -> Vec<SocketAddr> {
        let direct = self.links.status().datacenters.into_iter().filter(|status| status.state == LinkState::Direct);
        direct.filter_map(|status| status.entry.addresses().first().copied()).collect()
    }
}

fn is_older(member: &GossipMember) -> bool {
    membership::feature_level(member) < FeatureLevel::FEDERATION
}

/// Records an older server. Failures are not recorded: each server shows those of its own pool.
fn import_server(entry: &mut DatacenterEntry, name: &SmolStr, observed: WanServer) {
    let known = entry.servers.get(name);
    let is_accepted = match (observed.status, known) {
        (WanServerStatus::Left, known) => known.is_some_and(|known| known.needs_gossip),
        // Once a datacenter has an upgraded server, that server describes it. Gossip is not authenticated per member.
        _ if entry.cluster.is_some() => false,
        (WanServerStatus::Failed, known) => known.is_none(),
        (WanServerStatus::Alive, _) => true,
    };
    if is_accepted {
        let status = if observed.status == WanServerStatus::Left { observed.status } else { WanServerStatus::Alive };
        record_observation(entry, name, WanServer { status, ..observed });
    }
}

/// Returns the datacenters of the members in the pool's state file.
fn saved_datacenters(file: &Path) -> Option<BTreeSet<DatacenterName>> {
    let state: serde_json::Value = serde_json::from_slice(&read_up_to(file, STATE_FILE_BYTES_MAX).ok()?).ok()?;
    let datacenter =
        |member: &serde_json::Value| DatacenterName::new(member["name"].as_str()?.rsplit_once('.')?.1).ok();
    Some(state["members"].as_array()?.iter().filter_map(datacenter).collect())
}
