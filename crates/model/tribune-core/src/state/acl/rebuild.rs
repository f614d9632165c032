//! The first state of a datacenter that has lost all its servers, and continues from a backup.
//!
//! A restore lets the running datacenter decide about hosts and other datacenters. Here there is none, so the backup
//! takes its place, except for the lost servers and for invitations, which may have been used or revoked since.

use crate::acl::{AclKey, EnrolledHost, HostCredential, HostEnd};
use crate::ids::{DatacenterName, Index, NodeName};
use crate::state::catalog::StateChange;
use crate::state::change_recorder::ChangeRecorder;
use crate::state::{RestoreMark, SnapshotError, SnapshotRecord, State};
use crate::time::Timestamp;

/// Describes the server on which a datacenter is rebuilt.
#[derive(Debug, Clone)]
pub struct DatacenterRebuild {
    /// The name of the datacenter.
    pub datacenter: DatacenterName,
    /// The node name of the server.
    pub node: NodeName,
    /// Its key and token.
    pub credential: HostCredential,
    /// The current time.
    pub now: Timestamp,
    /// Whether the saved datacenter goes on running. The state then has no addresses of other datacenters, and no
    /// tombstones of the saved servers.
    pub is_rehearsal: bool,
}

/// The reason that a datacenter cannot be rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// The records are not those of a state.
    #[error("the backup has an invalid state: {0}")]
    Invalid(#[from] SnapshotError),
    /// The server would displace a client host.
    #[error("the name {0} belongs to a client host of the backup; choose another one with -node")]
    NameInUse(NodeName),
}

impl DatacenterRebuild {
    /// The position in the new log that the state has.
    pub const LOG_POSITION: u64 = 1;

    /// Builds the state from the records of a backup.
    pub fn build_state(&self, mut records: Vec<SnapshotRecord>) -> Result<State, RebuildError> {
        let Some(SnapshotRecord::Header { index: saved, .. }) = records.first() else {
            return Err(SnapshotError::Header.into());
        };
        // Clients hold indexes from after the backup.
        let at = Index(saved.0.saturating_add(Index::RESTORE_MARGIN));
        State::default().delay_freed_locks(&mut records);
        let mut state = State::from_records(records.into_iter().map(|record| record.rebased_to(at)))?;
        if state.acl.host_named(self.node.as_str()).is_some_and(|host| !host.is_server && !state.is_host_absent(host)) {
            return Err(RebuildError::NameInUse(self.node.clone()));
        }
        self.replace_servers(&mut state, at);

        let mut kept = State { acl: state.acl.clone(), ..State::default() };
        for invitation in state.acl.invitations() {
            kept.acl.remove_object(&AclKey::Invitation(invitation.id.clone()));
        }
        if !self.is_rehearsal {
            kept.federation = state.federation.clone();
            // The lost servers may be running, and must not pass for those of the rebuild in its first announcement.
            kept.federation.mark_servers_left(&self.datacenter);
        }
        let seconds = self.now.duration_since(Timestamp(0)).as_secs();
        state.take_over_from(&kept, RestoreMark { at, index_shift: at.0 - Self::LOG_POSITION, seconds });
        Ok(state)
    }

    fn replace_servers(&self, state: &mut State, at: Index) {
        let lost: Vec<_> = state.acl.hosts().filter(|host| host.is_server).map(|host| host.id.clone()).collect();
        let mut change = StateChange::new(state, at, ChangeRecorder::default());
        for id in &lost {
            change.end_host(id, HostEnd::Revoked);
        }
        if self.is_rehearsal {
            // Restoring a snapshot of the copy in the real datacenter would otherwise revoke its running servers.
            change.state.acl.hosts.forget_tombstones(&lost);
        }

        let host = EnrolledHost::new_server(&self.node, &self.credential.key, at);
        change.vacate_name(&self.node.folded());
        change.add_host(host.token(&self.datacenter, self.credential.token, self.now), host);
        change.finish();
    }
}
