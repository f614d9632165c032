//! The links to other datacenters, which carry membership and detect partitions.
//!
//! Each server holds one long poll against one server of each datacenter that it can reach directly. The poll returns
//! changes to the peer's directory and to the peer's own links, or nothing after a heartbeat interval. An idle link is
//! therefore almost silent, and is probed only when a heartbeat is late or a request has failed. Forwarded requests
//! prefer its connection, and rely on its heartbeats.
//!
//! ```text
//!  dialer (one task per datacenter) ─▶ table ◀─ responder (calls from peers)
//!                                        │ ▲
//!                              recorder: ▼ │ the local log
//! ```
//!
//! Gossip does not suit this task. It assumes that every member reaches every other, forgets a datacenter after a long
//! partition, lets any member speak for any other, and probes constantly.

mod belief;
mod dialer;
mod digest;
mod directory;
mod distance;
mod exchange;
mod message;
mod recorder;
mod report_order;
mod responder;
mod status;
mod table;
mod withdrawal;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::future::join_all;
use parking_lot::RwLock;
use smol_str::SmolStr;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use tribune_core::autopilot::TIE_BREAKER_TAG;
use tribune_core::federation::{ClusterId, DatacenterEntry, DatacenterTrust, LinkState, Restrictions, WanServer};
use tribune_core::{Authority, CallError, Catalog, DatacenterName, State, Topic};
use tribune_net::{DiscoveredEndpoint, EndpointDiscovery, NodeEndpoint};

use crate::exit::{LinkChannels, LinkTransports};
use crate::recheck::RECHECK_INTERVAL_MAX;
use crate::topology::{WanRoute, WanTopology};
pub use dialer::WanJoinError;
pub use recorder::FederationLog;
use table::{LinkHealth, LinkTable};
use tribune_rpc::forward::error::ForwardError;

/// The heartbeat interval per other datacenter, which keeps a server's idle traffic constant up to 40 datacenters.
const HEARTBEAT_PER_DATACENTER: Duration = Duration::from_millis(1500);
/// Minimum heartbeat interval of the leader, which records partitions in the history.
const LEADER_HEARTBEAT_MIN: Duration = Duration::from_secs(5);
/// Minimum heartbeat interval of the other servers.
const FOLLOWER_HEARTBEAT_MIN: Duration = Duration::from_secs(15);
/// Maximum heartbeat interval. Many NAT gateways drop connections that are idle for a few minutes.
const HEARTBEAT_MAX: Duration = Duration::from_secs(60);
/// Maximum time to wait for the result of a probe, which takes 3.5 s if no server responds.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(4);

/// The settings of a server's links.
#[derive(Debug, Clone)]
pub struct LinksConfig {
    /// The local datacenter.
    pub datacenter: DatacenterName,
    /// The configured primary datacenter, which needs no admission, or `None` if ACLs are disabled.
    pub acl_primary: Option<DatacenterName>,
    /// The only datacenters to connect to (`federation.via`). Empty means all.
    pub via: Vec<DatacenterName>,
    /// A random number that identifies this process and spreads its links over the servers of a datacenter.
    pub seed: u64,
    /// The addresses that servers may have. `None` allows all.
    pub address_filter: Option<Arc<dyn WanAddressFilter>>,
}

/// Confines the federation to some networks. Other addresses never enter the directory, so they are never dialed.
pub trait WanAddressFilter: Debug + Send + Sync + 'static {
    /// Returns the reason an address is not allowed, or `None` if it is.
    fn rejection(&self, address: IpAddr) -> Option<String>;
}

/// A server's directory of datacenters and its links to them. Clones are cheap and share state.
#[derive(Clone)]
pub struct Links(Arc<LinksShared>);

struct LinksShared {
    config: LinksConfig,
    catalog: Arc<dyn Catalog>,
    log: Arc<dyn FederationLog>,
    transports: LinkChannels,
    table: RwLock<LinkTable>,
    changes: watch::Sender<()>,
    started: Instant,
}

impl Links {
    /// Creates the links of a server with this catalog and log. They connect only while [`Links::run`] runs.
    pub fn new(
        config: LinksConfig,
        catalog: Arc<dyn Catalog>,
        log: Arc<dyn FederationLog>,
        transports: LinkTransports,
    ) -> Self {
        let table = RwLock::new(LinkTable::new(config.datacenter.clone(), config.address_filter.clone()));
        let transports = LinkChannels::new(&config.datacenter, transports);
        let changes = watch::Sender::new(());
        Self(Arc::new(LinksShared { config, catalog, log, transports, table, changes, started: Instant::now() }))
    }

