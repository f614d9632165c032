//! What is no problem in a copy from `init -restore -rehearse`.

use super::Diagnosis;
use crate::diagnosis::ProblemKind as Kind;

/// The problems that follow from the isolation of a copy. Their remedies would connect it to the hosts and datacenters
/// of the real one, or have its backups stored with the real ones.
const EXPECTED_KINDS: [Kind; 8] = [
    Kind::HostsMissing,
    Kind::AclReplication,
    Kind::KvCopyFrozen,
    Kind::KvCopyBehind,
    Kind::BackupOutdated,
    Kind::LeaseOverdue,
    Kind::AgentsUnmonitored,
    Kind::NodesUnreachable,
];

impl Diagnosis<'_> {
    pub(super) fn excuse_rehearsal(&mut self) {
        if self.status.is_rehearsal() {
            self.problems.retain(|problem| !EXPECTED_KINDS.contains(&problem.kind));
        }
    }
}
