//! Connects provisional catalogs to gossip. A server announces its own in a tag, every agent syncs with those that are
//! announced, and the leader shifts the index for servers that cannot request that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{debug, info};
use tribune_core::membership::Member;
use tribune_core::state::{ProvisionalRange, ProvisionalStatus};
use tribune_core::{Index, SyncTarget};
use tribune_gossip::{GossipMember, MemberStatus};
use tribune_local::ProvisionalTargets;
use tribune_net::{NodeEndpoint, NodeTransport};
use tribune_remote::RemoteProvisionalCatalog;

use super::RunningNode;
use super::role::RunningRole;
use crate::membership;
use crate::server::ServerAgent;

/// Interval between checks of this server's own catalog, and minimum interval between scans of the members.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum interval between scans of the members, because a server can become usable without a change in gossip.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum interval between announcements that differ only in the number of nodes.
const COUNT_INTERVAL: Duration = Duration::from_secs(3);

/// How long the leader leaves the shift to a live server, which requests it once the log has caught up.
const HANDOVER_MAX: Duration = Duration::from_secs(15);

/// How long the leader leaves the shift to a server that gossip lists as failed. When a partition heals, the server's
/// tag can arrive before it has refuted its failure.
const REFUTATION_MAX: Duration = Duration::from_secs(5);

/// Minimum interval between shifts for other servers, which limits how fast forged tags could use up the indexes.
const SHIFT_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of provisional catalogs that an agent syncs with.
const TARGETS_MAX: usize = 16;

impl RunningNode {
    /// Runs this node's duties for provisional catalogs. Never returns.
    pub(crate) async fn follow_provisional_catalogs(&self) {
        let RunningRole::Server(server, _) = &self.parts.role else { return self.update_targets().await };
        tokio::join!(
            self.update_targets(),
            server.replica.maintain_provisional(|| self.catalog_members()),
            announce_status(server),
            self.shift_for_other_servers(server),
        );
    }

    fn catalog_members(&self) -> Vec<Member> {
        let members = self.parts.lan_pool.members();
        members.iter().filter_map(|it| membership::catalog_member(it, &self.record).ok()).collect()
    }

    /// Tells the local agent which provisional catalogs to sync with.
    async fn update_targets(&self) {
        let transport: Arc<dyn NodeTransport> = Arc::new(self.parts.security.lan_client());
        let mut changes = self.parts.lan_pool.changes();
        loop {
            changes.borrow_and_update();
            let members = self.parts.lan_pool.members();
            let alive = members.iter().filter(|member| member.status == MemberStatus::Alive);
            let target = |member| Some((membership::provisional_status(member)?.id, self.target(member, &transport)?));
            let targets: ProvisionalTargets = alive.filter_map(target).take(TARGETS_MAX).collect();
            self.parts.local_agent.set_provisional_targets(targets);
            drop(members);
            sleep(CHECK_INTERVAL).await;
            // Either way the next scan is due.
            let _ = tokio::time::timeout(SCAN_INTERVAL, changes.changed()).await;
        }
    }

    /// Returns the provisional catalog of a member, if this node would also send it other requests. Anyone can set a
    /// tag, and the calls carry tokens.
    fn target(&self, member: &GossipMember, transport: &Arc<dyn NodeTransport>) -> Option<Arc<dyn SyncTarget>> {
        let server: NodeEndpoint = match &self.parts.role {
            RunningRole::Server(own, _) if member.id == self.record.id.as_str() => {
                return Some(Arc::new(own.replica.discovery()));
            }
            RunningRole::Server(own, _) => {
                let known = own.replica.cluster().servers.into_iter().find(|it| it.server.id == member.id)?;
                own.current_endpoint(&known.server)
            }
            RunningRole::Client(uplink) => uplink.servers().into_iter().find(|it| it.name == member.name)?.endpoint,
        };
        let is_its_address = membership::rpc_address(member) == Some(server.address);
        is_its_address.then(|| Arc::new(RemoteProvisionalCatalog { transport: transport.clone(), server }) as _)
    }

