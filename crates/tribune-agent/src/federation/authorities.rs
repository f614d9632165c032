//! Gives the TLS layer the CAs that the primary has recorded for other datacenters, and opens the WAN port to callers
//! without a certificate while a datacenter is invited.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};
use tracing::debug;
use tribune_core::acl::{AclChange, DatacenterAdmission, InvitedRole};
use tribune_core::state::AclTable;
use tribune_core::{Authority, Catalog, Command, DatacenterName, State, Topic};
use tribune_federation::WanTopology;
use tribune_raft::{LeaderDuty, LeaderTerm, Replica};

use super::Federation;

/// Maximum wait for a change. The state of a server that restarts without a leader arrives without one.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum time between rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

/// The CA certificates of other datacenters, in DER.
type AuthoritiesByName = BTreeMap<DatacenterName, Vec<Vec<u8>>>;

/// The primary's duty to tell the datacenters that share its external CA of a new `ca_file`.
pub(crate) struct SharedCaUpdates {
    pub(crate) federation: Federation,
    pub(crate) replica: Replica,
}

impl LeaderDuty for SharedCaUpdates {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            loop {
                let update = self.federation.shared_ca_update(&self.replica.state());
                if let Some(change) = update
                    && let Err(error) = term.propose(Command::Acl(Box::new(change))).await
                {
                    debug!(%error, "failed to record the new external CA for the invited datacenters");
                }
                // A reload of the file changes no state that could be waited for.
                sleep(ROUND_INTERVAL).await;
            }
        })
    }
}

impl Federation {
    /// Follows the admissions and invitations in the state. Never returns.
    pub(crate) async fn follow_authorities(self, replica: Replica) {
        let mut known = AuthoritiesByName::new();
        let mut applied = None;
        loop {
            let state =
                Catalog::cached(&replica, &Topic::Acl, &Authority::Unrestricted).unwrap_or_else(|| replica.state());
            let index = state.index_of(&Topic::Acl);
            if applied.replace(index) != Some(index) {
                known = self.apply_authorities(state.acl(), &known);
            }
            drop(state);
            sleep(ROUND_PAUSE).await;
            replica.changed(&Topic::Acl, index, Instant::now() + ROUND_INTERVAL).await;
        }
    }

    /// Returns the change that tells the invited datacenters of a new `ca_file`, if this is the primary.
    fn shared_ca_update(&self, state: &State) -> Option<AclChange> {
        let configured_primary = WanTopology::acl_primary(&self.links)?;
        readmission(state, &self.own_datacenter, &configured_primary, self.tls.authority_certificates())
    }

    fn apply_authorities(&self, acl: &AclTable, known: &AuthoritiesByName) -> AuthoritiesByName {
        let current = recorded_authorities(acl, &self.own_datacenter);

        // Used and revoked invitations count, so that their holders can repeat a request or learn why it fails.
        let invitations = acl.invitations().filter(|it| matches!(it.role, InvitedRole::Datacenter { .. }));
        let end = invitations.map(|it| it.expires).max();
        let end = end.and_then(|end| UNIX_EPOCH.checked_add(Duration::from_millis(end.0)));
        self.tls.set_federation_trust(current.clone(), end);

        // The directory often names a datacenter before its CA is replicated, and its link has then been rejected.
        for (name, _) in current.iter().filter(|(name, authorities)| known.get(name) != Some(authorities)) {
            self.links.retry_link(name);
        }
        current
    }
}

/// Returns the change that records `authorities` for `own`, if that is the primary and has shared other ones.
fn readmission(
    state: &State,
    own: &DatacenterName,
    configured_primary: &DatacenterName,
    authorities: Vec<Vec<u8>>,
) -> Option<AclChange> {
    let recorded = state.acl().admission(own).filter(|recorded| recorded.has_shared_ca)?;
    let primary = state.federation().primary(configured_primary).clone();
    let admission = DatacenterAdmission { authorities, ..recorded.clone() };
    (primary == *own && admission != *recorded).then_some(AclChange::Admit { primary, admission })
}

/// Returns the CAs of other datacenters that `own` takes from the log.
fn recorded_authorities(acl: &AclTable, own: &DatacenterName) -> AuthoritiesByName {
    // A datacenter that shares the external CA has it in `ca_file`, where an operator may just have replaced it.
    let has_shared_ca = acl.admission(own).is_some_and(|own| own.has_shared_ca);
    let recorded = acl.admissions().filter(|it| it.datacenter != *own && !it.authorities.is_empty());
    let recorded = recorded.filter(|it| !(has_shared_ca && it.has_shared_ca));
    recorded.map(|it| (it.datacenter.clone(), it.authorities.clone())).collect()
}

#[cfg(test)]
mod tests {
    use tribune_core::Index;
    use tribune_core::acl::AclObject;
    use tribune_core::federation::{FederationChange, Promotion};

    use super::*;
    use crate::supervisor::fixtures::dc;

    #[test]
    fn recorded_cas_are_trusted_except_the_own_and_a_shared_one() {
        let with_ca = |name: &str| DatacenterAdmission::with_authorities(dc(name), vec![name.as_bytes().to_vec()]);
        let admissions = [
            DatacenterAdmission { has_shared_ca: true, ..with_ca("dc1") },
            DatacenterAdmission { has_shared_ca: true, ..with_ca("dc2") },
            with_ca("dc3"),
            DatacenterAdmission::new(dc("dc4"), None),
        ];
        let copy = AclChange::Copy { put: Vec::from(admissions.map(AclObject::Admission)), removed: Vec::new() };
        let mut state = State::default();
        state.apply(Index(1), &Command::Acl(Box::new(copy)));

        let trusted_by = |own: &str| Vec::from_iter(recorded_authorities(state.acl(), &dc(own)).into_keys());
        assert_eq!(trusted_by("dc1"), [dc("dc3")]);
        assert_eq!(trusted_by("dc3"), [dc("dc1"), dc("dc2")]);
    }

    #[test]
    fn only_the_current_primary_records_a_change_of_its_shared_ca() {
        let shared = |name: &str, root: u8| DatacenterAdmission {
            has_shared_ca: true,
            ..DatacenterAdmission::with_authorities(dc(name), vec![vec![root]])
        };
        let admissions =
            [shared("dc1", 1), shared("dc2", 1), DatacenterAdmission::with_authorities(dc("dc3"), vec![vec![1]])];
        let copy = AclChange::Copy { put: Vec::from(admissions.map(AclObject::Admission)), removed: Vec::new() };
        let mut state = State::default();
        state.apply(Index(1), &Command::Acl(Box::new(copy)));
        let update = |state: &State, own: &str, primary: &str, root: u8| {
            readmission(state, &dc(own), &dc(primary), vec![vec![root]])
        };
        let admit = |name: &str| Some(AclChange::Admit { primary: dc(name), admission: shared(name, 2) });

        assert_eq!(update(&state, "dc1", "dc1", 2), admit("dc1"));
        assert_eq!(update(&state, "dc1", "dc1", 1), None, "the CA is unchanged");
        assert_eq!(update(&state, "dc2", "dc1", 2), None, "it is a secondary");
        assert_eq!(update(&state, "dc3", "dc3", 2), None, "its CA is not shared");

        state.apply(Index(2), &FederationChange::Promote(Promotion { generation: 1, datacenter: dc("dc2") }).into());
        assert_eq!(update(&state, "dc1", "dc1", 2), None);
        assert_eq!(update(&state, "dc2", "dc1", 2), admit("dc2"));
    }
}
