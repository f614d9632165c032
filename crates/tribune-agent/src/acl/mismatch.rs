//! Warns about servers whose `acl.enabled` differs from this one's, because a client's permissions would then depend
//! on which server it reaches.

use std::collections::BTreeSet;

use tracing::warn;
use tribune_gossip::{GossipMember, GossipPool};

use crate::membership::ACCESS_CONTROL_TAG;

/// Warns once for each such server, until the pool ends.
pub(crate) async fn warn_of_acl_mismatches(pool: GossipPool, enabled: bool) {
    let mut changes = pool.changes();
    let mut reported = BTreeSet::new();
    loop {
        changes.mark_unchanged();
        for server in &new_mismatches(pool.members().servers(), enabled, &mut reported) {
            warn!(server, enabled, "another server has a different acl.enabled: set the same value on all agents");
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the differing servers that are not in `reported`, and replaces that with all differing ones.
fn new_mismatches(servers: &[GossipMember], enabled: bool, reported: &mut BTreeSet<String>) -> Vec<String> {
    let own = u8::from(enabled).to_string();
    let differing = servers.iter().filter(|member| member.tags.get(ACCESS_CONTROL_TAG).is_some_and(|tag| *tag != own));
    let differing: BTreeSet<String> = differing.map(|member| member.name.clone()).collect();
    let new = differing.difference(reported).cloned().collect();
    *reported = differing;
    new
}

#[cfg(test)]
mod tests {
    use tribune_gossip::MemberStatus;

    use super::*;
    use crate::supervisor::fixtures::member;

    #[test]
    fn a_mismatch_is_reported_once_until_it_has_ended() {
        let mut reported = BTreeSet::new();
        let observe = |value: &str| {
            let untagged = member(2, MemberStatus::Alive, &[]);
            let tagged = member(3, MemberStatus::Alive, &[(ACCESS_CONTROL_TAG, value)]);
            new_mismatches(&[untagged, tagged], true, &mut reported).concat()
        };
        assert_eq!(["1", "0", "0", "1", "0"].map(observe), ["", "n3", "", "", "n3"]);
    }
}
