//! Connects provisional catalogs to gossip. A server announces its own in a tag, and every agent syncs with those that
//! are announced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tribune_api::agent::DISK_FULL_TAG;
use tribune_core::membership::{Liveness, Member, SyncLag, is_marked_alive};
use tribune_core::state::{ProvisionalStatus, View};
use tribune_core::{Authority, Node, SyncTarget};
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_local::{LocalAgent, ProvisionalTargets, SYNC_STALL_TIMEOUT};
use tribune_net::{NodeClient, NodeEndpoint, NodeTransport};
use tribune_rpc::RemoteProvisionalCatalog;

use crate::local_server::LocalServer;
use crate::membership;
use crate::role::RunningRole;
use crate::server::ServerAgent;

/// Interval between checks of this server's own catalog, and minimum interval between scans of the members.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum interval between scans of the members, because a server can become usable without a change in gossip.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum interval between announcements that differ only in the number of nodes.
const COUNT_INTERVAL: Duration = Duration::from_secs(3);

/// Maximum number of provisional catalogs that an agent syncs with.
const TARGETS_MAX: usize = 16;

/// This node's part in provisional catalogs.
#[derive(Clone)]
pub(crate) struct ProvisionalCatalogs {
    pub(crate) record: Node,
    pub(crate) role: RunningRole,
    pub(crate) lan_pool: GossipPool,
    pub(crate) local_agent: LocalAgent,
}

impl ProvisionalCatalogs {
    /// Keeps a provisional catalog on this server whenever it has no leader.
    pub(crate) async fn maintain(self, server: ServerAgent) {
        server.replica.maintain_provisional(|| self.catalog_members(&server)).await;
    }

    fn catalog_members(&self, server: &ServerAgent) -> Vec<Member> {
        let members = self.lan_pool.members();
        let state = server.replica.discovery().state();
        let served = state.view(&Authority::Unrestricted);
        let convert = |gossiped: &GossipMember| {
            let mut member = membership::catalog_member(gossiped, &self.record).ok()?;
            if membership::sync_lag(gossiped).is_some() && member.replaces_node(served) {
                // The instances under its name are still those of its predecessor.
                member.liveness = Liveness::Failed;
            } else if self.is_unconfirmed(gossiped, served) {
                member.liveness = Liveness::Unconfirmed;
            }
            Some(member)
        };
        members.iter().filter_map(convert).collect()
    }

    /// Returns whether a live member's check results may be too old for its host to be put back into service.
    fn is_unconfirmed(&self, member: &GossipMember, served: View<'_>) -> bool {
        match membership::sync_lag(member) {
            None => false,
            // When a long partition heals, the log has the hosts on this side as failed until they have synced with
            // it. Those that are in service here must count as alive, or the merge of the log would take them out.
            Some(SyncLag::Pending) => {
                let is_in_service = served.node(&member.name).is_some_and(|node| is_marked_alive(&node));
                !is_in_service || self.has_just_returned(member)
            }
            Some(SyncLag::Stalled) => true,
        }
    }

    /// Returns whether a member has restarted or was on the other side, so that it may really have failed.
    fn has_just_returned(&self, member: &GossipMember) -> bool {
        if member.id == self.record.id.as_str() {
            // This node's `since` is also reset when it refutes its failure after a partition.
            let agent = &self.local_agent;
            return !agent.sync_progress().has_synced || agent.has_resumed_states();
        }
        // An agent on this side announces no lag until it has been without a leader for this long.
        member.since.elapsed() < SYNC_STALL_TIMEOUT
    }

    /// Tells the local agent which provisional catalogs to sync with. Never returns.
    pub(crate) async fn update_targets(self, client: NodeClient) {
        let transport: Arc<dyn NodeTransport> = Arc::new(client);
        let mut changes = self.lan_pool.changes();
        loop {
            changes.borrow_and_update();
            let targets: ProvisionalTargets = choose_targets(&self.lan_pool, |member| self.target(member, &transport));
            self.local_agent.set_provisional_targets(targets);
            sleep(CHECK_INTERVAL).await;
            // Either way the next scan is due.
            let _ = tokio::time::timeout(SCAN_INTERVAL, changes.changed()).await;
        }
    }

    /// Returns the provisional catalog of a member, if this node would also send it other requests. Anyone can set a
    /// tag, and the calls carry tokens.
    fn target(&self, member: &GossipMember, transport: &Arc<dyn NodeTransport>) -> Option<Arc<dyn SyncTarget>> {
        let server: NodeEndpoint = match &self.role {
            RunningRole::Server(own, _) if member.id == self.record.id.as_str() => {
                return Some(Arc::new(own.replica.discovery()));
            }
            RunningRole::Server(own, _) => {
                let known = own.replica.cluster().servers.into_iter().find(|it| it.server.id == member.id)?;
                own.local.current_endpoint(&known.server)
            }
            RunningRole::Client(uplink) => uplink.servers().into_iter().find(|it| it.name == member.name)?.endpoint,
        };
        remote_target(member, server, transport)
    }
}

/// Returns the catalogs that live servers announce and that `target` accepts, by their IDs.
fn choose_targets<T>(pool: &GossipPool, target: impl Fn(&GossipMember) -> Option<T>) -> BTreeMap<u64, T> {
    let members = pool.members();
    let mut targets = Vec::new();
    for member in members.servers().iter().filter(|member| member.status == MemberStatus::Alive) {
        if targets.len() < TARGETS_MAX
            && let Some(status) = membership::provisional_status(member)
            && let Some(target) = target(member)
        {
            targets.push((status.id, target));
        }
    }
    targets.into_iter().collect()
}

