//! Marks the enrolled hosts that are gone as absent, which frees their names. [`HostAbsences`] decides which those are.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use tribune_core::acl::{AclId, HostChange};
use tribune_core::membership::HostAbsences;
use tribune_core::{Authority, Topic};
use tribune_raft::{LeaderTerm, Replica};

/// Minimum and maximum time between two rounds.
const ROUND_PAUSE: Duration = Duration::from_secs(1);
const ROUND_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of hosts that one log entry removes, each with its instances.
const REAPED_HOSTS_MAX: usize = 128;

/// Reaps hosts as the leader of `term`. Never returns.
pub(crate) async fn reap_hosts(replica: &Replica, term: &LeaderTerm, timeout: Duration) {
    let started = Instant::now();
    let mut absences = HostAbsences::new(timeout);
    loop {
        sleep(ROUND_PAUSE).await;
        let servers: Vec<_> = replica.cluster().servers.iter().map(|peer| peer.server.name.folded()).collect();
        let state = replica.state();
        let mut due = absences.observe(state.view(&Authority::Unrestricted), &servers, started.elapsed());
        due.truncate(REAPED_HOSTS_MAX);
        let seen = state.index();
        drop(state);

        if !due.is_empty() {
            propose_reaping(replica, term, due).await;
            // This ends their timers. A host that is just returning has its node again by the next round, but no passing
            // liveness check yet, and would be reaped over and over.
            absences.observe(replica.state().view(&Authority::Unrestricted), &servers, started.elapsed());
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
