//! Joins the LAN pool by resolving and trying the configured addresses until one responds. Joins again whenever this
//! node is alone or has no leader, because the names may resolve differently by then.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};
use tribune_core::Backoff;
use tribune_gossip::{GossipPool, MemberStatus};

use crate::config::settings::JoinSettings;
use crate::host_port::resolve_configured;

/// Initial backoff after a failed join. Doubles up to the configured interval.
const FIRST_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Interval between checks that the pool still has other members.
const MEMBER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum interval between attempts while there are other members but no leader.
const LEADERLESS_INTERVAL: Duration = Duration::from_secs(10);
/// Time given to the members known before a restart to respond, if `retry_join` names none of them.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct PoolJoiner {
    pub(crate) pool: GossipPool,
    pub(crate) joining: JoinSettings,
    /// This node's gossip address. Its port is the default for addresses without one.
    pub(crate) own_address: SocketAddr,
    pub(crate) has_leader: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl PoolJoiner {
    /// Joins, and joins again whenever this node is alone. Returns only when it gives up, with the reason.
    pub(crate) async fn run(self) -> Result<(), String> {
        self.warn_of_former_cluster().await;
        let mut searched = Instant::now();
        loop {
            let has_names = !self.joining.retry_join.is_empty();
            if has_names && self.is_alone() {
                self.retry_join().await?;
            }
            sleep(MEMBER_CHECK_INTERVAL).await;
            if (self.has_leader)() || self.is_alone() {
                searched = Instant::now();
            } else if searched.elapsed() >= self.joining.retry_interval.min(LEADERLESS_INTERVAL) {
                self.join_unknown_addresses().await;
                searched = Instant::now();
            }
        }
    }

    /// Joins the addresses at which no member is alive. Servers that started together may have found each other only in
    /// groups that are too small to elect a leader.
    async fn join_unknown_addresses(&self) {
        let mut addresses = self.resolve_names(&self.joining.retry_join).await;
        let members = self.pool.members();
        addresses
            .retain(|address| !members.iter().any(|it| it.address == *address && it.status == MemberStatus::Alive));
        if !addresses.is_empty() {
            self.join_addresses(&addresses).await;
        }
    }

    /// Warns if this node returns to its former members although `retry_join` points elsewhere. It waits for them
    /// first, because joining both at once could connect two clusters.
    async fn warn_of_former_cluster(&self) {
        let former = self.pool.former_members();
        if former.is_empty() {
            return;
        }

        let lookups = self.joining.retry_join.iter().map(|name| resolve_configured(name, self.own_address.port()));
        let mut configured: Vec<_> = join_all(lookups).await.into_iter().flatten().flatten().collect();
        configured.retain(|address| *address != self.own_address);
        if configured.is_empty() || configured.iter().any(|address| former.contains(address)) {
            return;
        }

        let mut changes = self.pool.changes();
        let _elapsed =
            timeout(REJOIN_TIMEOUT, async { while self.is_alone() && changes.changed().await.is_ok() {} }).await;
        if !self.is_alone() && !self.pool.members().iter().any(|member| configured.contains(&member.address)) {
            warn!(
                retry_join = ?configured,
                "rejoined the former cluster, which has no member at a retry_join address; to move this agent to \
                 another cluster, run `tribune leave` and start it again without rejoin_after_leave, a server with an \
                 empty data_dir"
            );
        }
    }

    async fn retry_join(&self) -> Result<(), String> {
        let mut backoff = Backoff::new(FIRST_RETRY_PAUSE, self.joining.retry_interval);
        let mut attempts = 0;
        while self.is_alone() {
            if self.try_addresses(&self.joining.retry_join).await {
                return Ok(());
            }
            attempts += 1;
            if self.joining.retry_max.is_some_and(|max| attempts >= max) {
                return Err(format!("failed to join the LAN pool after {attempts} attempts (retry_max)"));
            }
            warn!(pool = "LAN", again_in = ?backoff.delay(), "Join failed, will retry");
            sleep(backoff.next_delay()).await;
        }
        Ok(())
    }

    /// Returns whether this node sees no other live member.
    fn is_alone(&self) -> bool {
        self.pool.members().iter().filter(|member| member.status == MemberStatus::Alive).count() <= 1
    }

    /// Tries all addresses. Returns `false` if none responded, unless they all belong to this node.
    async fn try_addresses(&self, names: &[String]) -> bool {
        self.join_addresses(&self.resolve_names(names).await).await
    }

    async fn resolve_names(&self, names: &[String]) -> Vec<SocketAddr> {
        let lookups = join_all(names.iter().map(|name| resolve_configured(name, self.own_address.port()))).await;
        let log = |error: &_| warn!(pool = "LAN", %error, "failed to resolve join address");
        lookups.into_iter().filter_map(|found| found.inspect_err(log).ok()).flatten().collect()
    }

    async fn join_addresses(&self, addresses: &[SocketAddr]) -> bool {
        let outcome = self.pool.join(addresses).await;
        for (address, reason) in &outcome.failures {
            warn!(pool = "LAN", %address, why = %reason, "failed to join");
        }
        if outcome.joined > 0 {
            info!(pool = "LAN", count = outcome.joined, "Join completed");
        }
        outcome.joined > 0 || (outcome.own > 0 && outcome.failures.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::supervisor::fixtures::{TestLan, eventually, gossip_address, status_of, while_running};

    const RETRY_INTERVAL: Duration = Duration::from_secs(4);

    /// Returns the joiner of node 1, with the addresses of the nodes in `targets`.
    fn joiner(pool: &GossipPool, targets: &[u8], retry_max: Option<u64>) -> PoolJoiner {
        let retry_join = targets.iter().map(|number| gossip_address(*number).to_string()).collect();
        let joining = JoinSettings { retry_join, retry_interval: RETRY_INTERVAL, retry_max, rejoin_after_leave: false };
        PoolJoiner { pool: pool.clone(), joining, own_address: gossip_address(1), has_leader: Arc::new(|| true) }
    }

    #[tokio::test(start_paused = true)]
    async fn joining_backs_off_and_gives_up_after_retry_max() {
        let mut lan = TestLan::default();
        let pool = lan.start(1, &[]).await;
        let started = Instant::now();
        let joining = Box::pin(joiner(&pool, &[1, 2], Some(5)).run());
        let reason = timeout(Duration::from_secs(60), joining).await.unwrap().unwrap_err();
        assert!(reason.contains("after 5 attempts"), "{reason}");
        assert_eq!(started.elapsed().as_secs(), 1 + 2 + 4 + 4);
    }

    #[tokio::test(start_paused = true)]
    async fn the_own_address_alone_is_no_failure() {
        let mut lan = TestLan::default();
        let pool = lan.start(1, &[]).await;
        let joining = Box::pin(joiner(&pool, &[1], Some(1)).run());
        assert!(timeout(MEMBER_CHECK_INTERVAL * 2, joining).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_member_is_joined_and_another_once_the_node_is_alone() {
        let mut lan = TestLan::default();
        let pool = lan.start(1, &[]).await;
        while_running(joiner(&pool, &[2, 3], None).run(), async {
            sleep(RETRY_INTERVAL).await;
            lan.start(2, &[]).await;
            eventually("node 2 is joined", || status_of(&pool, 2) == Some(MemberStatus::Alive)).await;

            lan.crash(2);
            lan.start(3, &[]).await;
            eventually("node 3 is joined", || status_of(&pool, 3) == Some(MemberStatus::Alive)).await;
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn further_addresses_are_joined_only_without_a_leader() {
        let mut lan = TestLan::default();
        let pool = lan.start(1, &[]).await;
        lan.join(2, &[]).await;
        lan.start(3, &[]).await;
        let has_leader = Arc::new(AtomicBool::new(true));
        let shared = has_leader.clone();
        let joiner =
            PoolJoiner { has_leader: Arc::new(move || shared.load(Ordering::Relaxed)), ..joiner(&pool, &[2, 3], None) };
        while_running(joiner.run(), async {
            sleep(LEADERLESS_INTERVAL + MEMBER_CHECK_INTERVAL).await;
            assert_eq!(status_of(&pool, 3), None);

            has_leader.store(false, Ordering::Relaxed);
            eventually("node 3 is joined", || status_of(&pool, 3) == Some(MemberStatus::Alive)).await;
        })
        .await;
    }
}