    /// Maintains the links and records the directory in the log. Never returns; dropping the future stops its tasks.
    pub fn run(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            tokio::join!(self.follow_log(), self.record_changes(), self.run_dialers());
        })
    }

    async fn run_dialers(&self) {
        let mut changes = self.changes();
        let mut dialers = BTreeMap::new();
        loop {
            changes.mark_unchanged();
            {
                let table = self.0.table.read();
                // A link that was removed and created again has another notifier, and needs another task.
                dialers.retain(|name, (wake, _)| table.links.get(name).is_some_and(|it| Arc::ptr_eq(&it.wake, wake)));
                for (name, link) in table.links.iter().filter(|(_, link)| link.may_dial) {
                    dialers.entry(name.clone()).or_insert_with(|| {
                        let task = tokio::spawn(self.clone().maintain_link(name.clone(), link.wake.clone()));
                        (link.wake.clone(), AbortOnDropHandle::new(task))
                    });
                }
            }
            let _ = changes.changed().await;
        }
    }

    /// Returns a receiver that is notified when the directory or the state of a link changes.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    /// Sets this server's description, which it defends against any other.
    pub fn describe_self(&self, name: SmolStr, server: WanServer) {
        self.update(|table| table.directory.set_own_server(name, server));
    }

    /// Edits the servers of a datacenter, unless it was removed. Returns `false` if the directory is not loaded yet.
    pub fn edit_servers(&self, datacenter: &DatacenterName, edit: impl FnOnce(&mut DatacenterEntry)) -> bool {
        self.update(|table| {
            let is_loaded = table.directory.own_entry().is_some();
            if is_loaded && table.directory.get(datacenter).is_none_or(|entry| !entry.is_removed) {
                table.directory.edit(datacenter, edit);
            }
            is_loaded
        })
    }

    /// Probes the direct link to a datacenter now, instead of after its backoff.
    pub fn retry_link(&self, datacenter: &DatacenterName) {
        if let Some(link) = self.0.table.read().links.get(datacenter) {
            link.wake.notify_one();
        }
    }

    /// Returns the directory entry of a datacenter.
    pub fn entry(&self, datacenter: &DatacenterName) -> Option<DatacenterEntry> {
        self.0.table.read().entry(datacenter).map(Cow::into_owned)
    }

    /// Returns the reason an address is not allowed, or `None` if it is.
    pub fn address_rejection(&self, address: SocketAddr) -> Option<String> {
        self.0.table.read().directory.address_rejection(address)
    }

    /// Returns the trusted datacenter that has a server at this address. Any other could list a join address as its
    /// own, to prevent that join.
    pub fn datacenter_at(&self, address: SocketAddr) -> Option<DatacenterName> {
        let state = self.state();
        let table = self.0.table.read();
        let mut claimants =
            table.directory.entries_after(0).filter(|entry| !entry.is_hearsay && entry.addresses().contains(&address));
        claimants
            .find(|entry| self.judge(state.as_deref(), &table.restrictions, &entry.name) == DatacenterTrust::Trusted)
            .map(|entry| entry.name.clone())
    }

    /// Returns the servers that need a reverse tunnel from this one, because they cannot connect to it.
    pub fn tunnel_targets(&self) -> Vec<NodeEndpoint> {
        let table = self.0.table.read();
        let owed = table
            .links
            .iter()
            .filter(|(_, link)| link.owes_tunnel && matches!(link.health, LinkHealth::Up { is_tunnel: false, .. }));
        owed.flat_map(|(name, _)| endpoints_of(&table, name)).collect()
    }

    /// Sends this datacenter's entry over all links and to its other servers, before this server leaves.
    pub fn announce_to_all(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let endpoints: Vec<NodeEndpoint> = {
                let table = self.0.table.read();
                let linked = table.links.values().filter_map(|link| link.endpoint().cloned());
                linked.chain(endpoints_of(&table, &self.0.config.datacenter)).collect()
            };
            join_all(endpoints.iter().map(|endpoint| self.announce(endpoint))).await;
        })
    }

    fn state(&self) -> Option<Arc<State>> {
        self.0.catalog.cached(&Topic::Federation, &Authority::Unrestricted)
    }

    /// Returns the primary datacenter, or `None` if ACLs are disabled.
    fn primary_in<'a>(&'a self, state: &'a State) -> Option<&'a DatacenterName> {
        self.0.config.acl_primary.as_ref().map(|configured| state.federation().primary(configured))
    }

    /// Returns the trust in a datacenter. Either the log or the table can be the first to have a restriction.
    fn judge(&self, state: Option<&State>, restrictions: &Restrictions, name: &DatacenterName) -> DatacenterTrust {
        if *name == self.0.config.datacenter {
            return DatacenterTrust::Trusted;
        }
        let Some(state) = state else { return DatacenterTrust::Restricted };
        let primary = self.0.config.acl_primary.as_ref();
        let recorded = state.trust(name, primary);
        if recorded <= state.trust_under(restrictions, name, primary) {
            return recorded;
        }
        // The table has either a newer restriction or one that the log has just lifted. The latter must end with the
        // entry that raises the indexes, or blocking queries would miss the change.
        let mut merged = restrictions.clone();
        merged.merge(state.federation().restrictions());
        state.trust_under(&merged, name, primary)
    }

    /// Edits the table, recomputes the routes, and notifies the receivers if anything has changed.
    fn update<T>(&self, edit: impl FnOnce(&mut LinkTable) -> T) -> T {
        let state = self.state();
        let config = &self.0.config;
        let judge =
            |restrictions: &Restrictions, name: &DatacenterName| self.judge(state.as_deref(), restrictions, name);

        let mut table = self.0.table.write();
        let result = edit(&mut table);
        let has_changed = table.refresh(&config.via, judge, Instant::now());
        drop(table);
        if has_changed {
            self.0.changes.send_replace(());
        }
        result
    }

    /// Waits until `ready` returns a value for the table.
    async fn wait_for<T>(&self, ready: impl Fn(&LinkTable) -> Option<T>) -> T {
        let mut changes = self.changes();
        loop {
            let value = ready(&self.0.table.read());
            match value {
                Some(value) => return value,
                None => drop(changes.changed().await),
            }
        }
    }
}