/// Returns the catalog at `server`, unless the member that announces it has another address.
fn remote_target(
    member: &GossipMember,
    server: NodeEndpoint,
    transport: &Arc<dyn NodeTransport>,
) -> Option<Arc<dyn SyncTarget>> {
    let is_its_address = membership::rpc_address(member) == Some(server.address);
    is_its_address.then(|| Arc::new(RemoteProvisionalCatalog { transport: transport.clone(), server }) as _)
}

/// Sets the gauges of a server's provisional catalog.
pub(crate) fn record_gauges(status: Option<ProvisionalStatus>) {
    metrics::gauge!("tribune.provisional.active").set(f64::from(u8::from(status.is_some())));
    metrics::gauge!("tribune.provisional.differing_nodes").set(status.map_or(0, |it| it.differing_nodes) as f64);
}

/// Keeps the tag with the status of this server's provisional catalog up to date.
pub(crate) async fn announce_provisional_status(server: LocalServer) {
    let mut announced = None;
    let mut announced_at = Instant::now();
    let mut was_full = false;
    loop {
        let status = server.replica.provisional_status();
        if is_announcement_due(status, announced, announced_at.elapsed()) {
            server.announce_tag(ProvisionalStatus::TAG, status.map(|status| status.to_string())).await;
            record_gauges(status);
            announced = status;
            announced_at = Instant::now();
        }
        // A leader that cannot commit collects no reports, so `tribune status` would not learn the cause.
        let is_full = status.is_some() && server.replica.is_disk_full();
        if is_full != was_full {
            server.announce_tag(DISK_FULL_TAG, is_full.then(|| "1".to_owned())).await;
            was_full = is_full;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns whether `status` has to replace one that was announced `age` ago.
fn is_announcement_due(status: Option<ProvisionalStatus>, announced: Option<ProvisionalStatus>, age: Duration) -> bool {
    let is_same_catalog = status.map(|it| it.id) == announced.map(|it| it.id);
    status != announced && (!is_same_catalog || age >= COUNT_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::fixtures::{SERVER_TAGS, TestLan, dc, eventually, member, server_info, status_of};

    #[test]
    fn another_catalog_is_announced_at_once_and_another_count_after_an_interval() {
        let status = |id, differing_nodes| Some(ProvisionalStatus { id, since: 1, differing_nodes });
        for (current, announced, expected) in [
            (None, None, [false, false]),
            (status(1, 0), None, [true, true]),
            (status(1, 0), status(1, 0), [false, false]),
            (status(1, 5), status(1, 0), [false, true]),
            (status(2, 0), status(1, 0), [true, true]),
            (None, status(1, 0), [true, true]),
        ] {
            let due = [Duration::ZERO, COUNT_INTERVAL].map(|age| is_announcement_due(current, announced, age));
            assert_eq!(due, expected, "{current:?} after {announced:?}");
        }
    }

    /// Adds a member that announces a catalog with its own number as the ID.
    async fn join_with_catalog(lan: &mut TestLan, number: u8, role_tags: &[(&str, &str)]) {
        let status = ProvisionalStatus { id: number.into(), since: 1, differing_nodes: 0 }.to_string();
        let mut tags = role_tags.to_vec();
        tags.push((ProvisionalStatus::TAG, status.as_str()));
        lan.join(number, &tags).await;
    }

    #[tokio::test(start_paused = true)]
    async fn only_live_and_accepted_servers_with_a_catalog_are_targets() {
        let mut lan = TestLan::default();
        let pool = lan.start(1, SERVER_TAGS).await;
        for number in 2..=4 {
            join_with_catalog(&mut lan, number, SERVER_TAGS).await;
        }
        join_with_catalog(&mut lan, 5, &[]).await;
        lan.crash(3);
        eventually("gossip detects the failure", || status_of(&pool, 3) == Some(MemberStatus::Failed)).await;
        let targets = choose_targets(&pool, |member| (member.name != "n4").then(|| member.name.clone()));
        assert_eq!(targets, BTreeMap::from([(2, "n2".to_owned())]));
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_targets_is_limited_and_rejected_servers_do_not_count() {
        let mut lan = TestLan::default();
        let pool = lan.start(1, SERVER_TAGS).await;
        for number in (2..=u8::MAX).take(TARGETS_MAX + 2) {
            join_with_catalog(&mut lan, number, SERVER_TAGS).await;
        }
        assert_eq!(choose_targets(&pool, |member| (member.name != "n10").then_some(())).len(), TARGETS_MAX);
    }

    #[tokio::test]
    async fn a_member_with_another_address_than_the_known_server_is_no_target() {
        let transport: Arc<dyn NodeTransport> = Arc::new(NodeClient::plain());
        let announcer = member(2, MemberStatus::Alive, SERVER_TAGS);
        let is_target_at = |number: u8| {
            let server = NodeEndpoint { address: server_info(number).address, datacenter: dc("dc1") };
            remote_target(&announcer, server, &transport).is_some()
        };
        assert_eq!([2, 3].map(is_target_at), [true, false]);
    }
}
