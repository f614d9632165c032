//! Announces in a gossip tag that this agent's check results do not reach the catalog. Gossip needs neither the
//! servers' RPC port nor a certificate, so the tag arrives when the results do not. The leader decides what follows.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{debug, warn};
use tribune_core::membership::SyncLag;
use tribune_gossip::{CLUSTER_TAG, GossipMember, GossipPool, MemberStatus};
use tribune_local::{LocalAgent, SYNC_STALL_TIMEOUT};

use crate::membership;

/// Interval between looks at the progress of the sync.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between the attempts of a stalled agent. The sync's own backoff can exceed the leader's grace period.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What gossip says about the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GossipedServers {
    /// None is alive and has a cluster.
    Absent,
    /// All that are alive have a provisional catalog.
    Leaderless,
    Serving,
}

/// Keeps the tag up to date. Never returns.
pub(crate) async fn announce_sync_lag(pool: GossipPool, agent: LocalAgent) {
    // The pool starts with this value.
    let mut announced = Some(SyncLag::Pending);
    let mut last_outage = Instant::now();
    let mut retry_at = Instant::now();
    loop {
        let progress = agent.sync_progress();
        let is_stalled = progress.is_stalled();
        let servers = gossiped_servers(pool.members().servers());
        if servers != GossipedServers::Serving {
            last_outage = Instant::now();
        } else if is_stalled && retry_at <= Instant::now() {
            agent.request_full_sync();
            retry_at = Instant::now() + RETRY_INTERVAL;
        }

        // An outage neither begins a stall nor ends one. Without a leader, provisional catalogs get the results.
        let is_own_fault = announced == Some(SyncLag::Stalled) || last_outage.elapsed() >= SYNC_STALL_TIMEOUT;
        // The sync cannot always tell that the node has failed: its token may not read it, or the mark comes later.
        let is_starting = !progress.has_synced || (announced.is_some() && agent.has_resumed_states());
        let lag = if is_stalled && is_own_fault {
            Some(SyncLag::Stalled)
        } else if is_starting || (is_stalled && servers != GossipedServers::Leaderless) {
            Some(SyncLag::Pending)
        } else {
            None
        };
        if lag != announced {
            debug!(?lag, ?servers, "announcing whether this agent is in sync with the catalog");
            if let Err(error) = pool.set_tag(SyncLag::TAG, lag.map(|lag| lag.as_str().to_owned())).await {
                warn!(%error, "failed to announce whether this agent is in sync with the catalog");
            }
            announced = lag;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

fn gossiped_servers(servers: &[GossipMember]) -> GossipedServers {
    let mut found = GossipedServers::Absent;
    for server in servers.iter().filter(|server| server.status == MemberStatus::Alive) {
        if membership::provisional_status(server).is_some() {
            found = GossipedServers::Leaderless;
        } else if server.tags.contains_key(CLUSTER_TAG) {
            return GossipedServers::Serving;
        }
    }
    found
}
