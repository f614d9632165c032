//! The rules about other datacenters.

use super::Diagnosis;
use crate::diagnosis::{Problem, ProblemKind as Kind, ServerStatus};

impl Diagnosis<'_> {
    pub(super) fn check_federation(&mut self) {
        let status = self.status;
        // The federation also reports this datacenter's first expiry, but in less detail.
        let has_old_certificate = self.problems.iter().any(|problem| problem.kind == Kind::CertificateExpiring);
        let is_own_expiry = |it: &Problem| it.kind == Kind::CertificateExpiring && it.subject == status.datacenter;
        let reported = status.federation_problems.iter().filter(|it| !(has_old_certificate && is_own_expiry(it)));
        self.problems.extend(reported.cloned());
        if self.is_itemized {
            self.itemize_unreachable_datacenters();
        }

        let Some(copy) = &status.acl_copy else { return };
        let source = &copy.source;
        if let Some(reason) = &copy.error {
            let what = format!("ACL replication from {source} is failing: {reason}.");
            let next = format!(
                "Tokens deleted in {source} since the last successful replication still work here. If {source} is \
                 running, run tribune status there too."
            );
            self.fault(Kind::AclReplication, source, &what, &next);
        } else if copy.confirmed.is_none() {
            let what = format!("The leader has not replicated ACLs from {source} yet, so new tokens are rejected.");
            self.fault(
                Kind::AclReplication,
                source,
                &what,
                "If this persists, check the link with tribune federation.",
            );
        }
    }

    /// The federation reports the loss of all other datacenters as one problem, whose subject is one of them.
    fn itemize_unreachable_datacenters(&mut self) {
        let status = self.status;
        let reported = || status.federation_problems.iter().filter(|it| it.kind == Kind::DatacenterUnreachable);
        let Some(summary) = reported().next() else { return };
        for datacenter in status.datacenters.iter().flatten().filter(|it| it.is_cut_off()) {
            if reported().all(|problem| problem.subject != datacenter.name) {
                self.problems.push(Problem { subject: datacenter.name.clone(), ..summary.clone() });
            }
        }
    }

    pub(super) fn check_wan_access(&mut self, ServerStatus { name, address, blocked_from, .. }: &ServerStatus) {
        let Some(datacenter) = blocked_from else { return };
        let what = format!(
            "Server {name} cannot connect to {datacenter}, although other servers can. Its requests pass through them."
        );
        let next = format!(
            "Let {address} reach all servers of the other datacenters at their addresses in `tribune members -wan`."
        );
        self.warn(Kind::WanBlocked, name, &what, &next);
    }
}