fn endpoints_of(table: &LinkTable, datacenter: &DatacenterName) -> Vec<NodeEndpoint> {
    let addresses = table.entry(datacenter).map(|entry| entry.addresses()).unwrap_or_default();
    addresses.into_iter().map(|address| NodeEndpoint { address, datacenter: datacenter.clone() }).collect()
}

impl EndpointDiscovery for Links {
    fn gateways(&self, datacenter: &DatacenterName) -> Vec<DiscoveredEndpoint> {
        let table = self.0.table.read();
        let link = table.links.get(datacenter);
        let round_trip = link.and_then(|link| link.distance.round_trip);
        let last_contact = link.and_then(|link| link.last_contact);
        let linked_address = link.and_then(|link| link.endpoint()).map(|endpoint| endpoint.address);
        let is_on_time = link.and_then(|link| link.heartbeat_deadline).is_some_and(|late| Instant::now() < late);
        let Some(entry) = table.entry(datacenter) else { return Vec::new() };
        let to_gateway = |(name, server): (&SmolStr, &WanServer)| DiscoveredEndpoint {
            name: name.to_string(),
            endpoint: NodeEndpoint { address: server.address, datacenter: datacenter.clone() },
            round_trip,
            responded_at: if linked_address == Some(server.address) { last_contact } else { None },
            has_heartbeat: is_on_time && linked_address == Some(server.address),
            is_last_resort: server.tags.contains_key(TIE_BREAKER_TAG),
        };
        entry.gateways().map(to_gateway).collect()
    }

    fn datacenters(&self) -> Vec<DatacenterName> {
        std::iter::once(&self.0.config.datacenter).chain(self.current_table().links.keys()).cloned().collect()
    }
}

impl WanTopology for Links {
    fn identity(&self) -> Option<ClusterId> {
        self.0.table.read().directory.identity().cloned()
    }

    fn acl_primary(&self) -> Option<DatacenterName> {
        self.0.config.acl_primary.clone()
    }

    fn log_id(&self) -> Option<ClusterId> {
        self.0.log.cluster_id()
    }

    fn route(&self, datacenter: &DatacenterName) -> Result<WanRoute, ForwardError> {
        let route = self.0.table.read().route(datacenter);
        route.or_else(|_| self.current_table().route(datacenter))
    }

    fn nearest(&self) -> Vec<DatacenterName> {
        let table = self.current_table();
        let mut links: Vec<_> = table.links.iter().collect();
        links.sort_by_cached_key(|(name, link)| table.distance(name, link).unwrap_or(Duration::MAX));
        links.into_iter().map(|(name, _)| name.clone()).collect()
    }

