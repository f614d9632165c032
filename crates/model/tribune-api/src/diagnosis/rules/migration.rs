//! The rules about a migration from Consul in which Tribune is in charge.

use super::{Diagnosis, first_and_more};
use crate::diagnosis::ProblemKind as Kind;

impl Diagnosis<'_> {
    pub(super) fn check_idle_consul(&mut self) {
        let status = self.status;
        for (first, nodes) in self.split(&status.failing_handbacks).filter_map(first_and_more) {
            let what = format!(
                "Consul's agent on {nodes} cannot be updated with the services that are registered in Tribune. Any \
                 datacenter or peer that runs Consul gets outdated services."
            );
            let next = format!("On {first}, check that Consul's agent runs. Tribune's log there has the reason.");
            self.warn(Kind::ConsulOutdated, first, &what, &next);
        }
        for (first, nodes) in self.split(&status.awaiting_clean_up).filter_map(first_and_more) {
            let what = format!(
                "The migration is finished, but Tribune on {nodes} still needs Consul's files and the redirect rules. \
                 Losing either would cut off its clients."
            );
            self.warn(Kind::CleanUpPending, first, &what, "On each such host, run `sudo tribune takeover clean-up`.");
        }
        let Some(consul) = &status.idle_consul else { return };
        if let Some(hosts) = &consul.uncovered_hosts {
            let what = format!(
                "Clients on {hosts} do not reach Tribune, which is in charge. What they write to Consul is lost, and \
                 a lock can be granted twice."
            );
            let next = "On those hosts, run `sudo tribune join -from-consul` with an invitation, or stop Consul.";
            self.fault(Kind::WritesLost, hosts, &what, next);
        }
        if let Some(server) = &consul.refresh_fails_on {
            let what = "Tribune cannot copy its changes to the Consul cluster that it has taken over from. Datacenters \
                        that run Consul get outdated keys, tokens or nodes.";
            let next = format!("Check that Consul has a leader. Tribune's log on {server} has the reason.");
            self.warn(Kind::ConsulOutdated, server, what, &next);
        }
        if let Some(server) = &consul.lost_writes_found_by {
            let what = "Writes have reached Consul instead of Tribune in the last hour. They are lost, because Tribune \
                        is in charge.";
            let next = format!(
                "Tribune's log on {server} names the records. Point the applications that wrote them at a Tribune \
                 agent of this datacenter."
            );
            self.warn(Kind::WritesLost, server, what, &next);
        }
    }
}
