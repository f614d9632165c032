//! Marks the enrolled hosts that are gone as absent, which frees their names. [`HostAbsences`] decides which those are.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use tribune_core::acl::{AclId, HostChange};
use tribune_core::membership::HostAbsences;
use tribune_core::{Authority, FoldedName, Topic};
use tribune_raft::{LeaderTerm, Replica};

/// Minimum and maximum time between two rounds.
const ROUND_PAUSE: Duration = Duration::from_secs(1);
const ROUND_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of hosts that one log entry removes, each with its instances.
const REAPED_HOSTS_MAX: usize = 128;

/// Reaps hosts as the leader of `term`, except those that `running` names while the catalog is idle. Never returns.
pub(crate) async fn reap_hosts(
    replica: &Replica,
    term: &LeaderTerm,
    timeout: Duration,
    running: impl Fn() -> Vec<FoldedName>,
) {
    let started = Instant::now();
    let mut absences = HostAbsences::new(timeout);
    loop {
        sleep(ROUND_PAUSE).await;
        let mut kept: Vec<_> = replica.cluster().servers.iter().map(|peer| peer.server.name.folded()).collect();
        kept.extend(running());
        let state = replica.state();
        let mut due = absences.observe(state.view(&Authority::Unrestricted), &kept, started.elapsed());
        due.truncate(REAPED_HOSTS_MAX);
        let seen = state.index();
        drop(state);

        if !due.is_empty() {
            propose_reaping(replica, term, due).await;
            // This ends their timers. A host that is just returning has its node again by the next round, but no passing
            // liveness check yet, and would be reaped over and over.
            absences.observe(replica.state().view(&Authority::Unrestricted), &kept, started.elapsed());
        } else {
            replica.changed(&Topic::Acl, seen, Instant::now() + ROUND_INTERVAL.min(timeout)).await;
        }
    }
}

async fn propose_reaping(replica: &Replica, term: &LeaderTerm, hosts: Vec<AclId>) {
    let state = replica.state();
    let nodes: Vec<_> = hosts.iter().filter_map(|id| state.acl().host(id)).map(|host| host.node.to_string()).collect();
    match term.propose(HostChange::Reap(hosts).into()).await {
        Ok(_) => {
            metrics::counter!("tribune.enrollment.reaped").increment(nodes.len() as u64);
            info!(?nodes, "removed the nodes of hosts that are gone, and freed their names");
        }
        Err(error) => warn!(%error, "failed to free the names of hosts that are gone"),
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::Timestamp;
    use tribune_core::acl::{HostCredential, HostPublicKey, SecretHash, TokenSecret};

    use super::*;
    use crate::supervisor::fixtures::{LoneLeader, dc, eventually, node, while_running};

    const ABSENCE_TIMEOUT: Duration = Duration::from_secs(5);

    async fn enroll(leader: &LoneLeader, number: u8) {
        let node = node(number).name;
        let token = SecretHash::of(&TokenSecret::new(node.as_str()));
        let credential = HostCredential { key: HostPublicKey(vec![number]), token };
        leader
            .write(HostChange::AddFirstServer { node, datacenter: dc("dc1"), credential, now: Timestamp(1) }.into())
            .await;
    }

    fn is_absent(leader: &LoneLeader, name: &str) -> bool {
        let state = leader.replica.state();
        state.is_host_absent(state.acl().host_named(name).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_host_is_reaped_after_the_timeout_unless_it_is_a_raft_server_or_runs() {
        let leader = LoneLeader::start().await;
        enroll(&leader, 1).await;
        enroll(&leader, 2).await;
        enroll(&leader, 3).await;
        let running = || vec![FoldedName::new("n3")];
        while_running(reap_hosts(&leader.replica, &leader.term, ABSENCE_TIMEOUT, running), async {
            sleep(ABSENCE_TIMEOUT).await;
            assert!(!is_absent(&leader, "n2"));
            eventually("the host is reaped", || is_absent(&leader, "n2")).await;
            assert!(!is_absent(&leader, "n1") && !is_absent(&leader, "n3"));
        })
        .await;
        leader.stop().await;
    }
}