    fn accepts(&self, datacenter: &DatacenterName, cluster: Option<&str>) -> bool {
        let table = self.0.table.read();
        let member = table.directory.get(datacenter).filter(|entry| entry.is_member());
        member.and_then(|entry| entry.cluster.as_ref()).is_some_and(|owner| cluster == Some(owner.0.as_str()))
    }

    fn trust(&self, name: &DatacenterName) -> DatacenterTrust {
        let state = self.state();
        self.judge(state.as_deref(), &self.0.table.read().restrictions, name)
    }

    fn next_trust_change(&self) -> BoxFuture<'_, ()> {
        let mut table_changes = self.changes();
        let seen = self.state().map(|state| state.index());
        Box::pin(async move {
            let Some(seen) = seen else { return };
            let catalog = &self.0.catalog;
            let everything = &Authority::Unrestricted;
            tokio::select! {
                biased;
                _ = table_changes.changed() => {}
                _ = catalog.wait_for_change(&Topic::Federation, seen, RECHECK_INTERVAL_MAX, everything) => {}
                _ = catalog.wait_for_change(&Topic::GlobalAcl, seen, RECHECK_INTERVAL_MAX, everything) => {}
            }
        })
    }

    fn is_name_contested(&self, datacenter: &DatacenterName) -> bool {
        let conflict = self.0.table.read().links.get(datacenter).and_then(|link| link.health.conflict());
        conflict.is_some_and(|conflict| conflict.datacenter == *datacenter)
    }

    fn suspect(&self, datacenter: &DatacenterName) {
        let table = self.0.table.read();
        let link = table.links.get(datacenter).and_then(|link| match &link.state.0 {
            Some(LinkState::Relayed(relay)) => table.links.get(relay),
            _ => Some(link),
        });
        link.into_iter().for_each(|link| link.wake.notify_one());
    }

    fn heartbeat_interval(&self) -> Duration {
        let others = u32::try_from(self.0.table.read().links.len()).unwrap_or(u32::MAX);
        let least = if self.0.log.is_leader() { LEADER_HEARTBEAT_MIN } else { FOLLOWER_HEARTBEAT_MIN };
        HEARTBEAT_PER_DATACENTER.saturating_mul(others).clamp(least, HEARTBEAT_MAX)
    }

    fn stream_endpoint<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        may_relay: bool,
    ) -> BoxFuture<'a, Result<NodeEndpoint, ForwardError>> {
        Box::pin(async move {
            let decided = self.wait_for(|table| {
                let Some(link) = table.links.get(datacenter) else { return table.route(datacenter).err().map(Err) };
                let endpoint = if may_relay { table.stream_endpoint(datacenter) } else { link.endpoint() };
                match (endpoint, &link.health) {
                    (Some(endpoint), _) => Some(Ok(endpoint.clone())),
                    (None, LinkHealth::Connecting) if link.may_dial || link.state.0.is_none() => None,
                    (None, LinkHealth::Down { reason, is_rejected: true, .. }) => {
                        Some(Err(ForwardError::refused(http::StatusCode::SERVICE_UNAVAILABLE, reason.clone())))
                    }
                    (None, _) if table.stream_endpoint(datacenter).is_some() => {
                        // The direct link may be in a long backoff.
                        link.wake.notify_one();
                        let text = format!("this call is not relayed, and there is no direct link to {datacenter}");
                        Some(Err(ForwardError::refused(http::StatusCode::SERVICE_UNAVAILABLE, text)))
                    }
                    (None, _) => Some(Err(ForwardError::Unreachable)),
                }
            });
            timeout(VERDICT_TIMEOUT, decided).await.unwrap_or(Err(ForwardError::Unreachable))
        })
    }

    fn wait_for_move<'a>(&'a self, datacenter: &'a DatacenterName, endpoint: &'a NodeEndpoint) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.wait_for(|table| (table.stream_endpoint(datacenter) != Some(endpoint)).then_some(())).await;
        })
    }

    fn handle_link<'a>(
        &'a self,
        from: &'a DatacenterName,
        request: &'a [u8],
    ) -> BoxFuture<'a, Result<Bytes, ForwardError>> {
        Box::pin(async move { self.respond(from, request).await })
    }
}

/// Returns the error for a server that cannot federate yet.
fn no_state_error() -> CallError {
    CallError::NotSent("this server has not joined its own datacenter yet".to_owned())
}