    /// While this server leads, shifts the index past the catalogs of servers that have failed or cannot reach it. Their
    /// clients can then move to the log without seeing a lower index.
    async fn shift_for_other_servers(&self, server: &ServerAgent) {
        // The announced ceilings by server ID, each with the time since which this server has led and known it. Anyone
        // can set a tag, so only Raft peers are added. They stay when Autopilot removes them.
        let mut ceilings: BTreeMap<String, (Index, Instant)> = BTreeMap::new();
        let mut next_shift = Instant::now();
        loop {
            sleep(SCAN_INTERVAL).await;
            let cluster = server.replica.cluster();
            let index = server.replica.state().index();
            let members = self.parts.lan_pool.members();
            for member in members.iter().filter(|member| cluster.servers.iter().any(|it| it.server.id == member.id)) {
                let ceiling = membership::provisional_status(member).map(|status| status.ceiling).unwrap_or_default();
                let known = ceilings.entry(member.id.to_string()).or_insert((ceiling, Instant::now()));
                if known.0 != ceiling || !cluster.is_leader {
                    *known = (ceiling, Instant::now());
                }
            }

            ceilings.retain(|_, (ceiling, _)| *ceiling > index && ProvisionalRange::is_plausible(*ceiling, index));
            let is_alive = |id: &str| members.iter().any(|it| it.id == id && it.status == MemberStatus::Alive);
            let due = ceilings.iter().filter(|(id, (_, since))| is_shift_due(is_alive(id), since.elapsed()));
            let may_shift = cluster.is_leader && Instant::now() >= next_shift;
            let Some(ceiling) = due.map(|(_, known)| known.0).max().filter(|_| may_shift) else { continue };
            drop(members);
            match server.replica.shift_index(ceiling).await {
                Ok(()) => {
                    info!(index = %ceiling, "shifted the index past the provisional catalog of another server");
                    next_shift = Instant::now() + SHIFT_INTERVAL;
                }
                Err(error) => debug!(%error, "failed to shift the index past the catalog of another server"),
            }
        }
    }
}

/// Returns whether the leader shifts the index for a server whose catalog it has known of for this long. Watchers then
/// move to the log, where they see older data unless the agents have synced.
fn is_shift_due(is_alive: bool, known_for: Duration) -> bool {
    known_for >= if is_alive { HANDOVER_MAX } else { REFUTATION_MAX }
}

/// Sets the gauges of a server's provisional catalog.
pub(super) fn record_gauges(status: Option<ProvisionalStatus>) {
    metrics::gauge!("tribune.provisional.active").set(f64::from(u8::from(status.is_some())));
    metrics::gauge!("tribune.provisional.differing_nodes").set(status.map_or(0, |it| it.differing_nodes) as f64);
}

/// Keeps the tag with the status of this server's provisional catalog up to date.
async fn announce_status(server: &ServerAgent) {
    let mut announced = None;
    let mut announced_at = Instant::now();
    let essentials = |status: Option<ProvisionalStatus>| status.map(|it| (it.id, it.ceiling));
    loop {
        let status = server.replica.provisional_status();
        let is_due = essentials(status) != essentials(announced) || announced_at.elapsed() >= COUNT_INTERVAL;
        if is_due && status != announced {
            server.announce_tag(ProvisionalStatus::TAG, status.map(|status| status.to_string())).await;
            record_gauges(status);
            announced = status;
            announced_at = Instant::now();
        }
        sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shift_is_delayed_for_failed_and_live_servers() {
        let due_after = |is_alive| (0..).find(|seconds| is_shift_due(is_alive, Duration::from_secs(*seconds)));
        assert_eq!([due_after(false), due_after(true)], [Some(5), Some(15)]);
    }
}
