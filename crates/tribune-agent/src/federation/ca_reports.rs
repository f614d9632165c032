//! Reports this datacenter's rotated CA to the others, until each has confirmed that it trusts only the new root.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use tribune_api::ca::OutdatedPeer;
use tribune_core::{Backoff, Command, DatacenterName};
use tribune_federation::{WanTopology, root_replacement};
use tribune_net::CaHistory;
use tribune_raft::{LeaderDuty, LeaderTerm, Replica};

use super::Federation;
use crate::identity::ca::trusted_roots::TrustedRoots;

/// Interval between checks for a datacenter to report to. They cause no traffic.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The delays between reports to the same datacenters.
const REPORT_BACKOFF: Backoff = Backoff::new(CHECK_INTERVAL, Duration::from_secs(30));

/// How long a datacenter may take to respond.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The leader's duty to report the rotations of the built-in CA.
pub(crate) struct CaReports {
    pub(crate) federation: Federation,
    pub(crate) replica: Replica,
    pub(crate) roots: Arc<TrustedRoots>,
}

/// Decides when reports are sent: at once if the datacenters differ from the last ones, and otherwise after a backoff.
struct CaReportSchedule {
    backoff: Backoff,
    due: Instant,
    previous: Vec<DatacenterName>,
}

impl CaReportSchedule {
    fn new(now: Instant) -> Self {
        Self { backoff: REPORT_BACKOFF, due: now, previous: Vec::new() }
    }

    fn is_due(&self, targets: &[DatacenterName], now: Instant) -> bool {
        targets != self.previous.as_slice() || now >= self.due
    }

    fn note_reports(&mut self, targets: Vec<DatacenterName>, now: Instant) {
        if targets != self.previous {
            self.backoff.reset();
        }
        self.due = now + self.backoff.next_delay();
        self.previous = targets;
    }
}

impl LeaderDuty for CaReports {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        Box::pin(self.federation.report_rotations(term, &self.replica, &self.roots))
    }
}

impl Federation {
    /// Never returns.
    async fn report_rotations(&self, term: &LeaderTerm, replica: &Replica, roots: &TrustedRoots) {
        let mut schedule = CaReportSchedule::new(Instant::now());
        loop {
            sleep(CHECK_INTERVAL).await;
            // Until the retirement, a server of this datacenter may still present a certificate of the old root.
            let Some(history) = roots.history().filter(|history| !history.version.is_rotating()) else { continue };
            self.update_own_record(term, replica, &history).await;

            let mut targets = self.reachability();
            targets.retain(|name, is_reachable| *is_reachable && self.is_outdated(name, history.version.generation));
            let targets: Vec<DatacenterName> = targets.into_keys().collect();
            if !schedule.is_due(&targets, Instant::now()) {
                continue;
            }
            let calls: Vec<_> = targets.iter().map(|name| self.report_to(name, &history)).collect();
            join_all(calls).await;
            schedule.note_reports(targets, Instant::now());
        }
    }

    /// Returns the datacenters that have not confirmed the root of this generation to this server.
    pub(crate) fn outdated_datacenters(&self, generation: u32) -> Vec<OutdatedPeer> {
        let outdated = self.reachability().into_iter().filter(|(name, _)| self.is_outdated(name, generation));
        outdated.map(|(name, reachable)| OutdatedPeer { name: name.to_string(), reachable }).collect()
    }

    fn is_outdated(&self, name: &DatacenterName, generation: u32) -> bool {
        self.confirmed_roots.lock().get(name).copied().unwrap_or_default() < generation
    }

    /// Acts on a record of this datacenter that has an old root, as it also may after a promotion or a rebuild.
    async fn update_own_record(&self, term: &LeaderTerm, replica: &Replica, history: &CaHistory) {
        let Some(change) = root_replacement(replica.state().acl(), &self.own_datacenter, history) else { return };
        // Without replication from the primary, the record stays old although the others have the new root.
        if self.acl_replication.load().current_error().is_none() {
            self.confirmed_roots.lock().clear();
        }
        let configured = WanTopology::acl_primary(&self.links);
        let primary = configured.map(|configured| replica.state().federation().primary(&configured).clone());
        if primary.as_ref() == Some(&self.own_datacenter)
            && let Err(error) = term.propose(Command::Acl(Box::new(change))).await
        {
            debug!(%error, "failed to record the new root of this datacenter");
        }
    }

    async fn report_to(&self, name: &DatacenterName, history: &CaHistory) {
        match timeout(REPORT_TIMEOUT, self.forwarder.report_root(name, history)).await {
            Ok(Ok(true)) => {
                self.confirmed_roots.lock().insert(name.clone(), history.version.generation);
            }
            outcome => debug!(dc = %name, ?outcome, "a datacenter has not confirmed the new root of this one"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::fixtures::dc;

    #[test]
    fn reports_back_off_until_the_outdated_datacenters_change() {
        let start = Instant::now();
        let mut schedule = CaReportSchedule::new(start);
        let mut reported = Vec::new();
        for round in 1..=12 {
            let now = start + CHECK_INTERVAL * round;
            let targets = if round < 10 { vec![dc("dc2")] } else { vec![dc("dc2"), dc("dc3")] };
            if schedule.is_due(&targets, now) {
                schedule.note_reports(targets, now);
                reported.push(round);
            }
        }
        assert_eq!(reported, [1, 2, 4, 8, 10, 11]);
    }
}
